//! Reports the plain networks that run between public addresses without the operator's choice.

use weft_api::types::FindingId;
use weft_control::cluster::Cluster;
use weft_model::{Network, is_public};
use weft_shell::command;

use crate::findings::{Found, Subject, found};

pub(super) fn findings(cluster: &Cluster) -> Vec<Found> {
    let undecided = cluster.networks().filter(|network| network.lacks_encryption_choice());
    let exposed = undecided.filter(|network| spans_public_address(cluster, network));
    exposed.map(|network| finding(network)).collect()
}

/// Returns whether `network` has several hosts, one of which has a public VTEP address. The address
/// of a NAT does not count, because VXLAN packets are never sent to it.
fn spans_public_address(cluster: &Cluster, network: &Network) -> bool {
    let hosts = cluster.carriers(network.id);
    let mut nodes = hosts.iter().filter_map(|id| cluster.node(*id));
    hosts.len() > 1 && nodes.any(|node| is_public(node.vtep.ip()))
}

fn finding(Network { name, .. }: &Network) -> Found {
    found(
        FindingId::ClearText,
        Subject::network(name),
        format!("network {name} sends clear text between public addresses"),
        format!(
            "run `{}`, or `{}` if you trust the links between its hosts",
            command!("weft network update {} --encrypted", name),
            command!("weft network update {} --encrypted=false", name)
        ),
    )
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use weft_control::fixture::{Builder, network};

    use super::*;

    /// Returns a cluster in which node 1 is private, and the first `hosts` nodes use `network`.
    fn cluster(network: &Network, second_vtep: [u8; 4], hosts: u8) -> Cluster {
        let mut cluster = Builder::default().node(1).node(2).network(1, network);
        for (n, vtep) in [(1, [10, 0, 0, 1]), (2, second_vtep)] {
            cluster = cluster.change_node(n, |node| node.vtep = IpAddr::from(vtep).into());
        }
        for n in 1..=hosts {
            cluster = cluster.endpoint(n, network, &format!("c{n}"), &format!("10.1.0.1{n}"));
        }
        cluster.build()
    }

    #[test]
    fn only_an_undecided_network_with_a_public_peer_is_reported() {
        const PUBLIC: [u8; 4] = [203, 0, 113, 2];
        let plain = network(1, "app");
        let chosen = Network { clear_text: true, ..plain.clone() };
        let encrypted = Network { encrypted: true, ..plain.clone() };

        assert_eq!(findings(&cluster(&plain, PUBLIC, 2)).len(), 1);
        assert!(findings(&cluster(&plain, PUBLIC, 1)).is_empty());
        assert!(findings(&cluster(&plain, [10, 0, 0, 2], 2)).is_empty());
        assert!(findings(&cluster(&chosen, PUBLIC, 2)).is_empty());
        assert!(findings(&cluster(&encrypted, PUBLIC, 2)).is_empty());
    }
}
