//! Follows a host's published port to the sockets of its backends.

use std::net::IpAddr;

use weft_api::types::EndpointStatus;
use weft_control::{
    Snapshot,
    cluster::{Backend, ServiceView},
    projection::{host_ports, is_local_only, own_addresses},
};
use weft_host::checks::Steps;
use weft_model::{EndpointId, Family, Node, NodeId, Publication};
use weft_shell::command;

use super::{Diagnosis, MAX_FOLLOWED, OUTBOUND_ONLY_CHECKS, Port};
use crate::observe::diagnosis::Question;

impl Diagnosis {
    /// If a host publishes `port` at `ip`, checks the container or the service's backends behind
    /// it. Adds no step if the port is not published, or if an earlier step has failed.
    pub(super) async fn follow_published(
        &self,
        steps: &mut Steps,
        snapshot: &Snapshot,
        ip: IpAddr,
        port: Option<Port>,
    ) {
        let Some(port @ (protocol, number)) = port else { return };
        let Some((host, ip)) = host_at(snapshot, ip) else { return };
        if steps.has_failed() {
            return;
        }
        let cluster = &snapshot.cluster;
        let forwards = format!("{} forwards port {number}/{protocol} to", cluster.node_name(host));

        // A container's own port takes precedence over that of a service. Gossip does not carry
        // those ports, so ask the host.
        let question = Question::new("/v1/endpoints?here=true");
        let answer = self.ask::<Vec<EndpointStatus>>(snapshot, host, &question).await;
        if let Err(silence) = &answer {
            let name = cluster.node_name(host);
            steps.unknown(
                "published",
                format!("the ports of containers on {name} are unknown: {silence}"),
            );
        }
        for endpoint in answer.into_iter().flatten() {
            let published = endpoint.ports.iter().find(|published| {
                (published.protocol, published.host_port) == port
                    && is_bound_to(published.host_ip, port, ip)
            });
            if let Some(published) = published {
                let target = published.container_port;
                steps.passed("published", format!("{forwards} port {target} of {}", endpoint.name));
                return self
                    .check_backend(steps, snapshot, host, endpoint.id, Some((protocol, target)))
                    .await;
            }
        }

        let Some(ServicePort { service, target, backends }) =
            service_port(snapshot, host, ip, port)
        else {
            return;
        };
        let name = service.name.as_service();
        steps.passed("published", format!("{forwards} port {target} of service {name}"));
        if backends.is_empty() {
            let network = cluster.network(service.network).map(|network| &network.name);
            let inspect = command!("weft service inspect {}", name).option("network", network);
            steps.failed(
                "backend",
                format!("service {name} has no ready backend for this port"),
                format!("run `{inspect}` to see the state of its backends"),
            );
        }
        for Backend { node, endpoint, .. } in backends {
            self.check_backend(steps, snapshot, node, endpoint.id, Some((protocol, target))).await;
        }
    }

    /// Checks a container as the destination of a connection to `port`.
    pub(super) async fn check_backend(
        &self,
        steps: &mut Steps,
        snapshot: &Snapshot,
        node: NodeId,
        id: EndpointId,
        port: Option<Port>,
    ) {
        match self.check_endpoint(snapshot, node, id, port).await {
            Ok(mut results) => {
                results.retain(|step| !OUTBOUND_ONLY_CHECKS.contains(&step.part.as_str()));
                steps.extend(results);
            }
            Err(refusal) => steps.unknown("container", refusal.message),
        }
    }
}

/// Returns the host that receives packets for `ip`, and their destination after any NAT. Prefers
/// this host, because hosts can share an address such as that of `docker0`.
pub(super) fn host_at(snapshot: &Snapshot, ip: IpAddr) -> Option<(NodeId, IpAddr)> {
    let destination = |node: &Node| {
        if node.public_addresses.contains(&ip) {
            return Some(node.vtep.ip());
        }
        own_addresses(node).find(|address| *address == ip)
    };
    let hosts = snapshot
        .cluster
        .members()
        .filter_map(|member| Some((member.id, destination(member.node.as_ref()?)?)));
    // `false` sorts first, so this host wins if it matches.
    hosts.min_by_key(|(id, _)| *id != snapshot.me)
}

/// Returns whether a port that is published on `host_ip`, or on all addresses, is open at `ip`.
pub(super) fn is_bound_to(host_ip: Option<IpAddr>, (protocol, number): Port, ip: IpAddr) -> bool {
    host_ports(host_ip, protocol, number)
        .any(|port| port.family == Family::of(ip) && port.ip.is_none_or(|bound| bound == ip))
}

/// The destination of a host port that a service publishes.
struct ServicePort<'a> {
    service: ServiceView<'a>,
    /// The port on which the backends listen.
    target: u16,
    backends: Vec<Backend<'a>>,
}

/// Finds the service to which `host` forwards `port` at `ip`.
fn service_port(
    snapshot: &Snapshot,
    host: NodeId,
    ip: IpAddr,
    port: Port,
) -> Option<ServicePort<'_>> {
    let (protocol, number) = port;
    let cluster = &snapshot.cluster;
    let networks =
        cluster.networks().filter(|network| host == snapshot.me || !network.driver.is_local());

    for service in networks.flat_map(|network| cluster.services(network.id)) {
        for publication in service.published() {
            if publication.protocol == protocol
                && is_bound_to(publication.host_ip, port, ip)
                && let Some((_, target)) = publication.pairs().find(|(port, _)| *port == number)
                && let Some(backends) = backends(service, publication, host)
            {
                return Some(ServicePort { service, target, backends });
            }
        }
    }
    None
}

/// Returns up to `MAX_FOLLOWED` of the backends that receive connections to `port` on `host`.
/// Returns `None` if the port uses only local backends and `host` has none, because the port is
/// then closed there.
fn backends<'a>(
    service: ServiceView<'a>,
    port: &Publication,
    host: NodeId,
) -> Option<Vec<Backend<'a>>> {
    let mut backends: Vec<_> = service.backends_of(port).collect();
    if is_local_only(port) {
        backends.retain(|backend| backend.node == host);
        if backends.is_empty() {
            return None;
        }
    }
    Some(
        backends
            .into_iter()
            .filter(|backend| service.is_used(backend))
            .take(MAX_FOLLOWED)
            .collect(),
    )
}
