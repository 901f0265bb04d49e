//! Excludes the direct connections between replicas from a host's drain. The members of a cluster keep
//! theirs for as long as they run, so the drain would never end.

use std::{mem, net::SocketAddr};

use weft_api::types::{DrainDetails, DrainPeer};
use weft_control::cluster::{Cluster, DrainCause};
use weft_model::Endpoint;

use crate::{observe::flows::servers::ServerQuery, server::Api};

pub(super) async fn exclude(api: &Api, mut all: Vec<DrainDetails>) -> Vec<DrainDetails> {
    let cluster = &api.report.snapshot().cluster;
    for details in all.iter_mut().filter(|it| !it.peers.is_empty()) {
        let own = cluster
            .networks()
            .flat_map(|it| cluster.endpoints(it.id))
            .find(|it| it.endpoint.id == details.status.id);
        let Some(own) = own.filter(|placed| {
            cluster.condition(placed).and_then(DrainCause::of) == Some(DrainCause::Host)
        }) else {
            continue;
        };
        for mut peer in mem::take(&mut details.peers) {
            let direct =
                direct(api, cluster, own.endpoint, &peer).await.unwrap_or(0).min(peer.connections);
            details
                .replicas
                .extend((direct > 0).then(|| DrainPeer { connections: direct, ..peer.clone() }));
            details.status.connections = details.status.connections.saturating_sub(direct);
            peer.connections -= direct;
            details.peers.extend((peer.connections > 0).then_some(peer));
        }
    }
    all
}

/// Returns the number of direct connections of `peer`, if it is a replica of `own`.
async fn direct(api: &Api, cluster: &Cluster, own: &Endpoint, peer: &DrainPeer) -> Option<usize> {
    let client =
        cluster.endpoints(own.network).find(|it| it.endpoint.ips().any(|ip| ip == peer.address))?;
    let service = |it: &Endpoint| it.project().zip(it.service.clone()).filter(|_| !it.is_one_off());
    if service(own)? != service(client.endpoint)? {
        return None;
    }
    let is_balanced = cluster.services(own.network).any(|it| {
        (!it.vips.is_empty() || it.published().next().is_some())
            && it.backends().any(|it| it.endpoint.id == own.id)
    });
    if !is_balanced {
        return Some(peer.connections);
    }
    // A VIP keeps the client's address, so only the client's sockets show the difference.
    let query = ServerQuery { network: own.network, endpoint: Some(client.endpoint.id) };
    let outbound = api
        .diagnosis
        .servers(client.node, None, query)
        .await?
        .remove(&client.endpoint.id)?
        .outbound;
    let ip = own.ips().find(|ip| ip.is_ipv4() == peer.address.is_ipv4())?;
    outbound.get(&SocketAddr::new(ip, peer.port)).copied()
}
