//! Distributes the entries of a group of records over its keys, so that each record fits.
//!
//! A group is the 64 buckets of one kind in one network, or a table and its 64 parts. Readers merge
//! a group's records, so any of its keys may hold any entry.

use std::{collections::BTreeMap, sync::Arc};

use weft_model::{
    Bucket, CollectTree as _, EndpointId, HoldRecord, Key, Label, LoanRecord, Record, Table, Unit,
};

use super::Records;
use crate::limits::{MAX_RECORD_BYTES, json_bytes};

/// Identifies an entry within its group.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
enum EntryId {
    Endpoint(EndpointId),
    Listing(EndpointId, u8),
    Name(Label),
    Unit(Unit),
    /// A record that cannot be split.
    Whole,
}

/// Returns the first key of the group that `key` belongs to.
pub(super) fn group_of(key: Key) -> Key {
    slot(key, Bucket::FIRST).whole()
}

/// Returns all keys of the group that `key` belongs to.
pub(super) fn slots(key: Key) -> Vec<Key> {
    let buckets = Bucket::all().map(|bucket| slot(key, bucket));
    let mut slots: Vec<Key> = [group_of(key)].into_iter().chain(buckets).collect();
    slots.dedup();
    slots
}

fn slot(key: Key, bucket: Bucket) -> Key {
    match key {
        Key::Node | Key::Network(_) | Key::Want(_) => key,
        Key::Endpoints(network, _) => Key::Endpoints(network, bucket),
        Key::Services(network, _) => Key::Services(network, bucket),
        Key::Conditions(network, _) => Key::Conditions(network, bucket),
        Key::Listings(network, _) => Key::Listings(network, bucket),
        Key::Loan(network) => Key::Part(Table::Loan, network, bucket),
        Key::Hold(network) => Key::Part(Table::Hold, network, bucket),
        Key::Drained(network) => Key::Part(Table::Drained, network, bucket),
        Key::Policies(network) => Key::Part(Table::Policies, network, bucket),
        Key::Part(table, network, _) => Key::Part(table, network, bucket),
    }
}

/// Distributes the entries that `wanted` has under `slots`.
///
/// An entry stays under the key that it has in `published` while it fits there. Peers apply writes
/// one at a time, so they may briefly miss an entry that moves. Other entries go to the first key
/// with room, starting at their own. If no key has room, they go to the smallest record, which
/// gossip still accepts if it compresses well.
pub(super) fn lay_out(slots: &[Key], wanted: &Records, published: &Records) -> Records {
    let entries_of = |records: &Records| -> Vec<(usize, EntryId, Record)> {
        let present =
            slots.iter().enumerate().filter_map(|(at, key)| Some((at, records.get(key)?)));
        let split = |(at, record)| entries(record).into_iter().map(move |(id, one)| (at, id, one));
        present.flat_map(split).collect()
    };
    let previous: BTreeMap<EntryId, usize> =
        entries_of(published).into_iter().map(|(at, id, _)| (id, at)).collect_tree();
    let entries = entries_of(wanted);
    let sizes: Vec<usize> = entries.iter().map(|(_, _, entry)| json_bytes(entry)).collect();
    let has_room = |used: usize, bytes: usize| used == 0 || used + bytes <= MAX_RECORD_BYTES;

    let mut used = vec![0; slots.len()];
    let mut kept = Vec::new();
    for ((_, id, _), &bytes) in entries.iter().zip(&sizes) {
        let at = previous.get(id).copied().filter(|at| has_room(used[*at], bytes));
        if let Some(at) = at {
            used[at] += bytes;
        }
        kept.push(at);
    }
    let is_empty = |key: &&Key| wanted.get(key).is_some_and(is_empty);
    let mut records: Records =
        slots.iter().filter(is_empty).map(|key| (*key, wanted[key].clone())).collect_tree();
    for (((home, _, entry), bytes), kept) in entries.into_iter().zip(sizes).zip(kept) {
        let at = kept.unwrap_or_else(|| {
            let free = (home..slots.len()).chain(0..home).find(|at| has_room(used[*at], bytes));
            let at = free.or_else(|| (0..slots.len()).min_by_key(|at| used[*at])).unwrap_or(home);
            used[at] += bytes;
            at
        });
        match records.get_mut(&slots[at]) {
            Some(record) => append(record, entry),
            None => drop(records.insert(slots[at], entry)),
        }
    }
    records
}

fn is_empty(record: &Record) -> bool {
    entries(record).is_empty()
}

/// Splits `record` into records with one entry each.
fn entries(record: &Record) -> Vec<(EntryId, Record)> {
    use EntryId::{Endpoint, Name};
    match record {
        Record::Node(_) | Record::Network(_) | Record::Want(_) => {
            vec![(EntryId::Whole, record.clone())]
        }
        Record::Endpoints(all) => listed(all, |one| Endpoint(one.id), Record::Endpoints),
        Record::Conditions(all) => listed(all, |one| Endpoint(one.endpoint), Record::Conditions),
        Record::Listings(all) => {
            listed(all, |one| EntryId::Listing(one.endpoint, one.index), Record::Listings)
        }
        Record::Services(all) => listed(all, |one| Name(one.name.clone()), Record::Services),
        Record::Policies(all) => listed(all, |one| Name(one.name.clone()), Record::Policies),
        Record::Drained(all) => {
            all.iter().map(|id| (Endpoint(*id), Record::Drained([*id].into()))).collect()
        }
        Record::Loan(table) => {
            let entries = table.loans.iter().map(|(unit, loan)| {
                let loans = [(*unit, loan.clone())].into();
                (EntryId::Unit(*unit), Record::Loan(Arc::new(LoanRecord { loans })))
            });
            entries.collect()
        }
        // A unit's hold and its last release form one entry, so that readers see both or neither.
        Record::Hold(table) => {
            let mut units: BTreeMap<Unit, HoldRecord> = BTreeMap::new();
            for (unit, hold) in &table.held {
                units.entry(*unit).or_default().held.insert(*unit, hold.clone());
            }
            for (unit, seq) in &table.released {
                units.entry(*unit).or_default().released.insert(*unit, *seq);
            }
            let entry = |(unit, one)| (EntryId::Unit(unit), Record::Hold(Arc::new(one)));
            units.into_iter().map(entry).collect()
        }
    }
}

fn listed<T: Clone>(
    all: &[T],
    id: impl Fn(&T) -> EntryId,
    record: impl Fn(Vec<T>) -> Record,
) -> Vec<(EntryId, Record)> {
    all.iter().map(|one| (id(one), record(vec![one.clone()]))).collect()
}

fn append(record: &mut Record, entry: Record) {
    match (record, entry) {
        (Record::Endpoints(all), Record::Endpoints(one)) => all.extend(one),
        (Record::Conditions(all), Record::Conditions(one)) => all.extend(one),
        (Record::Listings(all), Record::Listings(one)) => all.extend(one),
        (Record::Services(all), Record::Services(one)) => all.extend(one),
        (Record::Policies(all), Record::Policies(one)) => all.extend(one),
        (Record::Drained(all), Record::Drained(one)) => all.extend(one),
        (Record::Loan(all), Record::Loan(one)) => Arc::make_mut(all).merge(&one),
        (Record::Hold(all), Record::Hold(one)) => Arc::make_mut(all).merge(&one),
        _ => unreachable!("the entries of a group have one type, and a whole record has no others"),
    }
}
