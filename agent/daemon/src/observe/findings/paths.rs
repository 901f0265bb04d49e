//! Status and findings for the VXLAN paths between hosts, as measured by probes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_api::types::FindingId;
use weft_control::cluster::Cluster;
use weft_desired::{HostRoute, PathFaults};
use weft_findings::lists::first_few;
use weft_model::{CollectTree as _, Node, NodeId, is_public};
use weft_shell::command;
use weft_vxlan::{VxlanPath, VxlanPathState, VxlanPaths};

use super::Readings;
use crate::{
    findings::{Found, found},
    observe::{causes::Cause, label},
};

/// Reports peers that VXLAN packets cannot reach, or can reach only below the interface MTU.
pub(super) fn findings(
    Readings { snapshot, paths, observed, membership, .. }: &Readings,
) -> Vec<Found> {
    let peers = membership.peers.iter().filter(|peer| !peer.relayed);
    let seen = peers.map(|peer| (peer.node, peer.address.ip())).collect_tree();
    let relayed = membership.peers.iter().filter(|peer| peer.relayed).map(|peer| peer.node);
    let paths = Paths {
        me: snapshot.me,
        cluster: &snapshot.cluster,
        paths,
        faults: &observed.path_faults,
        seen,
        relayed: relayed.collect_tree(),
    };

    let unprobed = observed.probe_error.as_ref().map(|error| {
        found(
            FindingId::KernelTable,
            "path probes of this host",
            format!("failed VXLAN paths go unnoticed, because they cannot be probed: {error}"),
            "the agent keeps retrying; run `weft check` to test for missing kernel features",
        )
    });
    paths.findings().chain(unprobed).collect()
}

/// The inputs from which VXLAN path findings are computed.
struct Paths<'a> {
    me: NodeId,
    cluster: &'a Cluster,
    paths: &'a VxlanPaths,
    faults: &'a PathFaults,
    /// The source address of each peer's QUIC packets. It differs from the peer's advertised
    /// address behind a NAT.
    seen: BTreeMap<NodeId, IpAddr>,
    /// The peers that this agent reaches only through another.
    relayed: BTreeSet<NodeId>,
}

/// A type of VXLAN path fault. All hosts with the same fault are reported in one finding.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Fault<'a> {
    /// Packets are lost, and policy routing gives them this route.
    Diverted(&'a HostRoute),
    BehindNat,
    NotReceived,
    NotDelivered,
    TcpLost {
        interface: Option<&'a str>,
    },
    Narrow {
        link_mtu: u16,
        path_mtu: u16,
    },
}

impl<'a> Paths<'a> {
    fn findings(&self) -> impl Iterator<Item = Found> {
        let mut faults: BTreeMap<Fault<'a>, Vec<(NodeId, VxlanPath)>> = BTreeMap::new();
        // Skip unreachable nodes, which have their own finding.
        for (&node, path) in self.paths.iter().filter(|(node, _)| self.cluster.is_alive(**node)) {
            if let Some(fault) = self.fault(node, path) {
                faults.entry(fault).or_default().push((node, *path));
            }
        }
        faults.into_iter().map(|(fault, hosts)| self.finding(fault, &hosts))
    }

    /// Classifies the fault of the path to `node`. Returns `None` if there is nothing to report
    /// here.
    fn fault(&self, node: NodeId, path: &VxlanPath) -> Option<Fault<'a>> {
        // Skip a peer with a different VXLAN port, because that has its own finding.
        let settings = self.cluster.node(node).and_then(|node| node.settings.as_ref());
        if settings.is_some_and(|settings| settings.vxlan_port != path.port) {
            return None;
        }

