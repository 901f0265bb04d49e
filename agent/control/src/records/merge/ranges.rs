//! Merges published port ranges that overlap but start at different ports, and so are different fields.
//!
//! A write to a range also writes the fields that it overlaps. Overlapping values that remain were
//! therefore written concurrently, and each restricts the other.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::{CollectTree as _, PortRange, Publication};

use super::{
    Dot, Values,
    fields::{Field, Fields, decode, encode},
    restriction,
};
use crate::services::host_port::clash;

/// The values of each field of published ports. An empty list unsets the field.
type Lists<'a> = BTreeMap<&'a Field, BTreeMap<Dot, Vec<Publication>>>;

/// Adds the fields to `written` whose conflicts or removals the write of a range overrides. `new` is
/// the definition after the write.
pub(super) fn settle(
    written: &mut BTreeSet<Field>,
    values: &BTreeMap<Field, Values>,
    new: &Fields,
) {
    let lists = lists(values);
    let ranges = |field: &Field| {
        let live = lists.get(field).into_iter().flat_map(|all| all.values().flatten().copied());
        Vec::from_iter(live.chain(list(new.get(field))))
    };
    let is_unsettled = |field: &&Field| {
        new.get(*field).is_none_or(|own| values[*field].values().any(|it| it.as_ref() != Some(own)))
    };
    let mut due =
        Vec::from_iter(written.iter().filter(|it| matches!(it, Field::Published(..))).cloned());
    while let Some(field) = due.pop() {
        let own = ranges(&field);
        for other in lists.keys().copied().filter(is_unsettled) {
            let overlaps = |range: &Publication| {
                starts_in(other, range) || ranges(other).iter().any(|it| shares_ports(it, range))
            };
            if own.iter().any(overlaps) && written.insert(other.clone()) {
                due.push(other.clone());
            }
        }
    }
}

/// Restricts each publication in `resolved` by the concurrent values of the fields that it overlaps.
/// Of two that still overlap, the one with the lower first port stays.
pub(super) fn narrow(resolved: &mut Fields, values: &BTreeMap<Field, Values>) {
    let lists = lists(values);
    if !lists.values().flat_map(|all| all.values().flatten()).any(Publication::is_range) {
        return;
    }
    let mut kept: Vec<Publication> = Vec::new();
    for (field, writes) in &lists {
        let mut own = list(resolved.remove(field).as_ref());
        for (other, its_writes) in lists.iter().filter(|(other, _)| *other != field) {
            // A write that has replaced the other range competes with all other changes to it.
            let has_replaced =
                writes.keys().any(|dot| its_writes.get(dot).is_some_and(Vec::is_empty));
            for (dot, theirs) in its_writes.iter().filter(|(dot, _)| !writes.contains_key(dot)) {
                if !theirs.is_empty() {
                    own = own.iter().flat_map(|it| restricted(it, theirs, has_replaced)).collect();
                } else if has_replaced && !is_replacement(&lists, other, dot) {
                    own.retain(|it| !starts_in(other, it));
                }
            }
        }
        own.retain(|it| !kept.iter().any(|earlier| clash(earlier, it)));
        if !own.is_empty() {
            resolved.insert((*field).clone(), encode(&BTreeSet::from_iter(&own)));
        }
        kept.extend(own);
    }
}

/// Returns the parts of `own` that the overlapping publications of `theirs` accept too. Those on other
/// host addresses count only with `on_any_address`.
fn restricted(own: &Publication, theirs: &[Publication], on_any_address: bool) -> Vec<Publication> {
    let overlaps =
        |other: &&Publication| shares_ports(own, other) && (on_any_address || clash(own, other));
    if !theirs.iter().any(|other| overlaps(&other)) {
        return vec![*own];
    }
    let offset = |it: &Publication| it.target.get().wrapping_sub(it.port.get());
    let alike = theirs.iter().filter(overlaps).filter(|other| offset(other) == offset(own));
    let aligned = alike.filter_map(|other| other.with_ports(own.ports(), own.targets()).ok());
    aligned.filter_map(|other| restriction::publication(&other, own)).collect()
}

/// Returns whether the write `dot` has unset `field` in favour of a range that contains its port.
fn is_replacement(lists: &Lists<'_>, field: &Field, dot: &Dot) -> bool {
    let mut written = lists.values().filter_map(|writes| writes.get(dot)).flatten();
    written.any(|it| starts_in(field, it))
}

fn starts_in(field: &Field, range: &Publication) -> bool {
    matches!(field, Field::Published(port, protocol)
        if *protocol == range.protocol && range.ports().numbers().contains(&port.get()))
}

fn shares_ports(one: &Publication, other: &Publication) -> bool {
    PortRange::of(one).intersection(&PortRange::of(other)).is_some()
}

fn lists(values: &BTreeMap<Field, Values>) -> Lists<'_> {
    let published = values.iter().filter(|(field, _)| matches!(field, Field::Published(..)));
    let decoded =
        |all: &Values| all.iter().map(|(dot, it)| (*dot, list(it.as_ref()))).collect_tree();
    published.map(|(field, all)| (field, decoded(all))).collect_tree()
}

fn list(value: Option<&String>) -> Vec<Publication> {
    value.and_then(|text| decode(text)).unwrap_or_default()
}
