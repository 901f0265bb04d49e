//! Collects the private address ranges that are in use around this host but do not appear in its
//! main routing table. weft avoids them when it chooses a subnet.

use ipnet::{IpNet, Ipv4Net};
use weft_host::container::docker_config::DockerConfig;
use weft_model::reserved::{IPV6_ONLY, SiteRange};
use weft_vxlan::{Namespace, NetlinkError, RoutedRanges};

/// Returns the private ranges that policy routes and container engines use on this host, encoded as
/// entries for `routes` in the node's record.
pub(super) fn ranges(host: &Namespace) -> Result<Vec<IpNet>, NetlinkError> {
    let RoutedRanges { policy, bridges, is_ipv6_only } = RoutedRanges::read(host)?;
    // Ignore an unreadable file, which the Docker driver reports. The pools only guide the
    // automatic choice of subnets.
    let docker = DockerConfig::read().unwrap_or_default();
    let engines = private(bridges.into_iter().chain(docker.pools())).map(SiteRange::Engine);
    let routed = private(policy.into_iter()).map(SiteRange::PolicyRoute);

    let mut ranges: Vec<_> = routed.chain(engines).map(SiteRange::encode).collect();
    if is_ipv6_only {
        ranges.push(IPV6_ONLY);
    }
    Ok(ranges)
}

fn private(ranges: impl Iterator<Item = IpNet>) -> impl Iterator<Item = Ipv4Net> {
    ranges.filter_map(|range| match range {
        IpNet::V4(net) => net.addr().is_private().then_some(net),
        IpNet::V6(_) => None,
    })
}