        match path.state {
            VxlanPathState::Unknown => None,
            VxlanPathState::Works => self.partial_loss(node, path),
            VxlanPathState::NotReceived => {
                self.cause_of_loss(node, path).or(Some(Fault::NotReceived))
            }
            VxlanPathState::NotDelivered => {
                self.cause_of_loss(node, path).or(Some(Fault::NotDelivered))
            }
        }
    }

    /// Returns the fault of a path that carries small probes, but loses TCP or large packets.
    fn partial_loss(&self, node: NodeId, path: &VxlanPath) -> Option<Fault<'a>> {
        if let Some(fault) = self.faults.get(&node)
            && fault.tcp_lost_since.is_some()
        {
            return Some(Fault::TcpLost { interface: fault.route.interface.as_deref() });
        }
        path.narrow.then_some(Fault::Narrow { link_mtu: path.link_mtu, path_mtu: path.path_mtu })
    }

    /// Looks for a known reason why a path loses all packets: policy routing on this host, or a NAT
    /// between the hosts.
    fn cause_of_loss(&self, node: NodeId, path: &VxlanPath) -> Option<Fault<'a>> {
        if let Some(fault) = self.faults.get(&node)
            && fault.route.detour.is_some()
        {
            return Some(Fault::Diverted(&fault.route));
        }
        let is_translated = self.seen.get(&node).is_some_and(|seen| *seen != path.vtep.ip());
        is_translated.then_some(Fault::BehindNat)
    }

    /// Builds one finding for all `hosts` whose paths have `fault`.
    fn finding(&self, fault: Fault<'_>, hosts: &[(NodeId, VxlanPath)]) -> Found {
        let nodes: Vec<_> = hosts.iter().map(|(node, _)| label(self.cluster, *node)).collect();
        let finding = nodes.iter().fold(self.describe(fault, hosts), Found::about_node);

        // A lost host explains only its own path. A lost agent explains none, because VXLAN works
        // without the agent.
        match (finding.id, nodes.as_slice()) {
            (FindingId::VxlanUnreachable, [node]) => finding.caused_by(FindingId::NodeSilent, node),
            _ => finding,
        }
    }

    fn describe(&self, fault: Fault<'_>, hosts: &[(NodeId, VxlanPath)]) -> Found {
        let nodes: BTreeSet<_> = hosts.iter().map(|(node, _)| *node).collect_tree();
        let names = list(nodes.iter().map(|node| self.cluster.node_name(*node)));
        let addresses = list(hosts.iter().map(|(_, path)| path.vtep.to_string()));
        let port = hosts.first().map_or(0, |(_, path)| path.port);
        let local = self.cluster.node(self.me).map(|node| node.vtep.to_string());
        let local = local.unwrap_or_else(|| "this host".into());
        let cannot_reach = format!("{} cannot reach {names}", self.networks(&nodes));
        let subject = format!("node {names}");

        match fault {
            Fault::Diverted(route) => {
                let is_ipv6 = hosts.iter().any(|(_, path)| path.vtep.ip().is_ipv6());
                let Cause { evidence, remedy } =
                    Cause::detour("VXLAN packets", route, &format!("from {local}"), is_ipv6)
                        .expect("a diverted route has a detour");
                let problem = format!("{cannot_reach}: {evidence}");
                found(FindingId::VxlanUnreachable, subject, problem, remedy)
            }
            Fault::TcpLost { interface } => {
                let Cause { evidence, remedy } = Cause::lost_tcp(&names, interface);
                let problem = format!("{cannot_reach}: {evidence}");
                found(FindingId::VxlanOffload, subject, problem, remedy)
            }
            Fault::BehindNat => {
                let seen = list(hosts.iter().filter_map(|(node, _)| self.seen.get(node)));
                let problem = format!(
                    "{cannot_reach}: there is a NAT between {local} and {addresses} (packets \
                     arrive from {seen})"
                );
                let remedy = "VXLAN does not work through a NAT, but encrypted networks do; run \
                              `weft network update NAME --encrypted`";
                found(FindingId::VxlanNat, subject, problem, remedy)
            }
            Fault::NotReceived => {
                let problem = format!(
                    "{cannot_reach}: no VXLAN packets from {addresses} arrive at this host"
                );
                // Name both directions in the remedy. An idle peer rarely sends probes of its own,
                // so receiving nothing from it does not show which direction fails.
                let required = format!("from {addresses} on this host and from {local} on {names}");
                let remedy = self.unexplained(&nodes, port, &required);
                found(FindingId::VxlanUnreachable, subject, problem, remedy)
            }
            Fault::NotDelivered => {
                let problem = format!(
                    "{cannot_reach}: VXLAN packets from this host do not arrive at {addresses}, \
                     although the reverse direction works"
                );
                let remedy = self.unexplained(&nodes, port, &format!("from {local} on {names}"));
                found(FindingId::VxlanUnreachable, subject, problem, remedy)
            }
            Fault::Narrow { link_mtu, path_mtu } => {
                let problem = describe_narrow_path(&names, link_mtu, path_mtu);
                let remedy = format!(
                    "raise the MTU of every link between the hosts to {link_mtu} bytes, or \
                     lower the MTU of the interfaces to the path MTU"
                );
                found(FindingId::VxlanNarrow, subject, problem, remedy)
            }
        }
    }

    /// Returns the remedy for a loss without a known cause. `required` states where `port` must be open.
    fn unexplained(&self, nodes: &BTreeSet<NodeId>, port: u16, required: &str) -> String {
        let first = nodes.first().map_or_default(|node| self.cluster.node_name(*node));
        format!(
            "{}run `{}` to look for a cause on both hosts; UDP port {port} must be open \
             {required}, and in any firewall between the hosts{}",
            self.own_nat_advice(nodes),
            command!("weft ping {}", first),
            self.hints(nodes)
        )
    }

    /// Returns the advice that comes first if this host is private and one of `nodes` is public. A
    /// NAT in front of this host is then likely, but only the peer can see it in the packets.
    fn own_nat_advice(&self, nodes: &BTreeSet<NodeId>) -> &'static str {
        let is_private = |node: &Node| !is_public(node.vtep.ip());
        let mut peers = nodes.iter().filter_map(|node| self.cluster.node(*node));
        if self.cluster.node(self.me).is_some_and(is_private) && !peers.all(is_private) {
            "if this host is behind NAT, which VXLAN cannot cross, run `weft network update NAME \
             --encrypted`; otherwise "
        } else {
            ""
        }
    }

    /// Returns extra troubleshooting advice for lost packets to `nodes`, to append to a remedy.
    fn hints(&self, nodes: &BTreeSet<NodeId>) -> String {
        let mut hints = String::new();
        let mut peers = nodes.iter().filter_map(|node| self.cluster.node(*node));
        if peers.any(|peer| peer.settings.is_none()) {
            hints += "; check that `vxlan_port` is the same on the hosts";
        }

        if !self.relayed.is_disjoint(nodes) {
            hints += "; the agents reach each other through a relay, which only an encrypted network \
                      can use, so you can instead run `weft network update NAME --encrypted`";
        }

        let routes = nodes.iter().filter_map(|node| Some(&self.faults.get(node)?.route));
        let mut used = routes.map(|route| route.interface.clone());
        if let Some(interface) = self.cluster.node(self.me).and_then(|node| node.pinned_interface)
            && used.any(|used| used != Some(interface.to_string()))
        {
            hints += &format!("; check that the routes to the hosts use {interface}");
        }
        hints
    }

    /// Returns a phrase, such as `network app`, that names the unencrypted networks that this node
    /// shares with any of `nodes`.
    fn networks(&self, nodes: &BTreeSet<NodeId>) -> String {
        let plain = self
            .cluster
            .networks()
            .filter(|network| !network.encrypted && !network.driver.is_local());
        let shared = plain.filter(|network| {
            let carriers = self.cluster.carriers(network.id);
            carriers.contains(&self.me) && !carriers.is_disjoint(nodes)
        });
        let names: Vec<_> = shared.map(|network| network.name.to_string()).collect();
        match names.len() {
            1 => format!("network {}", names[0]),
            _ => format!("networks {}", list(names)),
        }
    }
}

