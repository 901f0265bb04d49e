//! Tests the encrypted tunnel between hosts, and waits until a network uses it.

mod verdict;
mod reading;

use std::{collections::BTreeSet, time::Duration};

use serde::de::IgnoredAny;
use tokio::{
    task::JoinSet,
    time::{self, Instant},
};
use weft_api::types::{HostFault, MemberStatus, TunnelTest};
use weft_control::networks::encryption::hosts;
use weft_model::{CollectTree as _, Network, NodeId};

pub(crate) use self::reading::TunnelReading;
use self::reading::{Paths, Replies};
use super::{
    diagnosis::{Diagnosis, Question, Silence},
    label,
};

const POLL_INTERVAL: Duration = Duration::from_millis(400);
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(8);
const SWITCH_TIMEOUT: Duration = Duration::from_secs(30);

impl Diagnosis {
    /// Makes this host's tunnel probe all peers, and returns the results of the earlier probes.
    pub(crate) async fn probe_tunnel(&self) -> TunnelReading {
        let snapshot = self.report.snapshot();
        let status = self.report.encryption();

        // Tunnel keys are exchanged over the QUIC session between two agents. In a large cluster,
        // two agents may not have had a session yet, so open one with an arbitrary request.
        let unconfirmed =
            status.peers.iter().filter(|peer| !peer.confirmed).map(|peer| peer.node_id);
        let undialled =
            unconfirmed.filter(|peer| self.carrier.sessions(*peer).is_empty()).collect_tree();
        let dial = Question { timeout: DIAL_TIMEOUT, ..Question::new("/v1/notes/local") };
        self.ask_all::<IgnoredAny>(&snapshot, undialled, &dial).await;

        if let Ok(tunnel) = self.report.encryption.tunnel() {
            tunnel.probe_all();
        }
        status.into()
    }

    /// Tests the tunnel between every pair of `tested` hosts, and from one host to all other
    /// `members`.
    pub(crate) async fn test_tunnels(
        &self,
        tested: &BTreeSet<NodeId>,
        members: &[MemberStatus],
    ) -> TunnelTest {
        let snapshot = self.report.snapshot();
        let cluster = &snapshot.cluster;
        let has_tunnel = |id: &NodeId| {
            cluster.agent(*id).is_running()
                && cluster.node(*id).is_some_and(|node| node.sealing.is_some())
        };
        let participants: BTreeSet<_> = tested.iter().copied().filter(has_tunnel).collect_tree();

        // One host, the witness, also tests the paths to the other members. It is this host, unless
        // there are participants and this host is not among them.
        let witness = match participants.first() {
            Some(first) if !participants.contains(&snapshot.me) => *first,
            Some(_) | None => snapshot.me,
        };

        let mut probing_hosts = participants.clone();
        probing_hosts.insert(witness);

        let mut tests = JoinSet::new();
        for host in probing_hosts.into_iter().filter(has_tunnel) {
            let this = self.clone();
            let mut peers = participants.clone();
            if host == witness {
                peers.extend(members.iter().map(|member| member.id).filter(has_tunnel));
            }
            peers.remove(&host);
            tests.spawn(async move { (host, this.await_replies(host, peers).await) });
        }

        let results = tests.join_all().await.into_iter().collect_tree();
        let names = members.iter().map(|member| (member.id, member.name.clone()));
        verdict::of(cluster, tested, names, &results)
    }

    /// Waits until the hosts of `network` encrypt it, and returns those that do not.
    pub(crate) async fn await_switch(&self, network: &Network) -> Vec<HostFault> {
        let mut waits = JoinSet::new();
        for host in hosts(&self.report.snapshot().cluster, network) {
            let this = self.clone();
            let network = network.clone();
            waits.spawn(async move {
                let reason = this.await_switch_of(host, &network).await.err()?;
                Some(HostFault { node: label(&this.report.snapshot().cluster, host), reason })
            });
        }
        let mut pending: Vec<_> = waits.join_all().await.into_iter().flatten().collect();
        pending.sort();
        pending
    }

    /// Polls `host` until it encrypts `network` or no longer uses the network. Fails with the
    /// reason if the host cannot be read, or has not switched within `SWITCH_TIMEOUT`.
    async fn await_switch_of(&self, host: NodeId, network: &Network) -> Result<(), String> {
        let deadline = Instant::now() + SWITCH_TIMEOUT;
        while hosts(&self.report.snapshot().cluster, network).contains(&host) {
            match self.read_tunnel(host).await?.carries(network.id) {
                Err(_) if Instant::now() < deadline => time::sleep(POLL_INTERVAL).await,
                outcome => return outcome,
            }
        }
        Ok(())
    }

    /// Polls `host` until all `peers` have replied to its probes, or the wait times out.
    async fn await_replies(&self, host: NodeId, peers: BTreeSet<NodeId>) -> Result<Paths, String> {
        let first = self.read_tunnel(host).await?;
        let deadline = Instant::now() + first.reply_timeout();
        let mut replies = Replies::new(first, peers);
        while !replies.is_complete() && Instant::now() < deadline {
            time::sleep(POLL_INTERVAL).await;
            replies.update(self.read_tunnel(host).await?);
        }
        Ok(replies.finish())
    }

    /// Makes `host` probe its peers, and returns its tunnel's state. Retries for up to
    /// `READ_TIMEOUT`.
    async fn read_tunnel(&self, host: NodeId) -> Result<TunnelReading, String> {
        let snapshot = self.report.snapshot();
        let deadline = Instant::now() + READ_TIMEOUT;
        loop {
            let timeout = deadline.saturating_duration_since(Instant::now());
            let question = Question { timeout, ..Question::new("/v1/encryption/probes") };
            match self.ask(&snapshot, host, &question).await {
                Ok(reading) => return Ok(reading),
                Err(Silence::Failed(_)) if Instant::now() < deadline => {
                    time::sleep(POLL_INTERVAL).await;
                }
                Err(_) => return Err(verdict::silence(&snapshot.cluster, host)),
            }
        }
    }
}
