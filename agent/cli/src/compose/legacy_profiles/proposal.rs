//! Proposes the hosts for a project that has no `--place`. Performs no I/O.
//!
//! A group of services stays where it runs, where its data is, where an earlier file had it, or
//! else on this host. Only in a new project do services such as `db1` and `db2` get different hosts.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use weft_model::CollectTree as _;

use super::groups::Profiles;
use crate::{
    common::output::join_with_and,
    compose::{
        place::layout::Layout,
        read::{
            hosts::{Host, Readiness, service_of},
            record::{Hosts, services_on},
        },
    },
};

type HostNames = BTreeSet<String>;

/// Proposes the hosts of each enabled service. A group that cannot be located goes to the first
/// candidate with the fewest similarly named services.
pub(super) fn choose(profiles: &Profiles<'_>, earlier: &Hosts) -> anyhow::Result<Hosts> {
    let layout = profiles.layout;
    let mut chosen = Hosts::new();
    let mut unplaced = Vec::new();

    for group in &profiles.groups {
        let hosts = Vec::from_iter(present_hosts(layout, group, earlier)?);
        if hosts.is_empty() {
            unplaced.push(group);
            continue;
        }
        for name in profiles.enabled_in(group) {
            chosen.insert(name.into(), hosts.clone());
        }
    }

    let candidates = candidates(layout, earlier);
    for group in unplaced {
        let members = profiles.enabled_in(group);
        let host = candidates.iter().min_by_key(|host| sibling_count(&chosen, host, &members));
        for name in members {
            chosen.insert(name.into(), Vec::from_iter(host.cloned()));
        }
    }
    Ok(chosen)
}

pub(super) fn all_here(profiles: &Profiles<'_>) -> Hosts {
    let here = profiles.layout.state.here();
    profiles.enabled.iter().map(|name| (name.to_string(), vec![here.into()])).collect_tree()
}

/// Returns the hosts that can take a group, starting with this one. Other hosts qualify only in a
/// new project.
fn candidates(layout: &Layout<'_>, earlier: &Hosts) -> Vec<String> {
    let state = layout.state;
    let is_new_project = earlier.is_empty()
        && state.drivers.is_some()
        && !state.has_part_of(layout.project)
        && !state.hosts.iter().any(Host::has_containers);

    let mut candidates = vec![state.here().to_owned()];
    for host in &state.hosts {
        if is_new_project && host.is_available && host.readiness != Readiness::WithoutDocker {
            candidates.push(host.name.clone());
        }
    }
    candidates
}

/// Counts the services on `host` whose names differ from one of `members` only in their digits.
fn sibling_count(chosen: &Hosts, host: &str, members: &[&str]) -> usize {
    let stems = Vec::from_iter(members.iter().map(|name| without_digits(name)));
    services_on(chosen, host).iter().filter(|name| stems.contains(&without_digits(name))).count()
}

fn without_digits(name: &str) -> String {
    name.replace(|character: char| character.is_ascii_digit(), "")
}

/// Returns the hosts on which a group is now, or an empty set if it cannot be located. Fails if its
/// services are on different hosts, because one of them would lose its data.
fn present_hosts(
    layout: &Layout<'_>,
    group: &BTreeSet<&str>,
    earlier: &Hosts,
) -> anyhow::Result<HostNames> {
    let located = locate_members(layout, group, earlier);
    let first = located.values().next().cloned().unwrap_or_default();
    if located.values().all(|hosts| *hosts == first) {
        return Ok(first);
    }

    let places =
        located.iter().map(|(name, hosts)| format!("{name} is on {}", join_with_and(hosts)));
    bail!(
        "{}, but they must share a host; move them and their data to one, and remove the written \
         file",
        join_with_and(places)
    )
}

/// The hosts of each member of a group that has been located so far.
type Located<'a> = BTreeMap<&'a str, HostNames>;

/// Returns the hosts of each member of `group` that can be located. The evidence, strongest first,
/// is the member's running containers, its data on this host, and its *recorded* hosts, which are
/// those in the previous file (`earlier`).
fn locate_members<'a>(
    layout: &Layout<'_>,
    group: &BTreeSet<&'a str>,
    earlier: &Hosts,
) -> Located<'a> {
    let mut located = locate_running(layout, group, earlier);
    locate_by_local_data(&mut located, layout, group, earlier);
    locate_by_record(&mut located, group, earlier);
    located
}

/// Returns the hosts of the members that are running.
fn locate_running<'a>(
    layout: &Layout<'_>,
    group: &BTreeSet<&'a str>,
    earlier: &Hosts,
) -> Located<'a> {
    let mut located = Located::new();
    for &name in group {
        let hosts = running_on(layout, name, &recorded(earlier, name));
        if !hosts.is_empty() {
            located.insert(name, hosts);
        }
    }
    located
}

/// Locates each remaining member on this host if it has data here.
fn locate_by_local_data<'a>(
    located: &mut Located<'a>,
    layout: &Layout<'_>,
    group: &BTreeSet<&'a str>,
    earlier: &Hosts,
) {
    for &name in group {
        // If part of the group was found on this member's recorded hosts, the group has not moved.
        // The member's real data is then on those hosts, and any data here is only a copy.
        let is_record_confirmed = located.values().any(|hosts| *hosts == recorded(earlier, name));
        if layout.has_data_here(name) && !is_record_confirmed {
            located.entry(name).or_insert_with(|| [layout.state.here().to_owned()].into());
        }
    }
}

/// Locates each remaining member on its recorded hosts, unless it was recorded on the same hosts
/// as a member that is already located. It then stays unlocated, and so follows that member.
///
/// For example, `app` and `db` were both recorded on host A, and `app` now runs on host B. `db` is
/// not located on A, so the whole group goes to B.
fn locate_by_record<'a>(located: &mut Located<'a>, group: &BTreeSet<&'a str>, earlier: &Hosts) {
    let records_of_located = Vec::from_iter(located.keys().map(|name| recorded(earlier, name)));
    for &name in group {
        let hosts = recorded(earlier, name);
        if !hosts.is_empty() && !records_of_located.contains(&hosts) {
            located.insert(name, hosts);
        }
    }
}

fn recorded(earlier: &Hosts, service: &str) -> HostNames {
    earlier.get(service).into_iter().flatten().cloned().collect_tree()
}

/// Returns the hosts on which a service runs, according to its weft endpoints.
fn running_on(layout: &Layout<'_>, service: &str, recorded: &HostNames) -> HostNames {
    let endpoints = layout.state.endpoints.iter();
    let mut hosts: HostNames = endpoints
        .filter(|endpoint| service_of(endpoint, &layout.project.name) == Some(service))
        .map(|endpoint| endpoint.node.to_string())
        .collect_tree();

    // A replica that was started without weft's file runs on a Docker bridge, and has no endpoint.
    // Add such replicas on the recorded hosts, unless the service now runs on an unrecorded host.
    if !hosts.is_empty() && hosts.is_subset(recorded) {
        for host in &layout.state.hosts {
            if host.runs(service) && recorded.contains(&host.name) {
                hosts.insert(host.name.clone());
            }
        }
    }
    hosts
}
