//! The trace step for a network's gateway. Unlike on a Docker bridge, the gateway is not the host.

use std::net::IpAddr;

use weft_control::{Snapshot, request::PublishedPort};
use weft_host::checks::Steps;
use weft_model::Network;

use crate::observe::diagnosis::Port;

/// Explains a connection to `ip` if that is a gateway of `network`, and returns whether it is.
pub(super) fn explain(
    steps: &mut Steps,
    snapshot: &Snapshot,
    network: &Network,
    ip: IpAddr,
    port: Option<Port>,
) -> bool {
    if !network.driver.has_gateway() || network.pools.iter().all(|pool| pool.gateway != ip) {
        return false;
    }

    let fact = format!("{ip} is the gateway of network {}, and not the host", network.name);
    // Look for a container that publishes `port` on the gateway's address. That works on a Docker
    // bridge, but not here.
    let is_bound = |published: &PublishedPort| {
        published.host_ip == Some(ip) && Some((published.protocol, published.host_port)) == port
    };
    let owner =
        snapshot.state.endpoints.by_id.values().find(|local| local.ports.iter().any(is_bound));

    match (port, owner) {
        (Some((_, number)), Some(owner)) => steps.failed(
            "gateway",
            format!(
                "{fact}, so port {number} that {} publishes there is closed",
                owner.endpoint.name
            ),
            "connect to the container by name, or publish the port on the address of docker0",
        ),
        // The gateway itself answers pings and DNS queries.
        (None | Some((_, DNS_PORT)), _) => steps.passed("gateway", fact),
        (Some(_), None) if network.internal => steps.failed(
            "gateway",
            fact,
            "to reach the host, connect the container to a network that is not internal",
        ),
        (Some((_, number)), None) => steps.failed(
            "gateway",
            fact,
            format!("to reach the host from a container, connect to host.docker.internal:{number}"),
        ),
    }
    true
}

const DNS_PORT: u16 = 53;
