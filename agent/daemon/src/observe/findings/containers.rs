//! Findings about this host's containers.

use weft_api::types::FindingId;
use weft_control::{Snapshot, state::Orphan};

use crate::findings::{Found, found};

pub(super) fn findings(snapshot: &Snapshot, plane: &weft_vxlan::Status) -> Vec<Found> {
    [orphans(snapshot), names(snapshot), disconnected(snapshot), refused_sources(snapshot, plane)]
        .concat()
}

/// Reports containers that were attached before this host lost its state directory.
fn orphans(snapshot: &Snapshot) -> Vec<Found> {
    let orphans = snapshot.state.endpoints.orphans.values();
    let finding = |orphan: &Orphan| {
        let ips: Vec<_> = orphan.ips.iter().map(ToString::to_string).collect();
        let network = match snapshot.cluster.network(orphan.network) {
            Some(network) => network.name.to_string(),
            None => orphan.network.short(),
        };
        found(
            FindingId::ContainerUnknown,
            format!("container {}", orphan.container),
            format!(
                "the container at {} on network {network} ({}) was attached before this node \
                 lost its state, so its name no longer resolves",
                ips.join(" and "),
                orphan.container
            ),
            "remove this host's old node with `weft node rm NODE`, then restart the container \
             or repeat its `weft attach` command; under Docker, remove the container and run \
             `docker network rm` instead; until then, it keeps running and its address stays reserved",
        )
    };
    orphans.map(finding).collect()
}

/// Reports containers whose name clients never send to DNS, for example because it parses as an IP
/// address. Container engines accept such names.
fn names(snapshot: &Snapshot) -> Vec<Found> {
    let endpoints = snapshot.state.endpoints.by_id.values().map(|local| &local.endpoint);
    let unfit = endpoints.filter_map(|endpoint| {
        let why = weft_dns::why_never_asked(endpoint.name.as_str())?;
        Some(found(
            FindingId::NameNeverAsked,
            format!("container {}", endpoint.name),
            format!("container {} cannot be resolved by name: {why}", endpoint.name),
            "rename the container, or give it a network alias",
        ))
    });
    unfit.collect()
}

/// Reports running containers whose interface was deleted and cannot be recreated.
fn disconnected(snapshot: &Snapshot) -> Vec<Found> {
    let lost = snapshot.disconnected.iter().filter_map(|(id, why)| {
        let name = &snapshot.state.endpoints.get(*id)?.endpoint.name;
        Some(found(
            FindingId::ContainerDisconnected,
            format!("container {name}"),
            format!("container {name} is disconnected: {why}"),
            "the agent retries every 10 s; restart the container if the problem persists",
        ))
    });
    lost.collect()
}

/// Reports containers that send from source addresses that are not theirs, without the label that
/// permits it.
fn refused_sources(snapshot: &Snapshot, plane: &weft_vxlan::Status) -> Vec<Found> {
    let foreign = plane.networks.values().flat_map(|network| &network.seen.foreign);
    let refused = foreign.filter_map(|(id, ip)| {
        let endpoint = &snapshot.state.endpoints.get(*id)?.endpoint;
        let network = snapshot.cluster.network(endpoint.network)?;
        let label = match network.pool_of(*ip) {
            Some(pool) if pool.is_auxiliary(*ip) => format!("weft.floating={ip}"),
            // Ignore an address in any weft subnet. The container probably had it recently, or has
            // it on another network.
            _ if snapshot.cluster.networks().any(|other| other.pool_of(*ip).is_some()) => {
                return None;
            }
            _ => "weft.forward=true".to_owned(),
        };
        let name = &endpoint.name;
        Some(found(
            FindingId::SourceRefused,
            format!("container {name}"),
            format!(
                "packets from container {name} with source address {ip} are dropped on \
                 network {}, because the address is not assigned to the container",
                network.name
            ),
            format!("to allow this source address, start the container with the label {label}"),
        ))
    });
    refused.collect()
}
