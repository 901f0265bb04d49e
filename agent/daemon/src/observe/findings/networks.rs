//! Findings about networks that cannot work on this host.

use weft_api::types::FindingId;
use weft_control::cluster::Cluster;
use weft_model::Network;
use weft_shell::command;

use super::Readings;
use crate::findings::{Found, Subject, found};

pub(super) fn findings(readings: &Readings) -> Vec<Found> {
    [disabled(&readings.snapshot.cluster), parents(readings)].concat()
}

fn disabled(cluster: &Cluster) -> Vec<Found> {
    let conflict = |network: &Network| {
        let other = cluster.conflict(network.id)?;
        let finding = found(
            FindingId::NetworkDisabled,
            format!("network {}", network.id.short()),
            format!(
                "network {} ({}) is disabled because network {} ({}) has the same name or VNI",
                network.name,
                network.id.short(),
                other.name,
                other.id.short()
            ),
            format!(
                "remove one of the networks with `{}` or `{}`",
                command!("weft network rm {}", network.id.short()),
                command!("weft network rm {}", other.id.short())
            ),
        );
        Some(finding.about_network(&network.name))
    };
    cluster.networks().filter_map(|network| conflict(network)).collect()
}

/// Reports macvlan networks whose parent interface is missing or down.
fn parents(Readings { snapshot, parent_faults, .. }: &Readings) -> Vec<Found> {
    let networks = snapshot.cluster.networks().filter_map(|network| {
        let parent = network.options.macvlan?.parent?;
        let fault = parent_faults.get(&parent)?;
        Some(found(
            FindingId::NetworkParent,
            Subject::network(&network.name),
            format!("network {}: {fault}", network.name),
            format!(
                "restore interface {parent} and bring it up, or remove the network with `{}`",
                command!("weft network rm {}", network.name)
            ),
        ))
    });
    networks.collect()
}
