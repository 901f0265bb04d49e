//! `weft ping`: tests the path to a host or container, one layer at a time (agent, underlay,
//! network, container).

use std::net::SocketAddr;

use serde::Deserialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use weft_api::{client::encode, types::Step};
use weft_control::{
    Snapshot,
    cluster::{Placed, lookup},
    projection::refusing,
    refusal::{Refusal, RefusalKind},
    state::{EndpointState, LocalEndpoint},
};
use weft_host::checks::Steps;
use weft_model::{Chain, Liveness, Network, Node, NodeId};

use super::{Diagnosis, Port, last_seen::unexplained, milliseconds, sandbox_of};
use crate::{
    host::echo::{Echo, echo},
    observe::{causes::Cause, obstacles},
};

/// The maximum number of shared networks, or of containers with the same name, to test.
const MAX_TARGETS: usize = 4;

/// The narrowest path that the encrypted tunnel adapts to, in bytes.
const MIN_ENCRYPTED_PATH_MTU: u16 = 1280;

/// The largest clock difference between hosts that passes the check. Certificates tolerate up to an
/// hour, because they are backdated by that much.
const MAX_CLOCK_SKEW: time::Duration = time::Duration::minutes(5);

/// The part of a peer's status that is checked. The rest is not parsed, because a newer peer may
/// send values that this release does not know.
#[derive(Deserialize)]
struct Status {
    clock: String,
}

impl Diagnosis {
    /// Tests the path to a host or container. If `from` is given, the test starts in that
    /// container.
    ///
    /// # Errors
    ///
    /// Fails if no host or container has the given name.
    pub async fn ping(&self, target: &str, from: Option<&str>) -> Result<Vec<Step>, Refusal> {
        let snapshot = self.report.snapshot();
        let mut steps = self.steps(&snapshot);

        // A test that starts in a remote container runs on that container's host.
        if let Some(name) = from {
            let starts = self.report.find_endpoints(&snapshot, name);
            let (_, start) = starts.first().ok_or_else(|| not_found(name))?;
            if !starts.iter().any(|(_, placed)| placed.node == snapshot.me) {
                let path = format!("/v1/ping?target={}&from={}", encode(target), encode(name));
                return self.read(&snapshot, start.node, &path).await;
            }
        }

        if let Some(member) = lookup::optional_node(&snapshot.cluster, target)? {
            if member.id == snapshot.me {
                let why = format!("{target} is this host; run `weft check` to test it");
                return Err(Refusal::new(RefusalKind::Invalid, why));
            }
            self.ping_node(&mut steps, &snapshot, member.id).await;
            if shared_networks(&snapshot, member.id).any(|network| network.encrypted) {
                self.encrypted_tunnel(&mut steps, &snapshot, member.id).await;
            }
            if !steps.has_failed() {
                self.ping_networks(&mut steps, &snapshot, member.id).await;
            }
            return Ok(steps.into_inner());
        }

        let containers = self.report.find_endpoints(&snapshot, target);
        if containers.is_empty() {
            return Err(not_found(target));
        }
        for (network, placed) in containers.into_iter().take(MAX_TARGETS) {
            self.ping_container(&mut steps, &snapshot, network, placed, from).await;
        }
        Ok(steps.into_inner())
    }

    /// Tests a peer's agent, and the underlay path to the peer in both directions.
    pub(super) async fn ping_node(&self, steps: &mut Steps, snapshot: &Snapshot, node: NodeId) {
        let name = snapshot.cluster.node_name(node);
        let address = snapshot.cluster.node(node).map(|node| node.address);
        let status = self.read::<Status>(snapshot, node, "/v1/status").await;
        match &status {
            Ok(status) => {
                let nodes = self.report.nodes();
                let time = nodes.iter().find(|peer| peer.id == node).and_then(|node| node.rtt_ms);
                let time = time.map_or_default(|ms| format!(" in {ms:.2} ms"));
                let address = address.map_or_default(|address| format!(" ({address})"));
                steps.passed("agent", format!("the agent on {name}{address} responds{time}"));
                clock(steps, &name, &status.clock, OffsetDateTime::now_utc());
            }
            Err(refusal) => {
                self.explain_unreachable_agent(steps, snapshot, node, refusal.message.clone()).await
            }
        }

        self.ping_underlay(steps, snapshot, node).await;
        if status.is_ok() {
            let path = format!("/v1/underlay?node={}", snapshot.me);
            match self.read::<Vec<Step>>(snapshot, node, &path).await {
                Ok(reverse_steps) => steps.extend(reverse_steps),
                Err(refusal) => steps.unknown("underlay", refusal.message),
            }
        }

        self.vxlan(steps, snapshot, node).await;
    }

