//! Findings about accepted changes that do not apply because they conflict with others.

use std::collections::BTreeSet;

use weft_api::types::FindingId;
use weft_control::{
    Snapshot,
    cluster::{Cluster, LostChange, ServiceView},
    projection::is_local_only,
    services::port_index::PortIndex,
};
use weft_findings::lists::and_more;
use weft_model::{Network, PortRange, Publication};
use weft_shell::command;

use crate::{
    findings::{Found, found},
    observe::causes::PortHolder,
};

/// The maximum number of lost changes that one finding lists.
const MAX_LISTED: usize = 8;

pub(super) fn findings(snapshot: &Snapshot) -> Vec<Found> {
    let cluster = &snapshot.cluster;
    let mut findings = ports(snapshot);
    for network in cluster.networks() {
        let changes = cluster.lost_changes(network.id);
        let objects = changes.chunk_by(|a, b| a.object == b.object);
        findings.extend(objects.map(|changes| lost(cluster, network, changes)));
    }
    findings
}

/// Reports the changes to one object that were overridden by a concurrent change on another host.
fn lost(cluster: &Cluster, network: &Network, changes: &[LostChange]) -> Found {
    let subject = format!("{} of network {}", changes[0].object, network.name);
    let describe = |LostChange { field, writer, wanted, actual, .. }: &LostChange| {
        let host = writer.map_or_else(|| "an older agent".to_owned(), |id| cluster.node_name(id));
        // A change without a field declared or removed the whole object.
        match field {
            Some(field) => format!("{host} set {field} to {wanted}, but it is now {actual}"),
            None if actual == "removed" => format!("{host} declared it, but it is now removed"),
            None => format!("{host} removed it, but it still applies"),
        }
    };

    let mut listed: Vec<_> = changes.iter().take(MAX_LISTED).map(describe).collect();
    if changes.len() > MAX_LISTED {
        listed.push(and_more("", changes.len() - MAX_LISTED));
    }

    found(
        FindingId::ChangeLost,
        &subject,
        format!("{subject} was changed on several hosts at once: {}", listed.join("; ")),
        format!(
            "repeat the change if you still want it, or keep the current state with `{}`",
            command!("weft network update {} --dismiss-conflicts", reference(cluster, network))
        ),
    )
    .about_network(&network.name)
}

/// Reports the declared service ports that another service, or a container on this host, has taken.
fn ports(Snapshot { me, cluster, state, .. }: &Snapshot) -> Vec<Found> {
    let containers = PortIndex::of_containers(state);
    let mut findings = Vec::new();
    for network in cluster.networks() {
        for service in cluster.services(network.id) {
            for (publication, winner) in service.declared_ports() {
                let holder = if let Some(other_service) = winner {
                    PortHolder::service(cluster, other_service)
                } else {
                    // A container's port conflicts only if the service would open the port on this
                    // host.
                    let Some(container) = containers.overlapping(publication) else { continue };
                    let is_served_here = !is_local_only(publication)
                        || service.backends().any(|backend| backend.node == *me);
                    if !is_served_here {
                        continue;
                    }
                    PortHolder::Container(&container.name)
                };
                findings.push(port_conflict(cluster, network, &service, publication, &holder));
            }
        }
    }

    // Keep only the first finding for each port of a service.
    let mut seen = BTreeSet::new();
    findings.retain(|finding| seen.insert(finding.subject.clone()));
    findings
}

fn port_conflict(
    cluster: &Cluster,
    network: &Network,
    service: &ServiceView<'_>,
    publication: &Publication,
    holder: &PortHolder<'_>,
) -> Found {
    let name = service.name.as_service();
    let port = publication.ports();
    let protocol = publication.protocol;
    let subject = format!("port {port}/{protocol} of service {name} of network {}", network.name);

    let unpublish = command!(
        "weft unpublish {} {} --port {} --protocol {} --network {}",
        name,
        publication.targets(),
        port,
        protocol,
        reference(cluster, network)
    );
    let change = format!("run `{unpublish}` and publish another port");
    found(FindingId::PortConflict, &subject, holder.has(&subject), holder.remedy(&change))
        .about_network(&network.name)
        .about_service(service.name)
        .about_ports([PortRange::of(publication)])
}

/// Returns the text by which a suggested command should refer to `network`. That is its name, or
/// its short ID if it conflicts with another network, which may have the same name.
fn reference(cluster: &Cluster, network: &Network) -> String {
    cluster.conflict(network.id).map_or_else(|| network.name.to_string(), |_| network.id.short())
}
