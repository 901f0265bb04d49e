//! Findings about service labels that have no effect.

use std::collections::BTreeSet;

use weft_api::types::FindingId;
use weft_control::{
    Snapshot,
    cluster::{Cluster, LabelFault, LabelFaultKind},
    request::ServiceKey,
    services::port_index::PortIndex,
};
use weft_model::{PortRange, Publication};
use weft_shell::command;

use crate::{
    findings::{Found, found},
    observe::causes::{PortHolder, network_name, service_name},
};

const OTHER_PORT: &str = "choose another port in the label weft.publish";

/// Reports the faults in service labels. Returns at most one finding of each kind for a service or
/// port, even if its replicas have different faults.
pub(super) fn findings(snapshot: &Snapshot) -> Vec<Found> {
    let cluster = &snapshot.cluster;
    let mut findings: Vec<_> =
        cluster.label_faults().iter().map(|fault| finding(cluster, fault)).collect();
    findings.extend(replaced_ports(snapshot));

    let mut seen = BTreeSet::new();
    findings.retain(|finding| seen.insert((finding.id, finding.subject.clone())));
    findings
}

/// Turns a fault in a service's labels into a finding.
fn finding(cluster: &Cluster, fault: &LabelFault) -> Found {
    let port = match &fault.kind {
        LabelFaultKind::PortNotAllowed(port) | LabelFaultKind::PortHeld(port, _) => Some(&**port),
        _ => None,
    };
    with_fields(describe(cluster, fault), cluster, &fault.service, port)
}

fn with_fields(
    finding: Found,
    cluster: &Cluster,
    service: &ServiceKey,
    port: Option<&Publication>,
) -> Found {
    let network = cluster.network(service.network).map(|network| &network.name);
    finding.about_network(network).about_service(&service.name).about_ports(port.map(PortRange::of))
}

fn describe(cluster: &Cluster, LabelFault { service, kind }: &LabelFault) -> Found {
    let name = service.name.as_service();
    let network = network_name(cluster, service.network);
    let subject = service_name(cluster, service);
    let of_port = |port| format!("port {} of {subject}", port_name(port));

    let (id, subject, problem, remedy) = match kind {
        LabelFaultKind::CheckDormant(container) => (
            FindingId::LabelIgnored,
            format!("check of {subject}"),
            format!(
                "container {container} has not passed the check in its label weft.check since the \
                 upgrade; it keeps serving, but must pass after its next start"
            ),
            "correct or remove the label, and recreate the containers".to_owned(),
        ),
        LabelFaultKind::CheckUnusable => (
            FindingId::LabelIgnored,
            format!("check of {subject}"),
            "weft cannot run it, because it has no gateway on a macvlan network".to_owned(),
            "set the label weft.check to engine, give the containers a HEALTHCHECK, and recreate \
             them"
                .to_owned(),
        ),
        LabelFaultKind::PortNotAllowed(port) => (
            FindingId::LabelIgnored,
            of_port(port),
            "the network does not allow this port in the label weft.publish".to_owned(),
            format!(
                "allow it with `{}`",
                command!("weft network update {} --label-ports-add {}", network, port_name(port))
            ),
        ),
        LabelFaultKind::PortUnusable(why) => (
            FindingId::LabelIgnored,
            subject,
            why.clone(),
            "correct the label weft.publish, and recreate the containers".to_owned(),
        ),
        LabelFaultKind::Declared => (
            FindingId::LabelConflict,
            subject,
            "its containers' labels differ from its declaration, which takes precedence".to_owned(),
            format!(
                "remove the labels, or the declaration with `{}`",
                command!("weft service rm {} --network {}", name, network)
            ),
        ),
        // Other containers of the same service hold the port.
        LabelFaultKind::PortHeld(port, holder) if holder == service => (
            FindingId::LabelConflict,
            of_port(port),
            "its containers claim the port with different settings or from different projects, \
             and only those that match the oldest one receive connections"
                .to_owned(),
            format!("{OTHER_PORT}, or remove the other containers"),
        ),
        // Another service holds the port. `holder.has` already names the subject, so return early.
        LabelFaultKind::PortHeld(port, other) => {
            let subject = of_port(port);
            let holder = PortHolder::service(cluster, other);
            // The same name on another network suggests that the service is moving between
            // networks.
            let remedy = if other.name == service.name {
                "to move the port, drain the containers of the old network, then remove them"
                    .to_owned()
            } else {
                format!(
                    "{}; until then, its containers cannot start again",
                    holder.remedy(OTHER_PORT)
                )
            };
            return found(FindingId::LabelConflict, &subject, holder.has(&subject), remedy);
        }
        LabelFaultKind::PreferenceDiffers => (
            FindingId::LabelConflict,
            subject,
            "its containers differ in the label weft.prefer, so the most restrictive value \
             applies"
                .to_owned(),
            "give all replicas the same value".to_owned(),
        ),
    };
    found(id, &subject, format!("{subject}: {problem}"), remedy)
}

/// Reports the ports in service labels that have no effect on this host, because a local container
/// publishes the same port directly.
fn replaced_ports(Snapshot { cluster, state, .. }: &Snapshot) -> Vec<Found> {
    let services = cluster.networks().flat_map(|network| cluster.services(network.id));
    let services: Vec<_> = services.filter(|service| service.is_from_labels()).collect();
    if services.is_empty() {
        return Vec::new();
    }

    let containers = PortIndex::of_containers(state);
    let mut findings = Vec::new();
    for service in services {
        for port in service.published() {
            let Some(owner) = containers.overlapping(port) else { continue };
            let key = ServiceKey { network: service.network, name: service.name.clone() };
            let subject = format!("port {} of {}", port_name(port), service_name(cluster, &key));
            let holder = PortHolder::Container(&owner.name);
            let remedy = holder.remedy(OTHER_PORT);
            let finding = found(FindingId::LabelConflict, &subject, holder.has(&subject), remedy);
            findings.push(with_fields(finding, cluster, &key, Some(port)));
        }
    }
    findings
}

/// Formats the host port as `--label-ports` accepts it.
fn port_name(port: &Publication) -> String {
    PortRange::of(port).to_string()
}
