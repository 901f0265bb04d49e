//! Proposes the hosts for a project that has no `--place`. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use weft_host::container::naming::{PROJECT, SERVICE};
use weft_model::CollectTree as _;

use super::groups::Profiles;
use crate::containers::compose::{
    advice::some,
    hosts::Readiness,
    spread::{layout::Layout, record::Hosts},
};

/// A group stays where it runs, where its data is, where an `earlier` file had it, or else here. In a new
/// project, services such as `db1` and `db2` get different hosts.
pub(super) fn choose(profiles: &Profiles<'_>, earlier: &Hosts) -> anyhow::Result<Hosts> {
    let (layout, mut chosen, mut free) = (profiles.layout, Hosts::new(), Vec::new());
    for (at, group) in profiles.groups.iter().enumerate() {
        match Vec::from_iter(present_hosts(layout, group, earlier)?) {
            hosts if hosts.is_empty() => free.push(at),
            hosts => chosen.extend(profiles.enabled_in(at).map(|it| (it.into(), hosts.clone()))),
        }
    }
    let (here, is_new) = (layout.surroundings.here(), earlier.is_empty() && is_new(layout));
    let others = layout
        .surroundings
        .hosts
        .iter()
        .filter(|it| is_new && it.is_available && it.readiness != Readiness::WithoutDocker);
    let candidates = [here].into_iter().chain(others.map(|it| it.name.as_str()));
    let stem = |name: &str| name.replace(|it: char| it.is_ascii_digit(), "");
    for at in free {
        let siblings = chosen
            .iter()
            .filter(|(name, _)| profiles.enabled_in(at).any(|own| stem(own) == stem(name)));
        let taken = Vec::from_iter(siblings.flat_map(|it| it.1));
        let host =
            candidates.clone().min_by_key(|host| taken.iter().filter(|it| *it == host).count());
        chosen.extend(
            profiles.enabled_in(at).map(|it| (it.into(), vec![host.unwrap_or(here).into()])),
        );
    }
    Ok(chosen)
}

fn is_new(Layout { project, surroundings, .. }: &Layout<'_>) -> bool {
    surroundings.drivers.is_some()
        && surroundings.containers.is_empty()
        && surroundings.hosts.iter().all(|it| it.part.containers.is_empty())
        && project.volumes.values().all(|it| !surroundings.stored.contains(&it.name))
}

/// Fails if the group's services are on different hosts, because one would start again without its data.
fn present_hosts(
    layout: &Layout<'_>,
    group: &BTreeSet<&str>,
    earlier: &Hosts,
) -> anyhow::Result<BTreeSet<String>> {
    let recorded = |name: &str| -> BTreeSet<String> {
        earlier.get(name).into_iter().flatten().cloned().collect_tree()
    };
    let mut known: BTreeMap<&str, BTreeSet<String>> = group
        .iter()
        .map(|it| (*it, running_on(layout, it).into_iter().collect_tree::<BTreeSet<_>>()))
        .filter(|it| !it.1.is_empty())
        .collect_tree();
    // A replica that has fallen back to a bridge has no endpoint.
    for (name, hosts) in &mut known {
        let running = layout.surroundings.hosts.iter().filter(|it| it.runs(name));
        let running: BTreeSet<_> = running.map(|it| it.name.clone()).collect_tree();
        if hosts.is_subset(&recorded(name)) {
            hosts.extend(&running & &recorded(name));
        }
    }
    for name in group.iter().filter(|it| layout.has_data_here(it)) {
        // A stopped member of a group that runs elsewhere has only a copy here.
        if known.values().all(|hosts| *hosts != recorded(name)) {
            known.entry(name).or_insert_with(|| [layout.surroundings.here().to_owned()].into());
        }
    }
    // A record is outdated if it is also that of a member whose hosts are known.
    let outdated = Vec::from_iter(known.keys().map(|name| recorded(name)));
    known.extend(
        group
            .iter()
            .map(|it| (*it, recorded(it)))
            .filter(|it| !it.1.is_empty() && !outdated.contains(&it.1)),
    );
    let first = known.values().next().cloned().unwrap_or_default();
    let places =
        known.iter().map(|(name, hosts)| format!("{name} is on {}", some(&Vec::from_iter(hosts))));
    anyhow::ensure!(
        known.values().all(|it| *it == first),
        "{}, but they must share a host; move them and their data to one, and remove the written file",
        some(&Vec::from_iter(places))
    );
    Ok(first)
}

fn running_on(layout: &Layout<'_>, service: &str) -> Vec<String> {
    let own = layout.surroundings.endpoints.iter().filter(|it| {
        let has = |key: &str, value: &str| it.labels.get(key).is_some_and(|it| it == value);
        has(PROJECT, &layout.project.name)
            && has(SERVICE, service)
            && !has("com.docker.compose.oneoff", "True")
    });
    own.map(|it| it.node.to_string()).collect()
}
