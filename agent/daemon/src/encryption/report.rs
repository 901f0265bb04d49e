//! Status and findings of encrypted networks, as pure functions of the tunnel's status.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::types::{EncryptionStatus, FindingId, OffloadReport, SealedNetwork, SealedPeer};
use weft_control::{
    Snapshot,
    cluster::{Cluster, is_mistakable},
    projection::carried,
};
use weft_model::{CollectTree as _, Label, Network, NodeId, Sealing};
use weft_tunnel::{Counters, OffloadStatus, PathStatus, PeerStatus, TunnelStatus};
use weft_vxlan::{Carriage, Missing, Status};

use crate::findings::{Found, Subject, found};

/// The inputs from which the encryption status is computed.
pub(crate) struct Readings<'a> {
    pub(crate) snapshot: &'a Snapshot,
    /// This node's advertised encryption settings, or the reason why it has no tunnel.
    pub(crate) offer: Result<Sealing, &'a Missing>,
    pub(crate) tunnel: &'a TunnelStatus,
    pub(crate) counters: &'a Counters,
    pub(crate) plane: &'a Status,
}

impl Readings<'_> {
    pub(crate) fn status(&self) -> EncryptionStatus {
        let mut peers: Vec<_> =
            self.tunnel.peers.iter().map(|(id, peer)| self.peer(*id, peer)).collect();
        peers.sort_by(|a, b| a.node.cmp(&b.node));
        EncryptionStatus {
            available: self.offer.is_ok(),
            reason: self.offer.as_ref().err().map(|missing| why(missing)),
            offer: self.offer.as_ref().ok().cloned(),
            sockets: self.tunnel.sockets.clone(),
            warnings: self.tunnel.warnings.clone(),
            offloads: self.tunnel.offloads.iter().map(offload).collect(),
            peers,
            networks: self.networks().map(|network| self.network(network)).collect(),
        }
    }

    /// Returns the encrypted networks that have endpoints or published ports on this host.
    fn networks(&self) -> impl Iterator<Item = &Network> {
        let Snapshot { cluster, state, .. } = self.snapshot;
        let here = carried(cluster, state);
        let encrypted = cluster.networks().filter(|network| network.encrypted);
        encrypted.filter(move |network| here.contains(&network.id)).map(AsRef::as_ref)
    }

    fn peer(&self, id: NodeId, peer: &PeerStatus) -> SealedPeer {
        let (address, via) = match peer.path {
            PathStatus::Direct(address) | PathStatus::Observed(address) => (Some(address), None),
            PathStatus::Relay { via } => (None, Some(self.snapshot.cluster.node_name(via))),
            PathStatus::Down => (None, None),
        };
        SealedPeer {
            node: peer.name.clone(),
            node_id: id,
            path: peer.path.as_str().into(),
            address,
            via,
            confirmed: peer.confirmed,
            suite: peer.suite,
            rtt_ms: peer.rtt.map(|rtt| rtt.as_secs_f64() * 1e3),
            path_mtu: peer.path_mtu,
            epoch: peer.epoch,
            rekeys: peer.rekeys,
            fault: fault(peer),
        }
    }

    fn network(&self, network: &Network) -> SealedNetwork {
        let closure = self.closure(network);
        let starting = closure.is_none() && !self.plane.networks.contains_key(&network.id);
        let fault = closure.or_else(|| self.plane_fault(network));
        let unreachable = match fault {
            Some(_) => BTreeMap::new(),
            None => self.unreachable(network),
        };
        let traffic = self.counters.networks.get(&network.id).cloned().unwrap_or_default();
        SealedNetwork {
            network: network.name.clone(),
            network_id: network.id,
            carried: fault.is_none(),
            starting,
            fault,
            unreachable,
            sealed_packets: traffic.sealed_packets,
            opened_packets: traffic.opened_packets,
            drops: traffic.drops.iter().map(|(why, n)| (why.as_str().into(), *n)).collect_tree(),
        }
    }

    /// Returns the reason why this host must not carry `network`, if any.
    fn closure(&self, network: &Network) -> Option<String> {
        if let Err(missing) = &self.offer {
            return Some(format!("encryption is unavailable on this host: {}", why(missing)));
        }

        // A conflict closes the network if its traffic could be mistaken for the other network's.
        let other = self.snapshot.cluster.conflict(network.id)?;
        is_mistakable(other, network).then(|| {
            format!(
                "the network is disabled because network {} ({}) has the same name or VNI; \
                 remove one of them with `weft network rm ID`",
                other.name,
                other.id.short()
            )
        })
    }

    /// Returns the reason why the data plane does not carry `network`, if any.
    fn plane_fault(&self, network: &Network) -> Option<String> {
        let Some(plane) = self.plane.networks.get(&network.id) else {
            return Some("the network is still being set up".into());
        };
        // Once the tunnel serves the network's TAP device, the tunnel knows of any fault. Until
        // then, report why the data plane has not set the device up.
        match plane.carriage {
            Some(Carriage::Sealed { served: true }) => {
                self.tunnel.networks.get(&network.id)?.fault.clone()
            }
            Some(
                Carriage::Sealed { served: false }
                | Carriage::Vxlan
                | Carriage::Local
                | Carriage::Macvlan,
            )
            | None => {
                let error = plane.tables.values().find_map(|table| table.error.clone());
                Some(
                    error.unwrap_or_else(|| {
                        "the network's TAP device has not been created yet".into()
                    }),
                )
            }
        }
    }

    /// Returns the unreachable nodes that have endpoints on `network`, each with the reason.
    fn unreachable(&self, network: &Network) -> BTreeMap<Label, String> {
        let Snapshot { me, cluster, .. } = self.snapshot;
        let nodes: BTreeSet<_> =
            cluster.endpoints(network.id).map(|placed| placed.node).collect_tree();
        let others = nodes.into_iter().filter(|node| node != me);
        others.filter_map(|node| self.unreachable_peer(cluster, node)).collect_tree()
    }

    /// Returns the name of `node` and the reason why the tunnel cannot reach it, or `None` if it
    /// can.
    fn unreachable_peer(&self, cluster: &Cluster, node: NodeId) -> Option<(Label, String)> {
        let name: Label =
            cluster.node_name(node).parse().expect("node names and short IDs are valid labels");
        match self.tunnel.peers.get(&node) {
            Some(peer) => Some((name, fault(peer)?)),
            None => {
                let fault = format!("{name} has not been added to the tunnel yet");
                Some((name, fault))
            }
        }
    }
}

