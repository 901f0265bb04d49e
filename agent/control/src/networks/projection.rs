//! Computes the desired kernel state of each network: transport, MTU, ports, remote endpoints and
//! uplink.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::IpAddr,
    sync::Arc,
};

use ipnet::Ipv4Net;
use weft_desired::{
    Desired, HostRules, IngressRoutes, OverlayNetwork, PROBE_NETWORK, Port, RemoteEndpoint,
    Transport, UplinkPools,
};
use weft_model::{
    CollectTree as _, Driver, Endpoint, Family, MacAddr, Macvlan, Network, NetworkId, NodeId,
    VtepAddr,
};

use super::probes::{probe_network, probed_hosts};
use crate::{
    addresses::gateways::gateways,
    balancer::projection::carried,
    cluster::{Cluster, FloatingHolder, is_mistakable},
    host_context::{HostContext, SealedPorts, link_pools, uplink},
    policies::{host_access::with_host_access, projection::network_policy},
    state::{EndpointState, LocalState},
};

/// The size in bytes of the outer IPv4 header (RFC 791). `IP_V6` is the IPv6 equivalent (RFC 8200).
const IP_V4: u16 = 20;
const IP_V6: u16 = 40;
/// VXLAN overhead in bytes, excluding the outer IP header: UDP 8, VXLAN 8, inner Ethernet 14.
const VXLAN_OVERHEAD: u16 = 8 + 8 + 14;
/// Encryption overhead in bytes, excluding the outer IP header: UDP 8, header 16, metadata 8, inner
/// Ethernet 14, AEAD tag 16.
const ENCRYPTED_OVERHEAD: u16 = 8 + 16 + 8 + 14 + 16;

/// Computes this host's desired kernel state, excluding services. Reuses the networks that `kept`
/// returns.
///
/// Set `provisional` while peers' records may be incomplete, so that the data plane keeps entries
/// that are not in the desired state.
pub(crate) fn desired_state(
    context: HostContext,
    cluster: &Cluster,
    state: &LocalState,
    provisional: bool,
    kept: impl Fn(NetworkId) -> Option<Arc<OverlayNetwork>>,
) -> Desired {
    // Include each network that this host participates in. Use the stored definition if the cluster
    // no longer has one.
    let mut networks = BTreeMap::new();
    for id in carried(cluster, state) {
        let in_cluster = cluster.network(id).map(AsRef::as_ref);
        let Some(network) = in_cluster.or_else(|| state.networks.by_id.get(&id)) else { continue };
        let derive = || desired_network(context, cluster, state, network, provisional);
        networks.insert(id, kept(id).unwrap_or_else(derive));
    }

    let probed = probed_hosts(context, cluster, &networks);
    let probes = probe_network(context, cluster, &networks, &probed, kept(PROBE_NETWORK));
    networks.extend(probes.map(|probes| (probes.id, probes)));

    let peers = cluster.members().filter(|member| member.id != context.me);
    Desired {
        networks,
        host: HostRules {
            vxlan_port: context.vxlan_port,
            local: BTreeSet::from([context.local]),
            pinned_interface: cluster.node(context.me).and_then(|node| node.pinned_interface),
            vteps: peers.filter_map(|member| Some(member.node.as_ref()?.vtep)).collect_tree(),
            sealed_ports: context.sealed.into_iter().flat_map(SealedPorts::all).collect_tree(),
            agent_port: cluster.node(context.me).map(|node| node.address.port()),
            uplink_pools: UplinkPools { nat_ranges: Vec::new(), links: link_pools(context).into() },
        },
        probed,
        keep_unknown: provisional || !state.endpoints.orphans.is_empty(),
        ..Desired::default()
    }
}

/// Computes the desired kernel state of one network on this host.
pub(crate) fn desired_network(
    context: HostContext,
    cluster: &Cluster,
    state: &LocalState,
    network: &Network,
    provisional: bool,
) -> Arc<OverlayNetwork> {
    let network = overlay_network(context, cluster, state, network);
    Arc::new(OverlayNetwork { provisional, ..network })
}

