//! Keeps the direct connections between replicas of a service from holding up a host's drain. The
//! members of a clustered application stay connected for as long as they run, so the drain would
//! otherwise never end.

use std::{mem, net::SocketAddr};

use weft_api::types::{DrainPeer, DrainStatus, UnaskedNode};
use weft_control::cluster::Cluster;
use weft_flows::servers::Servers;
use weft_model::{DrainCause, Endpoint, EndpointId};

use crate::{
    observe::{diagnosis::Question, flows::servers::ServerQuery},
    server::Api,
};

/// Moves the direct connections of replicas from the `peers` of each drain to its `replicas`. If a
/// replica's host cannot be asked, names that host and keeps counting the connections.
pub(super) async fn exclude(api: &Api, mut drains: Vec<DrainStatus>) -> Vec<DrainStatus> {
    let cluster = &api.report.snapshot().cluster;
    for drain in drains.iter_mut().filter(|drain| !drain.peers.is_empty()) {
        let Some(server) = drained_with_host(cluster, drain.id) else { continue };

        for mut peer in mem::take(&mut drain.peers) {
            let direct = match direct_connections(api, cluster, server, &peer).await {
                Ok(direct) => direct.min(peer.connections),
                Err(unasked) => {
                    if drain.unasked.iter().all(|named| named.node_id != unasked.node_id) {
                        drain.unasked.push(unasked);
                    }
                    0
                }
            };
            if direct > 0 {
                drain.replicas.push(DrainPeer { connections: direct, ..peer.clone() });
                drain.connections = drain.connections.saturating_sub(direct);
                peer.connections -= direct;
            }
            if peer.connections > 0 {
                drain.peers.push(peer);
            }
        }
    }
    drains
}

/// Returns the endpoint `id` if it is draining because its host is drained.
fn drained_with_host(cluster: &Cluster, id: EndpointId) -> Option<&Endpoint> {
    let mut endpoints = cluster.networks().flat_map(|network| cluster.endpoints(network.id));
    let placed = endpoints.find(|placed| placed.endpoint.id == id)?;
    let cause = cluster.condition(&placed)?.drain?;
    (cause == DrainCause::Host).then_some(placed.endpoint)
}

/// Counts the connections from `peer` to `server` that use no VIP or published port. Returns 0 if
/// `peer` is not a replica of `server`.
async fn direct_connections(
    api: &Api,
    cluster: &Cluster,
    server: &Endpoint,
    peer: &DrainPeer,
) -> Result<usize, UnaskedNode> {
    let client = cluster
        .endpoints(server.network)
        .find(|placed| placed.endpoint.ips().any(|ip| ip == peer.address));
    let Some(client) = client.filter(|client| are_replicas(server, client.endpoint)) else {
        return Ok(0);
    };
    if !is_balanced(cluster, server) {
        return Ok(peer.connections);
    }

    // Ask the client's host for the client's sockets. The server cannot tell which connections are
    // direct, because a VIP preserves the source address.
    let query = ServerQuery { network: server.network, endpoint: Some(client.endpoint.id) };
    let question = Question::new(query.path());
    let answer = api.diagnosis.ask(&api.report.snapshot(), client.node, &question).await;
    let containers: Servers = answer.map_err(|silence| UnaskedNode {
        node: cluster.node_name(client.node),
        node_id: client.node,
        reason: silence.to_string(),
    })?;

    let Some(sockets) = containers.get(&client.endpoint.id) else { return Ok(0) };
    let ip = server.ips().find(|ip| ip.is_ipv4() == peer.address.is_ipv4());
    let direct = ip.and_then(|ip| sockets.outbound.get(&SocketAddr::new(ip, peer.port)));
    Ok(direct.copied().unwrap_or(0))
}

fn are_replicas(a: &Endpoint, b: &Endpoint) -> bool {
    let is_same_project = a.project().is_some() && a.project() == b.project();
    let is_same_service = a.service.is_some() && a.service == b.service;
    is_same_project && is_same_service && !a.is_one_off() && !b.is_one_off()
}

/// Returns whether connections can reach `endpoint` through a VIP or a service's published port.
fn is_balanced(cluster: &Cluster, endpoint: &Endpoint) -> bool {
    cluster.services(endpoint.network).any(|service| {
        let has_frontend = !service.vips.is_empty() || service.published().next().is_some();
        has_frontend && service.backends().any(|backend| backend.endpoint.id == endpoint.id)
    })
}