/// Describes a path to the hosts `names` that loses packets of the interface's full MTU.
fn describe_narrow_path(names: &str, link_mtu: u16, path_mtu: u16) -> String {
    let is_measured = path_mtu < link_mtu;
    if is_measured {
        format!(
            "the path MTU to {names} is {path_mtu} bytes, below the interface MTU of {link_mtu}; \
             networks use the lower value"
        )
    } else {
        format!(
            "packets of {link_mtu} bytes to {names} are being lost; the path MTU is being measured"
        )
    }
}

/// Formats the first few `items` as an English list, followed by the number of omitted items.
pub(in crate::observe) fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let mut items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    if items.len() > MAX_LISTED {
        return first_few(&items, MAX_LISTED);
    }

    let last = items.pop().unwrap_or_default();
    if items.is_empty() { last } else { format!("{} and {last}", items.join(", ")) }
}

/// The maximum number of hosts or networks that one finding lists by name.
const MAX_LISTED: usize = 5;

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use weft_control::fixture::{Builder, network, node_id};
    use weft_desired::PathFault;

    use super::*;

    /// The node that the agent reaches only through a relay.
    const RELAYED: u8 = 9;

    fn path(n: u8, state: VxlanPathState) -> (NodeId, VxlanPath) {
        let path = VxlanPath {
            vtep: IpAddr::from([192, 0, 2, n]).into(),
            port: 4789,
            state,
            since: Instant::now(),
            rtt: Some(Duration::from_micros(200)),
            loss_percent: 0,
            link_mtu: 1500,
            path_mtu: 1500,
            narrow: false,
        };
        (node_id(n), path)
    }

    fn findings(paths: &VxlanPaths, seen: &[(u8, [u8; 4])]) -> Vec<(String, String)> {
        findings_with(paths, &PathFaults::new(), seen)
    }

    fn findings_with(
        paths: &VxlanPaths,
        faults: &PathFaults,
        seen: &[(u8, [u8; 4])],
    ) -> Vec<(String, String)> {
        let app = network(1, "app");
        let cluster = (1..=9).fold(Builder::default(), Builder::node).network(1, &app);
        let cluster = (1..=9).fold(cluster, |cluster, n| {
            cluster.endpoint(n, &app, &format!("c{n}"), &format!("10.1.0.{n}"))
        });
        let cluster = cluster.build();
        let seen = seen.iter().map(|(n, ip)| (node_id(*n), IpAddr::from(*ip))).collect();
        let relayed = [node_id(RELAYED)].into();
        let readings = Paths { me: node_id(1), cluster: &cluster, paths, faults, seen, relayed };
        readings.findings().map(|found| (found.problem, found.remedy)).collect()
    }

    #[test]
    fn working_or_unprobed_path_has_no_finding() {
        let paths = [path(2, VxlanPathState::Works), path(3, VxlanPathState::Unknown)].into();
        assert_eq!(findings(&paths, &[]), []);
    }

    #[test]
    fn unreachable_host_finding_names_direction_and_port() {
        for (state, problem, remedy) in [
            (
                VxlanPathState::NotReceived,
                "network app cannot reach h2: no VXLAN packets from 192.0.2.2 arrive",
                "UDP port 4789 must be open from 192.0.2.2 on this host and from 192.0.2.1 on h2",
            ),
            (
                VxlanPathState::NotDelivered,
                "network app cannot reach h2: VXLAN packets from this host do not arrive at \
                 192.0.2.2",
                "UDP port 4789 must be open from 192.0.2.1 on h2",
            ),
        ] {
            let found = findings(&[path(2, state)].into(), &[(2, [192, 0, 2, 2])]);
            assert!(found[0].0.starts_with(problem) && found[0].1.contains(remedy), "{found:?}");
        }
    }

    #[test]
    fn encryption_is_advised_only_for_a_relayed_peer() {
        for node in [2, RELAYED] {
            let found = findings(&[path(node, VxlanPathState::NotReceived)].into(), &[]);
            assert_eq!(found[0].1.contains("--encrypted"), node == RELAYED, "{found:?}");
        }
    }

    #[test]
    fn detour_is_named_only_if_packets_are_lost() {
        let detour = weft_desired::Detour { table: Some(52), usual: "eth0".into(), priority: 5210 };
        let route = HostRoute { interface: Some("vpn0".into()), detour: Some(detour) };
        let faults = [(node_id(2), PathFault { tcp_lost_since: None, route })].into();
        let found =
            |state| findings_with(&[path(2, state)].into(), &faults, &[(2, [100, 64, 0, 9])]);
        assert_eq!(found(VxlanPathState::Works), []);
        let (problem, remedy) = found(VxlanPathState::NotReceived).remove(0);
        assert!(problem.ends_with("through vpn0 (table 52) instead of eth0"), "{problem}");
        assert!(
            remedy.contains("`ip rule add priority 5209 from 192.0.2.1 lookup main`"),
            "{remedy}"
        );
    }

    #[test]
    fn nat_finding_recommends_encryption() {
        let paths = [path(2, VxlanPathState::NotReceived)].into();
        let found = findings(&paths, &[(2, [198, 51, 100, 7])]);
        assert!(
            found[0]
                .0
                .contains("NAT between 192.0.2.1 and 192.0.2.2 (packets arrive from 198.51.100.7)"),
            "{found:?}"
        );
        assert!(found[0].1.contains("--encrypted"), "{found:?}");
    }

    #[test]
    fn private_host_names_nat_before_the_firewall_of_a_public_peer() {
        let remedy = |peer: &str| {
            let cluster = Builder::default()
                .node(1)
                .node(2)
                .change_node(1, |node| node.vtep = "192.168.1.10".parse().unwrap())
                .change_node(2, |node| node.vtep = peer.parse().unwrap())
                .build();
            let readings = Paths {
                me: node_id(1),
                cluster: &cluster,
                paths: &[path(2, VxlanPathState::NotReceived)].into(),
                faults: &PathFaults::new(),
                seen: BTreeMap::new(),
                relayed: BTreeSet::new(),
            };
            readings.findings().next().unwrap().remedy
        };

        assert!(remedy("203.0.113.2").starts_with("if this host is behind NAT"));
        assert!(!remedy("192.168.1.11").contains("NAT"));
    }

    #[test]
    fn hosts_with_same_fault_share_one_finding() {
        let paths = (2..=9).map(|n| path(n, VxlanPathState::NotReceived)).collect();
        let found = findings(&paths, &[]);
        assert_eq!(found.len(), 1);
        assert!(found[0].0.contains("reach h2, h3, h4, h5, h6 and 3 more:"), "{found:?}");
    }

    #[test]
    fn low_path_mtu_is_reported() {
        let (node, wide) = path(2, VxlanPathState::Works);
        let of = |path_mtu| [(node, VxlanPath { path_mtu, narrow: true, ..wide })].into();
        assert!(findings(&of(1500), &[])[0].0.contains("is being measured"));
        assert!(findings(&of(1400), &[])[0].0.contains("is 1400 bytes"));
    }
}
