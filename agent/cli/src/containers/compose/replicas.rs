//! Decides which services look safe on several hosts. Without evidence, none does. Performs no I/O.

use std::collections::BTreeMap;

use serde::Serialize;
use weft_host::container::labels::is_replicated;
use weft_model::CollectTree as _;

use super::{
    advice::{Advice, Level, WRITE, some},
    data::{data_store, is_of_host},
    project::Project,
};

#[derive(Serialize)]
pub(super) struct Verdict {
    replicable: bool,
    /// The reason against a second replica.
    reason: Option<String>,
}

pub(super) fn verdicts(project: &Project) -> BTreeMap<&str, Verdict> {
    let all = project.services().map(|(name, _)| (name, objection(project, name)));
    all.map(|(name, reason)| (name, Verdict { replicable: reason.is_none(), reason }))
        .collect_tree()
}

/// Reports the doubtful services that would start on every host, except those `reported` already.
pub(super) fn check(project: &Project, reported: &[Advice]) -> Option<Advice> {
    let is_new = |name: &&str| reported.iter().flat_map(|it| &it.services).all(|it| it != name);
    let unplaced = project.services().filter(|(_, it)| !it.is_placed()).map(|(name, _)| name);
    let names =
        Vec::from_iter(unplaced.filter(is_new).filter(|name| objection(project, name).is_some()));
    let problem = format!(
        "every host would run its own {}, which can split data or repeat work",
        some(&names)
    );
    (!names.is_empty()).then(|| Level::Note.advice("stateful-service", &names, problem, WRITE))
}

fn objection(project: &Project, name: &str) -> Option<String> {
    let service = &project.services[name];
    let own = || service.volumes.iter().filter(|it| it.kind != "tmpfs" && !is_of_host(it));
    let written = Vec::from_iter(own().filter(|it| !it.read_only).map(|it| &it.target));
    let is_fixed =
        service.networks.keys().flat_map(|key| project.fixed_addresses(key)).any(|it| it.0 == name);
    let is_grouped = project.is_spread()
        && !service.has_hosts
        && project.services().any(|(other, it)| other != name && it.profiles == service.profiles);
    let is_served = service.ports.iter().any(|it| it.address().is_none())
        || ["weft.publish", "traefik.enable"].iter().any(|it| service.labels.contains_key(*it));
    let shares = is_grouped
        || own().any(|it| it.kind == "volume")
        || !service.volumes_from.is_empty()
        || service.namespaces().next().is_some();
    let reason = match () {
        () if is_fixed => "has a fixed address",
        () if is_replicated(&service.labels) => return None,
        () if !written.is_empty() => return Some(format!("can write to {}", some(&written))),
        () if shares || service.has_engine_socket() => "shares files or a namespace on its host",
        () if data_store(&service.image).is_some() || !project.dependents(name).is_empty() => {
            "may hold its clients' state in memory"
        }
        () if !is_served => "has no public port, so it may be a scheduler or a cache",
        () if !service.has_image => "its image is not on this host, and may declare volumes",
        () if service.depends_on.is_empty() => {
            "depends on no service, so it may hold its own state"
        }
        () => return None,
    };
    Some(reason.into())
}