/// Builds the desired kernel state of `network` from its local and remote endpoints.
fn overlay_network(
    context: HostContext,
    cluster: &Cluster,
    state: &LocalState,
    network: &Network,
) -> OverlayNetwork {
    let floating = cluster.floating(network);
    let Remotes { endpoints: remotes, hosts, mut forwarders } =
        Remotes::of(context, cluster, state, network, &floating);

    let mut ports = BTreeMap::new();
    for local in state.endpoints.of(network.id) {
        let endpoint = &local.endpoint;
        if local.state != EndpointState::Detaching {
            let ips = endpoint.ips().chain(endpoint.may_take(network)).collect_tree();
            ports.insert(endpoint.id, Port { mac: endpoint.mac, ips });
        }
        if endpoint.forwards() {
            forwarders.insert(endpoint.mac);
        }
    }

    let policy = network_policy(context.me, cluster, state, network);
    OverlayNetwork {
        id: network.id,
        name: network.name.clone(),
        transport: transport(context, network),
        mtu: local_mtu(context.me, network, cluster),
        gateway_mac: MacAddr::for_gateway(network.id),
        gateways: if network.driver.has_gateway() { gateways(network) } else { Vec::new() },
        vips: cluster.services(network.id).flat_map(|service| service.vips).copied().collect_tree(),
        internal: network.internal,
        multicast: network.options.multicast,
        policy: with_host_access(policy, cluster, state, network),
        provisional: false,
        remotes,
        forwarders,
        floating: floating
            .iter()
            .map(|(ip, holder)| (*ip, holder.map(|holder| holder.mac)))
            .collect_tree(),
        flood: if network.options.multicast { hosts } else { BTreeMap::new() },
        ports,
        uplink: uplink(context, state, network),
        ingress: ingress_routes(context, cluster, network),
    }
}

/// The endpoints of one network on other hosts, to which this host forwards.
#[derive(Default)]
struct Remotes {
    endpoints: BTreeMap<MacAddr, RemoteEndpoint>,
    hosts: BTreeMap<NodeId, VtepAddr>,
    /// The MAC addresses of the endpoints that act as routers, and so may send packets with any
    /// source address.
    forwarders: BTreeSet<MacAddr>,
}

impl Remotes {
    /// Collects the remote endpoints of `network`, each with the floating addresses that it holds.
    fn of(
        context: HostContext,
        cluster: &Cluster,
        state: &LocalState,
        network: &Network,
        floating: &BTreeMap<IpAddr, Option<FloatingHolder>>,
    ) -> Self {
        let mut remotes = Self::default();
        if !spans_hosts(cluster, network) {
            return remotes;
        }

        let local_macs = local_macs(state, network.id);
        for placed in cluster.endpoints(network.id).filter(|placed| placed.node != context.me) {
            let endpoint = placed.endpoint;
            // Skip the containers that a previous identity of this host attached (orphans). That
            // identity may still be a member, which makes them look remote. Also skip an endpoint
            // that claims a local MAC address.
            let is_orphan = state.endpoints.orphans.contains_key(&endpoint.id);
            if is_orphan || local_macs.contains(&endpoint.mac) {
                continue;
            }

            let Some(node) = cluster.node(placed.node) else { continue };
            // Skip a peer whose VTEP has another address family, because a VXLAN device or tunnel
            // socket supports only one.
            if Family::of(node.vtep.ip()) != Family::of(context.local.ip()) {
                continue;
            }

            let held = floating
                .iter()
                .filter(|(_, holder)| holder.is_some_and(|holder| holder.endpoint == endpoint.id));
            let ips = endpoint.ips().chain(held.map(|(ip, _)| *ip)).collect_tree();
            remotes.add(
                network.id,
                endpoint,
                RemoteEndpoint { node: placed.node, vtep: node.vtep, ips },
            );
        }
        remotes
    }

    fn add(&mut self, network: NetworkId, endpoint: &Endpoint, remote: RemoteEndpoint) {
        self.hosts.insert(remote.node, remote.vtep);
        if endpoint.forwards() {
            self.forwarders.insert(endpoint.mac);
        }

        // If two endpoints claim one MAC address, prefer the endpoint whose IP address the MAC is
        // derived from.
        match self.endpoints.entry(endpoint.mac) {
            Entry::Vacant(entry) => {
                entry.insert(remote);
            }
            Entry::Occupied(mut entry) if has_derived_mac(endpoint, network) => {
                entry.insert(remote);
            }
            Entry::Occupied(_) => {}
        }
    }
}

/// Returns whether `network` forwards between hosts. A host-local network never does, even if a
/// peer publishes endpoints in it. If two networks are indistinguishable on the wire, only the
/// winner of their conflict does.
fn spans_hosts(cluster: &Cluster, network: &Network) -> bool {
    let has_lost_conflict =
        cluster.conflict(network.id).is_some_and(|winner| is_mistakable(winner, network));
    !network.driver.is_local() && !has_lost_conflict
}

/// Returns the MAC addresses of the local endpoints and the gateway. Remote endpoints with one of
/// these addresses are ignored, so that a peer cannot divert local traffic.
fn local_macs(state: &LocalState, network: NetworkId) -> BTreeSet<MacAddr> {
    state
        .endpoints
        .of(network)
        .filter(|local| local.state != EndpointState::Detaching)
        .map(|local| local.endpoint.mac)
        .chain([MacAddr::for_gateway(network)])
        .collect_tree()
}

fn transport(context: HostContext, network: &Network) -> Transport {
    match (network.driver, network.encrypted) {
        (Driver::Bridge, _) => Transport::Local,
        (Driver::Macvlan, _) => {
            let Macvlan { parent, mode } = network.options.macvlan.unwrap_or_default();
            Transport::Macvlan { parent, mode, mtu: network.options.mtu }
        }
        (Driver::Overlay, true) => Transport::Sealed,
        (Driver::Overlay, false) => Transport::Vxlan {
            vni: network.vni,
            local: context.local,
            port: context.vxlan_port,
            dont_fragment: false,
        },
    }
}

