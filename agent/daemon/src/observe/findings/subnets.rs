//! Counts the addresses of each subnet that are in use in the whole cluster.

use std::{collections::BTreeSet, net::IpAddr};

use weft_api::types::FindingId;
use weft_control::cluster::Cluster;
use weft_ipam::{Layout, is_starved};
use weft_model::{CollectTree as _, Family, Network, NodeId, Pool};
use weft_vxlan::limits::Usage;

use crate::findings::{Found, found};

/// The usage, as a percentage, above which a subnet is reported. The alert `WeftAddressesRunOut`
/// has the same threshold.
const WARNING_PERCENT: u64 = 90;

/// Returns the usage of the addresses that weft assigns automatically, for each family of
/// `network`. Containers and VIPs on all hosts count.
pub(crate) fn usage(cluster: &Cluster, network: &Network) -> Vec<(Family, Usage)> {
    let layout = Layout::of(network);
    let containers = cluster.endpoints(network.id).flat_map(|placed| placed.endpoint.ips());
    let vips = cluster.services(network.id).flat_map(|service| service.vips).copied();
    let assigned: BTreeSet<IpAddr> = containers
        .chain(vips)
        .filter(|ip| is_dynamic(&layout, *ip) && layout.is_usable(*ip))
        .collect_tree();

    let mut usage = Vec::new();
    for pool in &network.pools {
        let family = pool.subnet.family();
        let Some(limit) = capacity(&layout, pool) else { continue };
        let used = assigned.iter().filter(|ip| Family::of(**ip) == family).count() as u64;
        usage.push((family, Usage { used, limit }));
    }
    usage
}

/// Returns the number of addresses in `pool` that weft can assign automatically, or `None` if the
/// pool has no range for automatic addresses. That range is divided into blocks of equal size.
fn capacity(layout: &Layout<'_>, pool: &Pool) -> Option<u64> {
    let net = pool.subnet.net();
    let blocks = layout.blocks(pool.subnet.family())?;

    // The blocks can include addresses that are never assigned, such as the gateway's.
    let mut reserved = BTreeSet::from([net.network(), net.broadcast(), pool.gateway]);
    reserved.extend(pool.aux.values());
    reserved.retain(|ip| is_dynamic(layout, *ip) && !layout.is_usable(*ip));

    Some(u64::from(blocks.count()) * u64::from(blocks.size()) - reserved.len() as u64)
}

/// Returns whether `ip` is in the range from which weft assigns addresses automatically.
fn is_dynamic(layout: &Layout<'_>, ip: IpAddr) -> bool {
    layout.block_of(ip).is_some()
}

/// Reports the subnets that are nearly full, or in which the node `me` cannot get an address.
pub(crate) fn findings(cluster: &Cluster, me: NodeId) -> impl Iterator<Item = Found> {
    cluster.networks().flat_map(move |network| {
        let subnets = usage(cluster, network).into_iter();
        subnets.filter_map(move |(family, usage)| shortage(cluster, me, network, family, usage))
    })
}

/// Reports a subnet that is nearly full, or in which the node `me` can get no address.
fn shortage(
    cluster: &Cluster,
    me: NodeId,
    network: &Network,
    family: Family,
    Usage { used, limit }: Usage,
) -> Option<Found> {
    let is_nearly_full = used * 100 > limit * WARNING_PERCENT;
    if !is_nearly_full && !is_starved(network, family, me, &cluster.space_view(network.id)) {
        return None;
    }

    let name = &network.name;
    let mut problem = format!("network {name} uses {used} of its {limit} {family} addresses");
    if !is_nearly_full {
        let node = cluster.node_name(me);
        problem += &format!(", but {node} can get none: other nodes use all remaining blocks");
    }
    let finding = found(
        FindingId::AddressesLow,
        format!("{family} subnet of network {name}"),
        problem,
        "remove unused containers and services, or move them to a network with a larger subnet",
    );
    Some(finding.about_network(name))
}
