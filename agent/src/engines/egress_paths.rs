//! Finds the interfaces through which a container can bypass an egress policy.

use std::net::IpAddr;

use weft_control::{Snapshot, cluster::Cluster, request::Sandbox, state::LocalEndpoint};
use weft_model::{Cidr, Endpoint, Label, Policy, PolicyAction};

use crate::api::{
    findings::{Found, found},
    types::FindingId,
};
use crate::host::netns_state::{InterfaceState, NetnsState};

/// Returns the policies that deny or audit some egress of `endpoint`.
pub(super) fn restrictions<'a>(
    cluster: &'a Cluster,
    endpoint: &'a Endpoint,
) -> impl Iterator<Item = (&'a Label, &'a Policy)> {
    cluster.policies(endpoint.network).filter(move |(_, policy)| {
        let from = &policy.from;
        policy.is_egress()
            && policy.action == PolicyAction::Deny
            && cluster.identity(endpoint).matches(from.name.as_ref(), &from.labels).is_possible()
    })
}

/// Returns a finding if an egress policy selects `local` and its sandbox has an interface to which
/// the policy does not apply.
pub(super) fn bypass(
    snapshot: &Snapshot,
    local: &LocalEndpoint,
    inside: &NetnsState,
) -> Option<Found> {
    let (cluster, endpoint) = (&snapshot.cluster, &local.endpoint);
    let network = &cluster.network(endpoint.network)?.name;
    let (policy, paths) = restrictions(cluster, endpoint).find_map(|(name, policy)| {
        let paths = unfiltered_paths(snapshot, endpoint, policy, inside);
        (!paths.is_empty()).then_some((name, paths))
    })?;
    let has_gateway_bridge =
        matches!(local.sandbox, Sandbox::Engine(_)) && local.gateway_priority.is_none();
    let other_networks = "disconnect the container from its other networks, or add the same \
                          egress policy to those that are weft networks";
    let remedy = if has_gateway_bridge {
        format!(
            "Docker routes egress through docker_gwbridge unless the network has the option \
             weft.gateway; create the network with `weft docker network create -o \
             weft.gateway=true`, and {other_networks}"
        )
    } else {
        other_networks.to_owned()
    };
    let name = &endpoint.name;
    let problem = format!(
        "container {name} can bypass egress policy {policy} of network {network} through {}",
        paths.join(" and ")
    );
    Some(found(FindingId::EgressBypass, super::audit::subject(name, network), problem, remedy))
}

/// Describes each interface of the sandbox on which neither `policy` nor an equivalent applies.
fn unfiltered_paths(
    snapshot: &Snapshot,
    endpoint: &Endpoint,
    policy: &Policy,
    inside: &NetnsState,
) -> Vec<String> {
    let cluster = &snapshot.cluster;
    let describe = |(name, interface): (&String, &InterfaceState)| {
        // Loopback and tunnel devices have no MAC address. A tunnel's packets leave through another
        // interface.
        interface.mac.filter(|mac| *mac != [0; 6])?;
        let mut ips = interface.addresses.iter().map(|net| net.addr());
        let ip = ips.find(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))?;
        let mut siblings = snapshot.state.endpoints.by_id.values().map(|local| &local.endpoint);
        let sibling = siblings.find(|other| {
            other.sandbox == endpoint.sandbox && interface.mac == Some(other.mac.octets())
        });
        let network = sibling.and_then(|sibling| cluster.network(sibling.network));
        let Some((sibling, network)) = sibling.zip(network) else {
            return Some(format!("interface {name} ({ip})"));
        };
        let is_filtered = network.internal || is_covered(cluster, sibling, policy);
        (!is_filtered).then(|| format!("interface {name} (network {})", network.name))
    };
    inside.interfaces.iter().filter_map(describe).collect()
}

/// Returns whether the restrictions of `endpoint` cover every range and port of `policy`.
fn is_covered(cluster: &Cluster, endpoint: &Endpoint, policy: &Policy) -> bool {
    let covers = |other: &Policy, range: &Cidr| {
        let has_ports = other.ports.is_empty()
            || !policy.ports.is_empty() && policy.ports.iter().all(|p| other.ports.contains(p));
        let has_range = other.to_cidr.iter().any(|own| own.net().contains(&range.net()));
        has_ports && has_range && (policy.audit || !other.audit)
    };
    let mut ranges = policy.to_cidr.iter();
    ranges.all(|range| restrictions(cluster, endpoint).any(|(_, other)| covers(other, range)))
}
