//! Decides when a release reaches each host, so that a broken one stays where it has failed.
//!
//! In a *staged* release, a host gets Compose's inputs at its first task, a service's mounts and tag
//! at that service's own task, and the rest last. A replica that has not been replaced then still has
//! its old release after a crash or a reboot.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::{CollectTree as _, NodeId};

use super::{
    dry_run::Prediction,
    overrides::Overrides,
    release::Release,
    unit::{Task, Unit, services_where},
    workload::is_reconnected,
};
use crate::{deploy::facts::host::Host, read::record::Nodes};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Installation {
    Staged,
    /// Staged, but a host whose override changes gets Compose's inputs with it, before the rollout.
    /// Both must name the same services.
    OverrideFirst,
    /// Every host gets everything before any container changes. A new network and a move of data
    /// both create containers before the rollout.
    First,
}

pub(crate) fn installation(
    release: &Release<'_>,
    overrides: &Overrides,
    predictions: &BTreeMap<NodeId, Prediction>,
) -> Installation {
    let hosts = &release.facts.fleet.hosts;
    let changes_network = |host: &Host| {
        is_reconnected(release.placement, host) || predictions[&host.id].replaces_network
    };
    if release.data.needs_fence() || hosts.values().any(changes_network) {
        Installation::First
    } else if !hosts.values().all(|host| overrides.is_installed_on(host)) {
        Installation::OverrideFirst
    } else {
        Installation::Staged
    }
}

/// Returns whether a unit is the last reachable replica of its service, and works.
pub(crate) fn is_last_replica(release: &Release<'_>, unit: &Unit) -> bool {
    let fleet = &release.facts.fleet;
    let Some(placed) = release.placement.record.services.get(&unit.service) else { return false };
    let is_last = placed.len() > 1 && placed - &fleet.unreachable == Nodes::from([unit.host]);

    let mut containers = fleet.hosts[&unit.host].containers_of(&unit.service);
    is_last
        && unit.status.is_running
        && containers
            .any(|container| container.is_running() && !release.baseline.had_failed(container))
}

/// Returns the services whose last reachable replica stays as it is, because the operator has not
/// named it. A broken release would leave the service without any.
pub(crate) fn held_services(release: &Release<'_>, units: &[Unit]) -> BTreeSet<String> {
    let project = release.placement.layout.project;
    let named = &release.workload.scope.named;
    let held = services_where(units, |unit| {
        // A sidecar cannot stay if its owner is replaced.
        let is_named =
            named.contains(&unit.service) || named.contains(project.network_owner(&unit.service));
        unit.task.is_some_and(Task::disturbs) && !is_named && is_last_replica(release, unit)
    });
    held.into_iter().map(Into::into).collect_tree()
}
