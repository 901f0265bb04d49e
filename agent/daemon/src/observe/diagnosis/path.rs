//! Tests the tunnel between this host and a peer, and looks for the cause of lost packets.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr, TcpStream},
    time::Duration,
};

use weft_api::types::{Finding, FindingId};
use weft_control::Snapshot;
use weft_desired::{HostRoute, PROBE_NETWORK, PROBE_PORT, probe_address};
use weft_host::checks::{Steps, firewall};
use weft_model::NodeId;
use weft_vxlan::{NamespaceError, RouteQuery, VxlanPathState};

use super::{Diagnosis, milliseconds};
use crate::{
    host::echo::{SMALL, echo},
    observe::{causes::Cause, label, obstacles, status::path_status},
};

/// The timeout of a TCP probe, in which the kernel sends at least three SYN packets.
const TIMEOUT: Duration = Duration::from_millis(3200);

/// The kinds of packets that a VXLAN path loses.
#[derive(Clone, Copy, Debug)]
pub(super) enum Loss {
    Tcp,
    All,
}

impl Diagnosis {
    /// Reports whether VXLAN packets reach a peer, and looks for the cause if they do not. Adds no
    /// step if the data plane does not monitor the path to that peer.
    pub(super) async fn vxlan(&self, steps: &mut Steps, snapshot: &Snapshot, node: NodeId) {
        let plane = self.report.data_plane();
        let Some(path) = plane.paths().borrow().get(&node).copied() else { return };
        let name = snapshot.cluster.node_name(node);
        let fault = plane.observed().path_faults.get(&node).cloned();
        let status = path_status(&path, fault.as_ref());
        if path.state == VxlanPathState::Unknown {
            return steps
                .unknown("vxlan", format!("the VXLAN path to {name} has not been probed yet"));
        }

        let loss = match &fault {
            Some(fault) if fault.tcp_lost_since.is_some() => Some(Loss::Tcp),
            Some(_) => Some(Loss::All),
            // Probe now, because the background probes can take minutes to notice a fault on an
            // idle path.
            None => self.probe(node).await,
        };

        let to = SocketAddr::new(path.vtep.ip(), path.port);
        let time = round_trip(path.rtt);
        match loss {
            None => steps.passed(
                "vxlan",
                format!(
                    "VXLAN to {name} has worked in both directions since {}, with path MTU \
                     {}{time} and {}% loss",
                    status.since, status.path_mtu, status.loss_percent
                ),
            ),
            Some(Loss::Tcp) => {
                let route = self.udp_route(snapshot, to).await;
                let interface = route.and_then(|(_, route)| route.interface);
                steps.caused("vxlan", Cause::lost_tcp(&name, interface.as_deref()));
            }
            Some(Loss::All) => {
                let evidence = match fault {
                    Some(_) => format!(
                        "the VXLAN path to {name} has been down since {} (packets {})",
                        status.since, status.state
                    ),
                    None => format!("{name} does not reply to probes inside VXLAN"),
                };
                let cause = match self.nat_finding(snapshot, node) {
                    Some(finding) => Cause { evidence: finding.problem, remedy: finding.remedy },
                    None => self.explain_loss(snapshot, evidence, &name, to).await,
                };
                steps.caused("vxlan", cause);
            }
        }
    }

    /// Returns the finding that a NAT separates this host's plain networks from `node`.
    fn nat_finding(&self, snapshot: &Snapshot, node: NodeId) -> Option<Finding> {
        let name = label(&snapshot.cluster, node);
        let mut findings = self.report.findings(&self.report.encryption()).into_iter();
        findings.find(|finding| {
            finding.id == FindingId::VxlanNat && finding.about.nodes.contains(&name)
        })
    }

    /// Reports whether the encrypted tunnel reaches a peer, and looks for the cause if it does not.
    pub(super) async fn encrypted_tunnel(
        &self,
        steps: &mut Steps,
        snapshot: &Snapshot,
        node: NodeId,
    ) {
        let tunnel = self.report.encryption().peers.into_iter().find(|peer| peer.node_id == node);
        let Some(fault) = tunnel.and_then(|tunnel| tunnel.fault) else {
            return self.tunnel_quality(steps, node);
        };
        let Some(peer) = snapshot.cluster.node(node) else { return };

        let name = peer.name.as_str();
        let evidence = format!("the encrypted tunnel to {name} is down: {fault}");
        match &peer.sealing {
            Some(sealing) => {
                let to = SocketAddr::new(peer.vtep.ip(), sealing.port);
                let failure = self.explain_loss(snapshot, evidence, name, to).await;
                let cause = obstacles::explain(&snapshot.cluster, snapshot.me, node, failure);
                steps.caused("encryption", cause);
            }
            None => steps.failed("encryption", evidence, format!("run `weft status` on {name}")),
        }
    }

