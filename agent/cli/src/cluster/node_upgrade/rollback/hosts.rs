//! The hosts and the paths between them that an earlier release treats differently.

use std::net::IpAddr;

use weft_api::{
    text::first_names,
    types::{NetworkStatus, NodeStatus, SealedPeer},
};

use super::Impact;

/// The bytes that the encrypted tunnel adds to a container's packet, by the underlay's family.
const OVERHEAD_IPV4: u16 = 82;
const OVERHEAD_IPV6: u16 = 102;
/// The additional overhead in bytes on a path through a relay.
const RELAY_OVERHEAD: u16 = 56;

/// Reports that `node` would move to the address `earlier`, which a release before 0.6.0 selects.
pub(in crate::cluster::node_upgrade) fn other_address(
    node: &NodeStatus,
    earlier: IpAddr,
) -> Impact {
    let current = node.vtep;
    Impact::stops(
        format!("node {}", node.name),
        format!("it would move from {current} to {earlier}, which its peers may not reach"),
        format!(
            "set `advertise = \"{current}\"` in its /etc/weft/weft.toml, and restart its agent"
        ),
    )
}

/// Reports a project of `weft compose deploy`, which releases before 0.7.0 lack.
pub(in crate::cluster::node_upgrade) fn deployed_project(name: &str) -> Impact {
    Impact::stops(
        format!("moves of project {name}"),
        "that release cannot move data back onto a placeholder, which `weft compose deploy` leaves \
         where a volume or directory has moved away",
        "finish such moves first, or later delete the placeholder before you copy the data",
    )
}

/// Reports the `tunnels` from `node` whose MTU is too small for the encrypted `network`, because
/// releases before 0.7.0 cannot split packets. Only peers with a container on that network count.
/// Returns `None` if no tunnel is known to be too small.
pub(in crate::cluster::node_upgrade) fn narrow_paths(
    node: &NodeStatus,
    tunnels: &[SealedPeer],
    network: &NetworkStatus,
) -> Option<Impact> {
    let overhead = if node.vtep.ip().is_ipv4() { OVERHEAD_IPV4 } else { OVERHEAD_IPV6 };
    let needed_mtu = network.mtu.saturating_add(overhead);
    let narrow: Vec<_> = tunnels
        .iter()
        .filter(|peer| usable_mtu(peer).is_some_and(|mtu| mtu < needed_mtu))
        .filter(|peer| network.endpoints.iter().any(|endpoint| endpoint.node_id == peer.node_id))
        .collect();
    let path_mtu = narrow.iter().filter_map(|peer| usable_mtu(peer)).min()?;

    let peers = first_names(&Vec::from_iter(narrow.iter().map(|peer| peer.node.to_string())));
    Some(Impact::stops(
        format!("network {} on {}", network.network.name, node.name),
        format!("large transfers to {peers} could hang, because the path's MTU is {path_mtu}"),
        format!(
            "provide a direct path with MTU {needed_mtu}, or recreate the network with `-o mtu={}`",
            path_mtu.saturating_sub(overhead)
        ),
    ))
}

/// Returns the path MTU without the part that a relay needs.
fn usable_mtu(peer: &SealedPeer) -> Option<u16> {
    let relay_overhead = if peer.via.is_some() { RELAY_OVERHEAD } else { 0 };
    Some(peer.path_mtu?.saturating_sub(relay_overhead))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};
    use weft_api::types::NetworkState;
    use weft_control::fixture::network;
    use weft_model::NetworkSettings;

    use super::*;

    #[test]
    fn only_a_narrow_path_to_a_container_is_named() {
        let id = "0a".repeat(16);
        let node = json!({
            "id": id, "name": "h1", "state": "alive", "this": true, "address": "192.0.2.1:6790",
            "vtep": "192.0.2.1", "version": "0.7.0", "underlay_mtu": 1500, "endpoints": 1,
        });
        let node = from_value(node).unwrap();
        let endpoint = json!({
            "id": id, "name": "web", "aliases": [], "network": "app", "network_id": id,
            "node": "h2", "node_id": "0b".repeat(16), "mac": "02:00:00:00:00:01", "addresses": [],
            "reachable": true,
        });
        let network = NetworkStatus {
            network: network(1, "app"),
            state: NetworkState::Ready,
            settings: NetworkSettings::NONE,
            mtu: 1418,
            endpoints: vec![from_value(endpoint).unwrap()],
            addresses: Vec::new(),
        };

        assert!(narrow_paths(&node, &[tunnel("0b", 1500), tunnel("0c", 1400)], &network).is_none());
        let impact = narrow_paths(&node, &[tunnel("0b", 1499)], &network).unwrap().to_string();
        assert!(impact.contains("to h2") && impact.contains("-o mtu=1417"), "{impact}");

        let relayed = SealedPeer { via: Some("h3".into()), ..tunnel("0b", 1500) };
        let impact = narrow_paths(&node, &[relayed], &network).unwrap().to_string();
        assert!(impact.contains("-o mtu=1362"), "{impact}");
    }

    fn tunnel(id_byte: &str, path_mtu: u16) -> SealedPeer {
        let peer = json!({
            "node": "h2", "node_id": id_byte.repeat(16), "path": "direct", "confirmed": true,
            "path_mtu": path_mtu, "epoch": 0, "rekeys": 0,
        });
        from_value(peer).unwrap()
    }
}
