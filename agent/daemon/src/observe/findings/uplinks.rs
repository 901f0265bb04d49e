//! Findings about conflicts between weft's egress and published ports and the surrounding
//! infrastructure: overlapping address ranges, firewall rules that miss containers, and small MTUs.

use ipnet::IpNet;
use weft_api::types::FindingId;
use weft_control::{
    Snapshot,
    addresses::plan::{AddressPlan, Carriers, nat_conflict, subnet_conflict, twin},
    projection::local_mtu,
};
use weft_desired::{NatStatus, PlaneStatus};
use weft_model::Network;
use weft_shell::command;

use crate::findings::{Found, Subject, found};

pub(super) fn findings(snapshot: &Snapshot, observed: &PlaneStatus) -> Vec<Found> {
    let NatStatus { range, ranges, is_shared, missed_rule, .. } = observed.nat.clone();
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

    let overlap = range.and_then(|range| overlap(snapshot, range, is_shared));
    let hidden = with_uplink(snapshot).filter_map(|network| hides_site(snapshot, network, &ranges));
    let twins = snapshot.cluster.networks().filter_map(|network| same_subnet(snapshot, network));
    let narrow = with_uplink(snapshot).filter_map(|network| too_narrow(snapshot, network));
    missed.into_iter().chain(overlap).chain(hidden).chain(twins).chain(narrow).collect()
}

/// Reports a route, a cluster member's address or a local network that overlaps the NAT `range`.
/// That range has the addresses which stand for containers in the host's firewall.
fn overlap(snapshot: &Snapshot, range: IpNet, is_shared: bool) -> Option<Found> {
    let Snapshot { me, cluster, .. } = snapshot;
    let network = with_uplink(snapshot)
        .find(|network| network.pools.iter().any(|pool| pool.subnet.overlaps(range)));
    let other = match (nat_conflict(cluster, cluster.node(*me)?, range, is_shared), network) {
        (Some(conflict), _) => conflict.to_string(),
        (None, Some(network)) => format!("network {}", network.name),
        (None, None) => return None,
    };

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

/// Returns the remedy of moving this host to a free `uplink_pool`.
fn new_pool(Snapshot { me, cluster, .. }: &Snapshot) -> String {
    let pool = AddressPlan::of(cluster, Carriers::Only(*me)).nat_range();
    let pool = pool.map_or_else(|| "AN UNUSED PRIVATE /16".to_owned(), |pool| pool.to_string());
    format!(
        "adapt any firewall rules for the current range, set `uplink_pool = \"{pool}\"` in the \
         agent's configuration, and run `systemctl restart weft`; this ends the open connections \
         of egress and published ports"
    )
}

/// Reports a subnet that overlaps addresses in use at the site, which this host's containers on
/// that network then cannot reach.
fn hides_site(snapshot: &Snapshot, network: &Network, nat_ranges: &[IpNet]) -> Option<Found> {
    let Snapshot { me, cluster, state, .. } = snapshot;
    let has_containers = state.endpoints.of(network.id).next().is_some();
    if network.internal || !has_containers {
        return None;
    }

    let node = cluster.node(*me)?;
    let name = &network.name;
    let mut subnets = network.pools.iter().map(|pool| pool.subnet);
    let (subnet, conflict) = subnets
        .find_map(|subnet| Some((subnet, subnet_conflict(cluster, node, subnet, nat_ranges)?)))?;

    let problem = format!(
        "subnet {subnet} of network {name} overlaps {conflict}, so this host's containers in that \
         network cannot reach the addresses that both have"
    );
    Some(found(FindingId::SubnetOverlap, Subject::network(name), problem, new_network(network)))
}

/// Reports two networks that were created concurrently and got the same subnet. Only the one whose
/// name sorts last gets the finding.
fn same_subnet(snapshot: &Snapshot, network: &Network) -> Option<Found> {
    let other = twin(&snapshot.cluster, network).filter(|other| other.name < network.name)?;
    let name = &network.name;
    let other = &other.name;
    let problem = format!(
        "networks {other} and {name} were created at once and have the same subnet, so no \
         container can join both"
    );
    Some(found(FindingId::SubnetOverlap, Subject::network(name), problem, new_network(network)))
}

/// Returns the remedy of replacing `network` with one that has a free subnet.
fn new_network(network: &Network) -> String {
    let name = &network.name;
    let create = command!("weft network create {}-new", name)
        .option("driver", network.driver.is_local().then_some("bridge"))
        .flag("encrypted", network.encrypted)
        .flag("internal", network.internal)
        .flag("ipv6", network.pools.len() > 1);
    format!(
        "run `{create}` with any other options of {name}, which chooses a free subnet, then move \
         the containers there and remove {name}"
    )
}

/// Reports a network whose automatic MTU is too small for the first packet of a QUIC connection.
fn too_narrow(snapshot: &Snapshot, network: &Network) -> Option<Found> {
    let mut local = snapshot.state.endpoints.of(network.id);
    if network.options.mtu.is_some() || !local.any(|local| local.default_route) {
        return None;
    }

    let name = &network.name;
    let mtu = local_mtu(snapshot.me, network, &snapshot.cluster);
    if mtu >= QUIC_PACKET_BYTES {
        return None;
    }

    Some(found(
        FindingId::QuicMtu,
        Subject::network(name),
        format!(
            "the underlay limits network {name} to an MTU of {mtu} bytes, which also applies \
                 to egress and published ports; QUIC and HTTP/3 need up to {QUIC_PACKET_BYTES}"
        ),
        "raise the MTU of the underlay, or run `weft network create -d bridge -o mtu=1500 \
             NAME` and use that network for the containers' default route and published ports; \
             Docker containers can use a Docker bridge instead",
    ))
}

fn with_uplink(Snapshot { cluster, state, .. }: &Snapshot) -> impl Iterator<Item = &Network> {
    state.networks.uplinks.keys().filter_map(|id| cluster.network(*id)).map(AsRef::as_ref)
}

/// The size of a 1,280-byte initial QUIC datagram with its UDP and IPv4 headers. It must fit the
/// MTU, because QUIC forbids fragmentation (RFC 9000 §14).
const QUIC_PACKET_BYTES: u16 = 1308;
