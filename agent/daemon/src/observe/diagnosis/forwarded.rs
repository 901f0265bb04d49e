//! Looks for routing and firewall rules of this host that affect egress and published ports.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tokio::task::spawn_blocking;
use weft_api::types::Outcome;
use weft_desired::HostRoute;
use weft_host::checks::Steps;
use weft_model::{Family, NetworkId};
use weft_vxlan::{RouteQuery, Status};

use super::{Diagnosis, Port};
use crate::observe::causes::Cause;

/// A network, with the source address that its egress has in the host's namespace.
#[derive(Clone, Copy)]
struct Uplink {
    network: NetworkId,
    address: IpAddr,
}

/// A documentation address of each family, which stands for the Internet in route lookups.
const EXTERNAL: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1)),
];

impl Diagnosis {
    /// Reports policy routing of the traffic between the networks and the Internet.
    pub(super) async fn check_routing(&self, steps: &mut Steps) {
        for to in EXTERNAL {
            // Check only the first network, because a host's routing rules usually treat all weft
            // networks alike.
            if let Some(&uplink) = self.uplinks(to).first() {
                let packets = "egress and the replies of published ports";
                self.detours(steps, uplink, to, packets, Outcome::Unknown).await;
            }
        }
    }

    /// Reports the rules that affect a failed connection from `network` to the external address `to`.
    pub(super) async fn explain_egress(&self, steps: &mut Steps, network: NetworkId, to: IpAddr) {
        if let Some(rule) = self.report.data_plane().observed().firewall_blocks.egress.get(&network)
        {
            steps.caused("firewall", Cause::firewall("the network's egress", rule));
        }
        if let Some(uplink) = self.uplinks(to).into_iter().find(|uplink| uplink.network == network)
        {
            // Report policy routing as inconclusive instead of failed, because egress through a VPN
            // can work.
            self.detours(steps, uplink, to, &format!("packets for {to}"), Outcome::Unknown).await;
        }
    }

    /// Reports the rules that affect a failed connection from `client` to a port that this host
    /// publishes.
    pub(super) async fn explain_port(&self, steps: &mut Steps, port: Port, client: IpAddr) {
        let plane = self.report.data_plane();
        let status = plane.status().borrow().clone();
        let Some(applied) = &status.services.host.applied else { return };
        // The kernel forwards the entries of `ports`, and the agent relays those of `proxies`.
        let published = applied.ports.iter().chain(&applied.proxies).find(|(host_port, _)| {
            (host_port.protocol, host_port.port) == port && host_port.family == Family::of(client)
        });
        let Some((host_port, target)) = published else { return };

        let name = format!("published port {}/{}", host_port.port, host_port.protocol);
        if let Some(rule) = plane.observed().firewall_blocks.ports.get(host_port) {
            steps.caused("firewall", Cause::firewall(&format!("connections to {name}"), rule));
        }

        // Skip the routing check for a proxied port, because its replies come from a local socket
        // and are not forwarded.
        if !applied.ports.contains_key(host_port) {
            return;
        }
        if let Some(network) = network_behind(&status, target.ip()) {
            let uplink = Uplink { network, address: target.ip() };
            let packets = format!("the replies of {name} to {client}");
            self.detours(steps, uplink, client, &packets, Outcome::Failed).await;
        }
    }

    /// Reports the policy routing rules that divert an uplink's traffic from its normal route.
    ///
    /// Checks both directions. A diversion of the packets towards the network is always a failure.
    /// A diversion of the packets from the network to `to` is reported with `outcome`, and
    /// `packets` describes those packets in the message.
    async fn detours(
        &self,
        steps: &mut Steps,
        Uplink { network, address: from }: Uplink,
        to: IpAddr,
        packets: &str,
        outcome: Outcome,
    ) {
        // Each container's traffic reaches the host from its own NAT address. Put the whole NAT
        // range in the message, so that the suggested `ip rule` covers all containers.
        let ranges = self.report.data_plane().observed().nat.ranges;
        let range = ranges.into_iter().find(|range| range.contains(&from));
        let addresses = range.map_or_else(|| from.to_string(), |range| range.to_string());

        let inbound = format!("packets for the network's uplink ({addresses})");
        // Each row has a route query, a description of its packets, the keyword that selects them
        // in the suggested `ip rule`, and the outcome of a detour.
        let queries = [
            (RouteQuery::ToNetwork { to: from }, inbound.as_str(), "to", Outcome::Failed),
            (RouteQuery::FromNetwork { network, from, to }, packets, "from", outcome),
        ];
        for (query, packets, side, outcome) in queries {
            let Some(route) = self.route(query).await else { continue };
            let cause =
                Cause::detour(packets, &route, &format!("{side} {addresses}"), from.is_ipv6());
            if let Some(Cause { evidence, remedy }) = cause {
                steps.note("routing", outcome, evidence, Some(remedy));
            }
        }
    }

    /// Looks up a route in the host's namespace. Returns `None` if the lookup fails.
    pub(super) async fn route(&self, query: RouteQuery) -> Option<HostRoute> {
        let host = self.host.clone();
        spawn_blocking(move || RouteQuery::routes(&host, &[query])).await.ok()?.ok()?.pop()
    }

    /// Returns this host's uplinks that have an address in the family of `ip`.
    fn uplinks(&self, ip: IpAddr) -> Vec<Uplink> {
        let sources = self.report.data_plane().observed().nat.sources.into_iter();
        sources
            .map(|(network, address)| Uplink { network, address })
            .filter(|uplink| uplink.address.is_ipv4() == ip.is_ipv4())
            .collect()
    }
}

/// Returns the network that receives a published port's packets, which the host forwards to the
/// uplink address `ip`. That is the network whose load balancer has a frontend on `ip`.
fn network_behind(status: &Status, ip: IpAddr) -> Option<NetworkId> {
    for (network, tables) in &status.services.networks {
        let mut frontends = tables.applied.iter().flat_map(|balance| balance.frontends.keys());
        if frontends.any(|frontend| frontend.ip == ip) {
            return Some(*network);
        }
    }
    None
}