/// Returns the routes that forward ingress traffic to the network's other hosts, or `None` if the
/// network has no ingress port.
fn ingress_routes(
    context: HostContext,
    cluster: &Cluster,
    network: &Network,
) -> Option<IngressRoutes> {
    if !spans_hosts(cluster, network) || !cluster.has_ingress(network.id) {
        return None;
    }

    let others = cluster.carriers(network.id).into_iter().filter(|node| *node != context.me);
    let routers = others.filter_map(|node| Some((node, cluster.node(node)?.vtep)));
    let family = Family::of(context.local.ip());
    Some(IngressRoutes {
        own: context.me,
        routers: routers.filter(|(_, vtep)| Family::of(vtep.ip()) == family).collect_tree(),
        addresses: BTreeSet::from([context.local.ip()]),
    })
}

/// Returns whether the endpoint's MAC address is derived from one of its IP addresses, which IPAM
/// keeps unique.
fn has_derived_mac(endpoint: &Endpoint, network: NetworkId) -> bool {
    endpoint.ips().any(|ip| MacAddr::for_address(network, ip) == endpoint.mac)
}

/// The minimum MTU of an IPv4 network. IPv4 links need only 68 bytes, but hosts may send 576 (RFC
/// 791). IPv6 requires 1280 (RFC 8200 §5).
const MIN_MTU_V4: u16 = 576;
const MIN_MTU_V6: u16 = 1280;

/// The floor applied to each node's underlay MTU (RFC 8200 §5), so that one misconfigured host
/// cannot shrink packets for the whole cluster. `weft status` reports hosts below it.
pub const MIN_UNDERLAY_MTU: u16 = 1280;

/// Returns the MTU of `network` in bytes.
///
/// Uses the `mtu` option if set, and otherwise the largest MTU that fits the underlay of every
/// participating node, or of every node if none participates yet. The result is never below the
/// minimum for the network's IP families.
pub fn mtu(network: &Network, cluster: &Cluster) -> u16 {
    let carriers = cluster.carriers(network.id);
    mtu_among(network, cluster, |node| carriers.is_empty() || carriers.contains(&node))
}

/// Returns the MTU of `network` on node `me`. Unlike [`mtu`], it counts `me` as a participant before
/// its first endpoint is published.
pub fn local_mtu(me: NodeId, network: &Network, cluster: &Cluster) -> u16 {
    let carriers = cluster.carriers(network.id);
    mtu_among(network, cluster, |node| node == me || carriers.contains(&node))
}

/// Computes the [`mtu`] of `network` for the nodes that `participates` selects.
fn mtu_among(network: &Network, cluster: &Cluster, participates: impl Fn(NodeId) -> bool) -> u16 {
    let carriers = cluster
        .members()
        .filter(|member| !network.driver.is_local() || member.id == network.creator)
        .filter(|member| participates(member.id))
        .filter_map(|member| member.node.as_ref());

    let smallest_fitting = carriers.map(|node| fitting_mtu(network, node)).min();
    let automatic = smallest_fitting.unwrap_or_else(|| 1500 - overhead(network, IP_V4));
    let floor = if network.pool(Family::V6).is_some() { MIN_MTU_V6 } else { MIN_MTU_V4 };
    network.options.mtu.unwrap_or(automatic).max(floor)
}

/// Returns the largest MTU of `network` that fits the underlay of `node`.
pub(super) fn fitting_mtu(network: &Network, node: &weft_model::Node) -> u16 {
    let outer = if node.vtep.ip().is_ipv6() { IP_V6 } else { IP_V4 };
    node.underlay_mtu.max(MIN_UNDERLAY_MTU).saturating_sub(overhead(network, outer))
}

fn overhead(network: &Network, outer_header: u16) -> u16 {
    match (network.driver, network.encrypted) {
        (Driver::Bridge | Driver::Macvlan, _) => 0,
        (Driver::Overlay, true) => outer_header + ENCRYPTED_OVERHEAD,
        (Driver::Overlay, false) => outer_header + VXLAN_OVERHEAD,
    }
}

/// Returns the number of uplinks that `pool` provides. Each uplink uses a pair of addresses.
pub fn uplink_capacity(pool: Ipv4Net) -> u16 {
    let pairs = 1_u64 << (32 - u32::from(pool.prefix_len())).saturating_sub(1);
    u16::try_from(pairs.min(1 << 15)).expect("the capacity is capped at 2^15")
}

/// Returns the gateway address of each subnet of `network`.
pub fn gateway_ips(network: &Network) -> Vec<IpAddr> {
    network.pools.iter().map(|pool| pool.gateway).collect()
}

#[cfg(test)]
mod tests;