    /// Reports the quality of the encrypted tunnel to a peer, if it is up.
    fn tunnel_quality(&self, steps: &mut Steps, node: NodeId) {
        let tunnel = self.report.encryption.status();
        let Some(peer) = tunnel.peers.get(&node).filter(|peer| peer.fault.is_none()) else {
            return;
        };
        let Some(mtu) = peer.path_mtu else { return };
        let Some(loss) = self.report.encryption.loss().get(&node).copied() else { return };

        let evidence = format!(
            "the encrypted tunnel to {} is up ({}), with path MTU {mtu}{} and {}% loss",
            peer.name,
            peer.path.as_str(),
            round_trip(peer.rtt),
            loss.percent
        );
        steps.passed("encryption", evidence);
    }

    /// Probes the VXLAN path now. Returns `None` if it works, or if no probe can be sent.
    pub(super) async fn probe(&self, node: NodeId) -> Option<Loss> {
        let namespace = self.report.data_plane().namespace(PROBE_NETWORK).ok()?;
        let to = SocketAddr::new(probe_address(node).into(), PROBE_PORT);
        let connect = move || Ok::<_, NamespaceError>(TcpStream::connect_timeout(&to, TIMEOUT));
        let (connected, echo) =
            tokio::join!(namespace.run_async(connect), echo(&namespace, to.ip(), SMALL));

        let answers_pings = echo.ok()?.largest.is_some();
        let has_tcp_timed_out =
            connected.ok()?.is_err_and(|error| error.kind() == ErrorKind::TimedOut);
        if !has_tcp_timed_out {
            return None;
        }
        Some(if answers_pings { Loss::Tcp } else { Loss::All })
    }

    /// Explains why UDP packets to the peer `name` are lost, by extending `evidence` with a cause
    /// on this host. If none is found, adds the last place that the packets are known to reach.
    pub(super) async fn explain_loss(
        &self,
        snapshot: &Snapshot,
        evidence: String,
        name: &str,
        to: SocketAddr,
    ) -> Cause {
        if let Some(cause) = self.local_cause(snapshot, to).await {
            return Cause { evidence: format!("{evidence}; {}", cause.evidence), ..cause };
        }

        let route = self.udp_route(snapshot, to).await;
        let Some(interface) = route.and_then(|(_, route)| route.interface) else {
            return Cause {
                evidence: format!("{evidence}; this host has no route to {}", to.ip()),
                remedy: "check the route and the interface with `ip route` and `ip link`".into(),
            };
        };

        Cause {
            evidence: format!("{evidence}; this host routes the packets out through {interface}"),
            remedy: format!(
                "no cause was found on this host; run `weft check` on {name}, and `tcpdump -ni any \
                 udp port {}` on both hosts to see which packets arrive",
                to.port()
            ),
        }
    }

    /// Returns the routing or firewall rule on this host that affects UDP packets to a peer's port.
    pub(super) async fn local_cause(&self, snapshot: &Snapshot, to: SocketAddr) -> Option<Cause> {
        let packets = format!("UDP packets for {to}");
        let detour = self.udp_route(snapshot, to).await.and_then(|(from, route)| {
            Cause::detour(&packets, &route, &format!("from {from}"), from.is_ipv6())
        });
        match detour {
            Some(cause) => Some(cause),
            None => firewall::blocking(self.config.as_ref().clone(), to.port()).await,
        }
    }

    /// Returns this host's underlay address, and the route from it to `to`.
    async fn udp_route(&self, snapshot: &Snapshot, to: SocketAddr) -> Option<(IpAddr, HostRoute)> {
        let from = snapshot.cluster.node(snapshot.me)?.vtep.ip();
        let query = RouteQuery::Udp { from, to: to.ip(), port: to.port() };
        Some((from, self.route(query).await?))
    }
}

/// Returns a clause with the round-trip time, which is empty if that is unknown.
fn round_trip(rtt: Option<Duration>) -> String {
    rtt.map_or_default(|rtt| format!(", a round trip of {}", milliseconds(rtt)))
}
