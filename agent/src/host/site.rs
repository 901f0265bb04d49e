//! Collects the private ranges that this host's site uses outside the main routing table.

use std::fs;

use ipnet::{IpNet, Ipv4Net};
use serde::Deserialize;
use weft_model::reserved::SiteRange;
use weft_vxlan::{Namespace, NetlinkError, RoutedRanges};

/// Docker's configuration. Its API would report the pools too, but only once Docker runs.
const DAEMON_JSON: &str = "/etc/docker/daemon.json";

/// Returns the ranges, encoded for the routes of the node's record.
pub(super) fn ranges(host: &Namespace) -> Result<Vec<IpNet>, NetlinkError> {
    let RoutedRanges { policy, bridges } = RoutedRanges::read(host)?;
    let pools = docker_pools(&fs::read_to_string(DAEMON_JSON).unwrap_or_default());
    let engines = private(bridges.into_iter().chain(pools)).map(SiteRange::Engine);
    let all = private(policy.into_iter()).map(SiteRange::PolicyRoute).chain(engines);
    Ok(all.map(SiteRange::encode).collect())
}

fn private(ranges: impl Iterator<Item = IpNet>) -> impl Iterator<Item = Ipv4Net> {
    ranges.filter_map(|range| match range {
        IpNet::V4(net) => net.addr().is_private().then_some(net),
        IpNet::V6(_) => None,
    })
}

/// Returns the address pools in the text of `daemon.json`. Docker itself rejects an invalid file.
fn docker_pools(text: &str) -> Vec<IpNet> {
    #[derive(Deserialize)]
    struct Daemon {
        #[serde(rename = "default-address-pools")]
        pools: Vec<Pool>,
    }
    #[derive(Deserialize)]
    struct Pool {
        #[serde(alias = "Base")]
        base: IpNet,
    }
    let pools = serde_json::from_str(text).map(|daemon: Daemon| daemon.pools).unwrap_or_default();
    pools.into_iter().map(|pool| pool.base).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_come_from_daemon_json() {
        let text =
            r#"{"ipv6": true, "default-address-pools": [{"base": "10.32.0.0/14", "size": 24}]}"#;
        assert_eq!(docker_pools(text), ["10.32.0.0/14".parse().unwrap()]);
        assert_eq!(docker_pools("{}"), []);
    }
}
