//! Finds the reasons for a failed path that the nodes' addresses show.
//!
//! Findings and diagnostics name these before they give any firewall advice, because no firewall
//! rule would help.

use weft_control::cluster::Cluster;
use weft_model::{Family, Node, NodeId, is_public};

use super::causes::Cause;

/// Puts the obstacle between this node and `peer` before the general advice in `failure`. Returns
/// `failure` unchanged if their addresses show none.
pub(super) fn explain(cluster: &Cluster, me: NodeId, peer: NodeId, failure: Cause) -> Cause {
    match between(cluster, me, peer) {
        Some(obstacle) => Cause {
            evidence: format!("{}; {}", failure.evidence, obstacle.evidence),
            remedy: format!("{}; otherwise {}", obstacle.remedy, failure.remedy),
        },
        None => failure,
    }
}

fn between(cluster: &Cluster, me: NodeId, peer: NodeId) -> Option<Cause> {
    let local = cluster.node(me)?;
    let remote = cluster.node(peer)?;

    let local_family = Family::of(local.vtep.ip());
    let remote_family = Family::of(remote.vtep.ip());
    if local_family != remote_family {
        return Some(Cause {
            evidence: format!(
                "{} has an {local_family} address, but {} an {remote_family} address",
                local.name, remote.name
            ),
            remedy: "set `advertise` so that all hosts use one address family".into(),
        });
    }

    let could_relay = |id: NodeId| {
        let is_third = id != me && id != peer;
        is_third && cluster.is_alive(id) && cluster.node(id).is_some_and(has_public_address)
    };
    let has_relay = cluster.members().any(|member| could_relay(member.id));
    let is_same_site = local.public_ips().any(|ip| remote.public_ips().any(|other| other == ip));
    if !is_behind_nat(local) || !is_behind_nat(remote) || is_same_site || has_relay {
        return None;
    }

    // A record does not show whether its public address is a cloud's, which accepts any packet, or
    // a router's.
    let remedy = if has_public_address(local) || has_public_address(remote) {
        "unless one is a cloud server (1:1 NAT) or they share a private network, start or add a host \
         that both can reach"
    } else {
        "if they are at different sites, start or add a host that both can reach"
    };
    Some(Cause {
        evidence: format!(
            "{} and {} are both behind NAT, and no third host is up to relay between them",
            local.name, remote.name
        ),
        remedy: remedy.into(),
    })
}

fn is_behind_nat(node: &Node) -> bool {
    !is_public(node.vtep.ip()) && node.uses_public_address()
}

fn has_public_address(node: &Node) -> bool {
    is_public(node.vtep.ip()) || node.public_ips().any(is_public)
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, node_id};
    use weft_model::Liveness;

    use super::*;

    #[test]
    fn other_address_family_is_named() {
        let cluster = sites().change_node(2, |node| node.vtep = "2001:db8::2".parse().unwrap());

        assert_eq!(evidence(cluster).unwrap(), "h1 has an IPv4 address, but h2 an IPv6 address");
    }

    #[test]
    fn nat_is_named_only_without_a_relay() {
        assert_eq!(evidence(sites()), None);
        assert!(evidence(without_server(sites())).unwrap().contains("both behind NAT"));
    }

    #[test]
    fn nat_does_not_separate_the_hosts_of_one_site() {
        let behind_router =
            |node: &mut Node| node.public_addresses = vec![[198, 51, 100, 7].into()];
        let one_site = sites().change_node(1, behind_router).change_node(2, behind_router);
        assert_eq!(evidence(without_server(one_site)), None);

        let private = sites().change_node(2, |node| node.has_public_peer = false);
        assert_eq!(evidence(without_server(private)), None);
    }

    /// Returns two hosts behind routers that change ports, and the public server h3.
    fn sites() -> Builder {
        let mut cluster = Builder::default().node(1).node(2).node(3);
        for host in [1, 2] {
            cluster = cluster.change_node(host, |node| {
                node.vtep = format!("192.168.{host}.10").parse().unwrap();
                node.has_public_peer = true;
            });
        }
        cluster.change_node(3, |node| node.vtep = "203.0.113.3".parse().unwrap())
    }

    fn without_server(cluster: Builder) -> Builder {
        cluster.change(3, |member| member.liveness = Liveness::Suspect)
    }

    fn evidence(cluster: Builder) -> Option<String> {
        between(&cluster.build(), node_id(1), node_id(2)).map(|cause| cause.evidence)
    }
}