    /// Records the failed step for an agent that did not respond. `message` is the request's error.
    async fn explain_unreachable_agent(
        &self,
        steps: &mut Steps,
        snapshot: &Snapshot,
        node: NodeId,
        message: String,
    ) {
        let cluster = &snapshot.cluster;
        let name = cluster.node_name(node);
        if cluster.member(node).is_some_and(|member| member.liveness == Liveness::Left) {
            return steps.failed(
                "agent",
                format!("the agent on {name} was stopped: {message}"),
                "run `systemctl start weft` on that host",
            );
        }
        let Some(to) = cluster.node(node).map(|peer| peer.address) else {
            return steps.failed("agent", message, "run `weft status` on that host");
        };

        let is_unexplained =
            cluster.is_alive(node) && self.local_cause(snapshot, to).await.is_none();
        let failure = if is_unexplained {
            // This host cannot tell a stopped agent from a blocked port, so the remedy covers both
            // cases.
            let remedy = format!(
                "if the agent on {name} is stopped, run `systemctl start weft` there; \
                 otherwise allow UDP port {} in its firewall and its provider's",
                to.port()
            );
            Cause { evidence: message, remedy }
        } else {
            self.explain_loss(snapshot, message, &name, to).await
        };
        steps.caused("agent", obstacles::explain(cluster, snapshot.me, node, failure));
    }

    /// Pings a peer's underlay address with packets up to the smaller of the two hosts' MTUs. An
    /// unknown node gives an inconclusive step.
    pub(super) async fn underlay(&self, node: NodeId) -> Vec<Step> {
        let snapshot = self.report.snapshot();
        let mut steps = self.steps(&snapshot);
        self.ping_underlay(&mut steps, &snapshot, node).await;
        steps.into_inner()
    }

    /// Runs the checks that the peer `node` requests for its own ping or trace. With a `port`,
    /// reports this host's rules that affect the peer's connections to that published port.
    /// Otherwise tests the underlay path to the peer, and reports any local cause of a VXLAN
    /// failure.
    pub(crate) async fn towards(&self, node: NodeId, port: Option<Port>) -> Vec<Step> {
        let snapshot = self.report.snapshot();
        let mut steps = self.steps(&snapshot);
        if port.is_none() {
            self.ping_underlay(&mut steps, &snapshot, node).await;
        }
        let Some(peer) = snapshot.cluster.node(node).map(|peer| peer.vtep.ip()) else {
            return steps.into_inner();
        };

        if let Some(port) = port {
            self.explain_port(&mut steps, port, peer).await;
            return steps.into_inner();
        }

        let vtep = SocketAddr::new(peer, self.config.vxlan_port);
        if let Some(cause) = self.local_cause(&snapshot, vtep).await {
            // Report the cause only if the path really is down. If the background probes show no
            // fault, send a fresh probe, because they are slow to notice a fault on an idle path.
            let is_down = !self.report.data_plane().carries_connections(node)
                || self.probe(node).await.is_some();
            if is_down {
                steps.caused("vxlan", cause);
            }
        }
        steps.into_inner()
    }

    pub(super) async fn ping_underlay(&self, steps: &mut Steps, snapshot: &Snapshot, node: NodeId) {
        let networks: Vec<_> = shared_networks(snapshot, node).collect();
        self.ping_underlay_for(steps, snapshot, node, &networks).await;
    }

    /// Tests the underlay path that `networks` take to a peer.
    pub(super) async fn ping_underlay_for(
        &self,
        steps: &mut Steps,
        snapshot: &Snapshot,
        node: NodeId,
        networks: &[&Network],
    ) {
        let Snapshot { cluster, me, .. } = snapshot;
        let Some((local, peer)) = cluster.node(*me).zip(cluster.node(node)) else {
            return steps.unknown(
                "underlay",
                format!("no record has been received from node {}", node.short()),
            );
        };

        let to = peer.vtep.ip();
        let name = &peer.name;
        let link_mtu = local.underlay_mtu.min(peer.underlay_mtu);
        match echo(&self.host, to, link_mtu).await {
            Ok(echo) => underlay_step(steps, peer, networks, link_mtu, &echo),
            Err(error) => steps.failed(
                "underlay",
                format!("this host cannot send to {to} ({name}): {}", Chain(&error)),
                "check the route and the interface with `ip route` and `ip link`",
            ),
        }
    }

