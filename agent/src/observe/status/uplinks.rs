//! Findings about egress and published ports that behave differently than on a bridge.

use ipnet::IpNet;
use weft_control::{Snapshot, projection::local_mtu};
use weft_model::Network;
use weft_vxlan::{AliasStatus, DataPlane};

use crate::{
    api::{
        findings::{Found, found},
        types::FindingId,
    },
    host::alias_range::{collides, free_range},
};

pub(super) fn findings(snapshot: &Snapshot, plane: &DataPlane) -> Vec<Found> {
    let AliasStatus { range, missed_rule, .. } = plane.observed().aliases;
    let missed = missed_rule.map(|chain| {
        found(
            FindingId::UplinkUnfiltered,
            "this host",
            format!(
                "a rule in {chain} does not apply to weft's containers as it would on a bridge, \
                 because this host's firewall sees the addresses and ports of their uplinks"
            ),
            new_pool(snapshot),
        )
    });
    let overlap = range.and_then(|range| overlap(snapshot, range));
    let narrow = with_uplink(snapshot).filter_map(|network| too_narrow(snapshot, network));
    missed.into_iter().chain(overlap).chain(narrow).collect()
}

/// Reports a route, a member or a local network that overlaps the alias range.
fn overlap(snapshot: &Snapshot, range: IpNet) -> Option<Found> {
    // The node lists the range among its routes. It is missing only from a summary, which also
    // covers addresses that have no route.
    let mut routes = snapshot.cluster.node(snapshot.me)?.routes.clone();
    match routes.iter().position(|route| *route == range) {
        Some(own) => drop(routes.remove(own)),
        None => routes.clear(),
    }
    let route = routes.into_iter().find(|route| collides(range, *route));
    let network = with_uplink(snapshot)
        .find(|network| network.pools.iter().any(|pool| pool.subnet.overlaps(range)));
    let other = route.map(|route| format!("the route to {route}"));
    let mut members = snapshot.cluster.members().filter_map(|member| member.node.as_ref());
    let member = members.find(|node| range.contains(&node.address.ip()));
    let other = other.or_else(|| Some(format!("the address of node {}", member?.name)));
    let other = other.or_else(|| Some(format!("network {}", network?.name)))?;
    Some(found(
        FindingId::UplinkOverlap,
        "this host",
        format!(
            "the range {range}, which this host uses for its containers' egress and published \
             ports, overlaps {other}"
        ),
        new_pool(snapshot),
    ))
}

fn new_pool(Snapshot { me, cluster, .. }: &Snapshot) -> String {
    let networks = cluster.networks().map(AsRef::as_ref);
    let peers =
        cluster.members().filter_map(|member| Some(member.node.as_ref()?.address.ip().into()));
    let pool = cluster.node(*me).and_then(|node| free_range(node, networks, peers));
    let pool = pool.map_or_else(|| "AN UNUSED PRIVATE /16".to_owned(), |pool| pool.to_string());
    format!(
        "adapt any firewall rules for the current range, set `uplink_pool = \"{pool}\"` in the \
         agent's configuration, and run `systemctl restart weft`; this ends the open connections \
         of egress and published ports"
    )
}

/// Reports a network whose automatic MTU is too small for the first packet of a QUIC connection.
fn too_narrow(snapshot: &Snapshot, network: &Network) -> Option<Found> {
    let mut local = snapshot.state.endpoints.of(network.id);
    if network.options.mtu.is_some() || !local.any(|local| local.default_route) {
        return None;
    }
    let (name, mtu) = (&network.name, local_mtu(snapshot.me, network, &snapshot.cluster));
    (mtu < QUIC_PACKET_BYTES).then(|| {
        found(
            FindingId::QuicMtu,
            format!("network {name}"),
            format!(
                "the underlay limits network {name} to an MTU of {mtu} bytes, which also applies \
                 to egress and published ports; QUIC and HTTP/3 need up to {QUIC_PACKET_BYTES}"
            ),
            "raise the MTU of the underlay, or run `weft network create -d bridge -o mtu=1500 \
             NAME` and use that network for the containers' default route and published ports; \
             Docker containers can use a Docker bridge instead",
        )
    })
}

fn with_uplink(Snapshot { cluster, state, .. }: &Snapshot) -> impl Iterator<Item = &Network> {
    state.networks.uplinks.keys().filter_map(|id| cluster.network(*id)).map(AsRef::as_ref)
}

/// An initial datagram of 1,280 bytes, with its UDP and IPv4 headers. QUIC forbids fragmentation
/// (RFC 9000 §14).
const QUIC_PACKET_BYTES: u16 = 1308;
