//! Reports the data that the printed steps do not copy, or that may be outdated. Performs no I/O.

use std::path::Path;

use super::{
    copies::{self, Transfer},
    holders::Group,
};
use crate::{
    common::output::join_with_and,
    compose::{place::placement::Placement, read::hosts::join_names, review::advice::Advice},
};

pub(crate) fn all(placement: &Placement<'_>, directory: &Path) -> Vec<Advice> {
    let mut advice = Vec::new();
    for group in Group::all(placement).filter(|group| group.has_data()) {
        advice.extend(left_behind(group));
        advice.extend(older_than_lost_host(group));
    }
    advice.extend(copies::transfers(placement, directory).iter().filter_map(skipped));
    advice
}

/// Reports the hosts whose copy of the group's data is not moved, because the host on which the
/// group will run already has its own data.
fn left_behind(group: Group<'_>) -> Option<Advice> {
    let placement = group.placement;
    let routes = group.routes();
    let holders = group.holders();

    // Find the hosts that have data of the group, but neither keep the group nor send a copy.
    let former_hosts = placement.hosts_where(|host| {
        let is_copied = routes.iter().any(|route| route.from.id == host.id);
        if is_copied || group.is_placed_on(host) {
            return false;
        }

        // Always report a host on which the group was in use. Report a host that only has content,
        // which an earlier move may have left, only if `--place` names the group.
        let was_in_use = group.was_on(host) || group.has_run(host);
        let is_holder = holders.iter().any(|holder| holder.id == host.id);
        let is_relevant = was_in_use || (is_holder && group.is_named());
        is_relevant && !group.items_on(host).is_empty()
    });
    if former_hosts.is_empty() {
        return None;
    }

    let names = Vec::from_iter(group.services.iter().copied());
    let hosts = placement.record.hosts_of(names[0]).join(",");
    let problem = format!(
        "no step copies the data of {} from {}, because it has its own on {hosts}",
        join_with_and(&names),
        join_names(&former_hosts)
    );
    let remedy = match holders.iter().find(|host| host.part.docker && group.is_placed_on(host)) {
        Some(host) => format!(
            "to replace that, run `{}` on {}, and this command with --write --place {}={hosts}",
            copies::give_up(group, host),
            host.name,
            names[0]
        ),
        None => "save that copy if you need it".into(),
    };
    Some(Advice::note("stateful-service", &names, problem, remedy))
}

/// Reports a named group whose hosts have all left the cluster, and which would continue with a
/// possibly older copy from another host.
fn older_than_lost_host(group: Group<'_>) -> Option<Advice> {
    let names = Vec::from_iter(group.services.iter().copied());
    let earlier = group.placement.earlier.record.as_ref()?;
    let recorded = earlier.services.get(names[0])?;

    let has_survivor = group.placement.hosts.iter().any(|host| recorded.contains(&host.id));
    let mut holders = group.holders();
    holders.retain(|host| !group.has_run(host));
    if has_survivor || holders.is_empty() || !group.is_named() {
        return None;
    }

    let problem = format!(
        "the data of {} on {} may be older than that on {}, which has left the cluster",
        join_with_and(&names),
        join_names(&holders),
        join_with_and(earlier.names(recorded))
    );
    Some(Advice::note("stateful-service", &names, problem, "restore a backup before you start it"))
}

/// Reports the settings and logs that a transfer does not copy.
fn skipped(transfer: &Transfer<'_>) -> Option<Advice> {
    let service = transfer.skipped.first()?.service;
    let paths = join_with_and(transfer.skipped.iter().map(|item| item.stored.source));

    let problem = format!("no step copies {paths}, because {} may have its own", transfer.to.name);
    let remedy =
        format!("if {service} needs the files of {}, copy them yourself", transfer.from.name);
    Some(Advice::note("writable-config", &[service], problem, remedy))
}