    /// Tests each network that this host shares with a peer, by pinging from a local container to a
    /// container on the peer.
    async fn ping_networks(&self, steps: &mut Steps, snapshot: &Snapshot, node: NodeId) {
        let shared = snapshot.cluster.networks().filter_map(|network| {
            let mut remote = snapshot.cluster.endpoints(network.id);
            let remote = remote.find(|placed| placed.node == node)?;
            Some((network, self.start(snapshot, network, None)?, remote))
        });
        let shared: Vec<_> = shared.take(MAX_TARGETS).collect();

        if shared.is_empty() {
            let name = snapshot.cluster.node_name(node);
            steps.unknown(
                "network",
                format!("no network has containers on both this host and {name}"),
            );
        }
        for (network, start, remote) in shared {
            self.ping_across(steps, snapshot, network, start, remote).await;
        }
    }

    /// Tests the container's host, then the container itself, then the path from a local container
    /// to it.
    async fn ping_container(
        &self,
        steps: &mut Steps,
        snapshot: &Snapshot,
        network: &Network,
        placed: Placed<'_>,
        from: Option<&str>,
    ) {
        let id = placed.endpoint.id;
        if placed.node != snapshot.me {
            self.ping_node(steps, snapshot, placed.node).await;
            if network.encrypted {
                self.encrypted_tunnel(steps, snapshot, placed.node).await;
            }
        }

        match self.check_endpoint(snapshot, placed.node, id, None).await {
            Ok(results) => steps.extend(results),
            Err(refusal) => steps.unknown("container", refusal.message),
        }

        match self.start(snapshot, network, from).filter(|start| start.endpoint.id != id) {
            Some(start) => self.ping_across(steps, snapshot, network, start, placed).await,
            None => steps.unknown(
                "network",
                format!(
                    "no other container on this host is on network {}; use --from to ping \
                     from a container on any host",
                    network.name
                ),
            ),
        }
    }

    /// Returns a local endpoint on `network` to send test packets from. If `name` is given, the
    /// endpoint must match it.
    pub(super) fn start<'a>(
        &self,
        snapshot: &'a Snapshot,
        network: &Network,
        name: Option<&str>,
    ) -> Option<&'a LocalEndpoint> {
        let named = name.map(|name| self.report.find_endpoints(snapshot, name));
        let is_named = |id| named.iter().flatten().any(|(_, placed)| placed.endpoint.id == id);
        let mut here = snapshot.state.endpoints.of(network.id);
        here.find(|local| {
            local.state == EndpointState::Attached
                && (name.is_none() || is_named(local.endpoint.id))
        })
    }

    /// Pings one container from another with packets up to the network's MTU.
    pub(super) async fn ping_across(
        &self,
        steps: &mut Steps,
        snapshot: &Snapshot,
        network: &Network,
        start: &LocalEndpoint,
        target: Placed<'_>,
    ) {
        let mtu = self.report.mtu(network, &snapshot.cluster);
        let from = &start.endpoint.name;
        let to = &target.endpoint.name;
        let host = snapshot.cluster.node_name(target.node);

        let ends = (&start.endpoint, target.endpoint);
        if let Some(policy) = refusing(&snapshot.cluster, network, ends, None) {
            let evidence = format!("policy {policy} blocks pings from {from} to {to}");
            return steps.unknown("network", evidence);
        }
        let sandbox = match sandbox_of(snapshot, start.endpoint.id) {
            Ok(sandbox) => sandbox,
            Err(refusal) => return steps.unknown("network", refusal.message),
        };

        for ip in target.endpoint.ips() {
            let route = format!("{from} to {to} ({ip} on {host}, network {})", network.name);
            match echo(&sandbox, ip, mtu).await {
                Ok(echo) if echo.largest == Some(mtu) => {
                    let time = echo.round_trip.map_or_default(milliseconds);
                    steps.passed("network", format!("{route}: {mtu}-byte ping in {time}"));
                }
                Ok(Echo { largest: Some(largest), .. }) => {
                    let evidence = format!(
                        "{route}: pings of {largest} bytes succeed, but pings of {mtu} bytes are \
                         lost"
                    );
                    let remedy = "run `ip link` inside both containers to compare their MTUs, and \
                                  `weft status` to see the path MTU between the hosts";
                    steps.lost("network", evidence, remedy.into());
                }
                // An earlier step has found the cause of the loss, so do not look for it again.
                Ok(_) if steps.explains_loss() => {
                    steps.lost("network", format!("{route}: no reply"), String::new())
                }
                Ok(_) => {
                    let seen = self.last_seen(&sandbox, network, ip, None).await;
                    steps.lost("network", format!("{route}: no reply{seen}"), unexplained(ip));
                }
                Err(error) => steps.lost(
                    "network",
                    format!("{route}: {}", Chain(&error)),
                    format!("run `ip route` inside {from} to check its routes"),
                ),
            }
        }
    }
}