/// Returns the findings about encrypted networks on this host.
pub(crate) fn findings(status: &EncryptionStatus) -> impl Iterator<Item = Found> {
    let ports: Vec<_> = status.sockets.iter().map(|socket| socket.port().to_string()).collect();
    let unreachable_remedy = format!(
        "check that the agent is running on that node, and that the firewalls of both hosts \
         allow UDP port {}",
        ports.join(", ")
    );

    let mut findings = Vec::new();
    for network in &status.networks {
        let name = &network.network;
        if let Some(fault) = &network.fault
            && !network.starting
        {
            findings.push(found(
                FindingId::EncryptedNetworkClosed,
                Subject::network(name),
                format!("encrypted network {name} has failed closed on this host: {fault}"),
                "fix the cause above; `weft status --details` shows the tunnel's state. No \
                 traffic leaves this host unencrypted in the meantime",
            ));
        }
        for (node, fault) in &network.unreachable {
            let finding = found(
                FindingId::EncryptedNodeUnreachable,
                format!("network {name} to node {node}"),
                format!("encrypted network {name} cannot reach node {node}: {fault}"),
                &unreachable_remedy,
            );
            findings.push(finding.about_network(name).about_node(node).caused_by_loss_of(node));
        }
    }

    for warning in &status.warnings {
        findings.push(found(
            FindingId::EncryptionSlow,
            "this host",
            warning,
            "encrypted networks still work, but with lower throughput; `weft status --details` \
             shows the tunnel's state",
        ));
    }
    findings.into_iter()
}

fn why(missing: &Missing) -> String {
    format!("{}; {}", missing.reason, missing.remedy)
}

/// Returns the reason why the tunnel to `peer` does not work, if any.
fn fault(peer: &PeerStatus) -> Option<String> {
    if peer.fault.is_some() {
        peer.fault.clone()
    } else if !peer.confirmed {
        Some(format!("{} has not confirmed the session key yet", peer.name))
    } else if peer.path == PathStatus::Down {
        Some(format!("no direct or relayed path to {} works", peer.name))
    } else {
        None
    }
}

