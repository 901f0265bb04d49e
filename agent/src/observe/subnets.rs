//! Counts the addresses of each subnet that are in use in the whole cluster.

use std::{collections::BTreeSet, net::IpAddr};

use weft_control::cluster::Cluster;
use weft_ipam::Layout;
use weft_model::{Family, Network, Pool};
use weft_vxlan::limits::Usage;

use crate::api::{
    findings::{Found, found},
    types::FindingId,
};

/// The usage, as a percentage, above which a subnet is reported. The alert `WeftAddressesRunOut`
/// has the same threshold.
const WARNING_PERCENT: u64 = 90;

/// Returns the usage of the addresses that weft assigns automatically, for each family of
/// `network`. Containers and VIPs on all hosts count.
pub(crate) fn usage(cluster: &Cluster, network: &Network) -> Vec<(Family, Usage)> {
    let layout = Layout::of(network);
    let is_dynamic = |ip: &IpAddr| layout.block_of(*ip).is_some();
    let containers = cluster.endpoints(network.id).flat_map(|placed| placed.endpoint.ips());
    let vips = cluster.services(network.id).flat_map(|service| service.vips).copied();
    let assigned = containers.chain(vips).filter(|ip| is_dynamic(ip) && layout.is_usable(*ip));
    let assigned: BTreeSet<IpAddr> = assigned.collect();
    let of_pool = |pool: &Pool| {
        let (family, net) = (pool.subnet.family(), pool.subnet.net());
        let blocks = layout.blocks(family)?;
        let mut reserved = BTreeSet::from([net.network(), net.broadcast(), pool.gateway]);
        reserved.extend(pool.aux.values());
        reserved.retain(|ip| is_dynamic(ip) && !layout.is_usable(*ip));
        let used = assigned.iter().filter(|ip| Family::of(**ip) == family).count() as u64;
        let limit = u64::from(blocks.count()) * u64::from(blocks.size()) - reserved.len() as u64;
        Some((family, Usage { used, limit }))
    };
    network.pools.iter().filter_map(of_pool).collect()
}

/// Reports the subnets that have few addresses left.
pub(crate) fn findings(cluster: &Cluster) -> impl Iterator<Item = Found> {
    cluster.networks().flat_map(|network| {
        let low = usage(cluster, network).into_iter();
        let low = low.filter(|(_, usage)| usage.used * 100 > usage.limit * WARNING_PERCENT);
        low.map(|(family, Usage { used, limit })| {
            found(
                FindingId::AddressesLow,
                format!("{family} subnet of network {}", network.name),
                format!("network {} uses {used} of its {limit} {family} addresses", network.name),
                "remove unused containers and services, or move them to a network with a larger \
                 subnet",
            )
        })
    })
}