/// Records the result of pinging `peer` with packets of up to `link_mtu` bytes. A path with a
/// smaller MTU still passes if all `networks` are encrypted, because the tunnel then splits
/// large packets to fit.
fn underlay_step(
    steps: &mut Steps,
    peer: &Node,
    networks: &[&Network],
    link_mtu: u16,
    echo: &Echo,
) {
    let host = format!("{} ({})", peer.vtep.ip(), peer.name);
    let Some(largest) = echo.largest else {
        return steps.unknown("underlay", format!("{host} does not reply to pings"));
    };
    if largest == link_mtu {
        let time = echo.round_trip.map_or_default(milliseconds);
        let evidence = format!("{host} replies to a {link_mtu}-byte ping in {time}");
        return steps.passed("underlay", evidence);
    }

    let narrow = format!("{host} replies to pings of up to {largest} bytes");
    let is_encrypted = !networks.is_empty() && networks.iter().all(|network| network.encrypted);
    if is_encrypted && largest >= MIN_ENCRYPTED_PATH_MTU {
        let evidence = format!("{narrow}; the encrypted tunnel splits larger packets");
        return steps.passed("underlay", evidence);
    }

    let mut evidence = format!("{narrow}, but both interfaces allow {link_mtu}");
    if let Some((router, mtu)) = echo.narrow {
        evidence += &format!("; router {router} reports MTU {mtu}");
    }
    let remedy = format!(
        "raise the MTU of the links between the hosts, or set the MTU of both interfaces to \
         {largest}; weft then adjusts its networks"
    );
    steps.failed("underlay", evidence, remedy);
}

/// Returns the overlay networks that both this host and `node` carry.
fn shared_networks(snapshot: &Snapshot, node: NodeId) -> impl Iterator<Item = &Network> {
    snapshot.cluster.networks().map(|network| &**network).filter(move |network| {
        let carriers = snapshot.cluster.carriers(network.id);
        !network.driver.is_local() && carriers.contains(&snapshot.me) && carriers.contains(&node)
    })
}

fn clock(steps: &mut Steps, name: &str, theirs: &str, now: OffsetDateTime) {
    let Ok(theirs) = OffsetDateTime::parse(theirs, &Rfc3339) else { return };
    let difference = theirs - now;
    if difference.abs() > MAX_CLOCK_SKEW {
        steps.failed(
            "clock",
            format!(
                "the clock on {name} differs from this host's by {} s",
                difference.whole_seconds()
            ),
            "correct the wrong clock (check with `timedatectl`); hosts can reject each \
             other's certificates if their clocks differ by an hour",
        );
    }
}

pub(super) fn not_found(name: &str) -> Refusal {
    Refusal::missing(format!(
        "no host or container named {name}; run `weft node ls` or `weft ps` to list them"
    ))
}

#[cfg(test)]
mod tests {
    use time::macros::datetime;
    use weft_api::types::Outcome;
    use weft_control::fixture::{Builder, network, node_id};

    use super::*;

    #[test]
    fn narrow_path_needs_encryption_and_the_minimum_mtu() {
        let encrypted = Network { encrypted: true, ..network(1, "app") };
        let plain = network(2, "db");

        assert_eq!(narrow_path(1280, &[&encrypted]), Outcome::Passed);
        assert_eq!(narrow_path(1200, &[&encrypted]), Outcome::Failed);
        assert_eq!(narrow_path(1280, &[&encrypted, &plain]), Outcome::Failed);
        assert_eq!(narrow_path(1280, &[]), Outcome::Failed);
    }

    #[test]
    fn large_clock_skew_is_reported() {
        let now = datetime!(2026-12-18 12:00 UTC);
        let outcomes = |theirs: &str| -> Vec<Outcome> {
            let mut steps = Steps::new("h1".parse().unwrap());
            clock(&mut steps, "h2", theirs, now);
            steps.into_inner().into_iter().map(|step| step.outcome).collect()
        };
        assert_eq!(outcomes("2026-12-18T12:04:00Z"), []);
        assert_eq!(outcomes("2026-12-18T10:00:00Z"), [Outcome::Failed]);
    }

    /// Returns the outcome for a peer that replies up to `largest` of 1500 bytes.
    fn narrow_path(largest: u16, networks: &[&Network]) -> Outcome {
        let cluster = Builder::default().node(2).build();
        let peer = cluster.node(node_id(2)).unwrap();
        let echo = Echo { largest: Some(largest), ..Echo::default() };

        let mut steps = Steps::new("h1".parse().unwrap());
        underlay_step(&mut steps, peer, networks, 1500, &echo);
        steps.into_inner()[0].outcome
    }
}