fn offload(status: &OffloadStatus) -> OffloadReport {
    OffloadReport {
        offload: status.offload.as_str().into(),
        on: status.state.is_on(),
        state: status.state.to_string(),
        used: status.used,
        refused: status.refused,
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use weft_control::fixture::{Builder, network, network_id, node_id, state_with};
    use weft_tunnel::CarriedStatus;

    use super::*;

    struct Case {
        snapshot: Snapshot,
        missing: Option<Missing>,
        tunnel: TunnelStatus,
        counters: Counters,
        plane: Status,
    }

    impl Case {
        fn status(&self) -> EncryptionStatus {
            let offer = Sealing { port: 6791, lanes: 1, suites: Vec::new(), relay: true };
            let offer = match &self.missing {
                None => Ok(offer),
                Some(missing) => Err(missing),
            };
            let Self { snapshot, tunnel, counters, plane, .. } = self;
            Readings { snapshot, offer, tunnel, counters, plane }.status()
        }

        fn findings(&self) -> Vec<String> {
            findings(&self.status()).map(|found| found.problem).collect()
        }
    }

    /// Returns a healthy setup in which nodes 1 and 2 each have an endpoint on one encrypted
    /// network.
    fn healthy() -> Case {
        let secret = Network { encrypted: true, ..network(1, "secret") };
        let cluster = Builder::default()
            .node(1)
            .node(2)
            .network(1, &secret)
            .endpoint(1, &secret, "web", "10.1.0.8")
            .endpoint(2, &secret, "db", "10.1.0.9")
            .build();
        let state = state_with(&secret, "web", "10.1.0.8");
        let mut plane = Status::default();
        let carriage = Some(Carriage::Sealed { served: true });
        let there = weft_vxlan::NetworkStatus { carriage, ..Default::default() };
        plane.networks.insert(secret.id, there);
        let mut tunnel = TunnelStatus::default();
        let carried = CarriedStatus { tap: "tap0".into(), queues: 1, fault: None };
        tunnel.networks.insert(secret.id, carried);
        tunnel.peers.insert(node_id(2), reachable_peer());
        Case {
            snapshot: Snapshot {
                me: node_id(1),
                cluster: Arc::new(cluster),
                state: Arc::new(state),
                warming_up: false,
                disk_failure: None,
                unpublished: [].into(),
                disconnected: BTreeMap::new(),
            },
            missing: None,
            tunnel,
            counters: Counters::default(),
            plane,
        }
    }

    fn reachable_peer() -> PeerStatus {
        PeerStatus {
            name: "h2".parse().unwrap(),
            address: [192, 0, 2, 2].into(),
            path: PathStatus::Direct("192.0.2.2:6791".parse().unwrap()),
            confirmed: true,
            suite: None,
            rtt: Some(Duration::from_micros(300)),
            path_mtu: Some(1500),
            epoch: 0,
            rekeys: 0,
            fault: None,
        }
    }

    #[test]
    fn healthy_network_has_no_findings() {
        let case = healthy();
        let status = case.status();
        assert!(status.available && status.networks[0].carried, "{status:?}");
        assert_eq!(status.peers[0].address, Some("192.0.2.2:6791".parse().unwrap()));
        assert_eq!(case.findings(), Vec::<String>::new());
    }

    #[test]
    fn network_before_its_first_pass_has_no_finding() {
        let mut case = healthy();
        case.plane.networks.clear();

        assert!(!case.status().networks[0].carried);
        assert_eq!(case.findings(), Vec::<String>::new());
    }

    #[test]
    fn closed_network_reports_its_cause() {
        let missing = Missing { feature: "encryption", remedy: "set it", reason: "off".into() };
        let off = Case { missing: Some(missing), ..healthy() };

        let mut without_tap = healthy();
        let plane = without_tap.plane.networks.get_mut(&network_id(1)).unwrap();
        plane.carriage = Some(Carriage::Sealed { served: false });

        let mut refused = healthy();
        let carried = refused.tunnel.networks.get_mut(&network_id(1)).unwrap();
        carried.fault = Some("another network has the same tag".into());

        for (case, words) in [
            (off, "encryption is unavailable on this host: off; set it"),
            (without_tap, "the network's TAP device has not been created yet"),
            (refused, "another network has the same tag"),
        ] {
            let network = &case.status().networks[0];
            assert!(!network.carried && network.fault.as_deref() == Some(words), "{network:?}");
            let expected =
                format!("encrypted network secret has failed closed on this host: {words}");
            assert_eq!(case.findings(), [expected]);
        }
    }

    #[test]
    fn unreachable_peer_is_reported_with_cause() {
        let peer = |change: fn(&mut PeerStatus)| {
            let mut case = healthy();
            change(case.tunnel.peers.get_mut(&node_id(2)).unwrap());
            case
        };
        let mut unknown_peer = healthy();
        unknown_peer.tunnel.peers.clear();
        for (case, words) in [
            (peer(|p| p.fault = Some("no session".into())), "no session"),
            (peer(|p| p.path = PathStatus::Down), "no direct or relayed path to h2 works"),
            (peer(|p| p.confirmed = false), "h2 has not confirmed the session key yet"),
            (unknown_peer, "h2 has not been added to the tunnel yet"),
        ] {
            assert!(case.status().networks[0].carried);
            let expected = format!("encrypted network secret cannot reach node h2: {words}");
            assert_eq!(case.findings(), [expected]);
        }
    }

    #[test]
    fn relayed_peer_names_its_relay() {
        let mut case = healthy();
        case.tunnel.peers.get_mut(&node_id(2)).unwrap().path =
            PathStatus::Relay { via: node_id(1) };
        let peer = &case.status().peers[0];
        assert_eq!((peer.path.as_str(), peer.via.as_deref()), ("relay", Some("h1")));
    }
}
