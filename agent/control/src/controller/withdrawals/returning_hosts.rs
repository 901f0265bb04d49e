//! Identifies the endpoint records that may date from an earlier boot of their host.
//!
//! A host counts as alive again from its first packet, but its new records arrive later. Until
//! then, the containers that it lost in a reboot still look ready.
//!
//! Records contain no boot ID, so this module waits for the host's next
//! [drain ack](super::ack_watch). The wait is short, because a host sends an ack as soon as its own
//! replica takes over.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use weft_model::{AgentLiveness, EndpointId, Liveness, Member, NetworkId, NodeId};

use super::ack_watch::AckWatch;
use crate::cluster::Cluster;

/// The time after which the records of a returning host count as current without an ack.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The hosts that are unreachable, or that have returned and not yet confirmed their records.
#[derive(Debug, Default)]
pub(super) struct ReturningHosts(BTreeMap<NodeId, Outage>);

#[derive(Debug)]
struct Outage {
    /// The host's records while it was unreachable.
    records: Arc<Member>,
    confirmation: AckWatch,
    /// Whether the host's agent has run since the host returned. If it has not, the host counts as
    /// alive because it still forwards, which rules out a reboot.
    has_agent_run: bool,
    /// The uptime since which the host is back and nothing casts doubt on its records.
    undoubted_since: Option<Duration>,
}

impl ReturningHosts {
    /// Records an outage for each unreachable host. Deletes it once the host has returned and has
    /// published a new drain ack, or [`CONFIRMATION_TIMEOUT`] has passed.
    pub(super) fn follow(&mut self, cluster: &Cluster, now: Duration) {
        self.0.retain(|node, _| cluster.member(*node).is_some());

        for (node, member) in &cluster.view.members {
            if member.liveness != Liveness::Alive {
                self.0.insert(*node, Outage::new(member));
            } else if let Some(outage) = self.0.get_mut(node) {
                outage.follow_doubts(member, cluster.agent(*node), now);
                if outage.has_timed_out(now) || outage.confirmation.follow(member) {
                    self.0.remove(node);
                }
            }
        }
    }

    /// Returns whether the wait for a confirmation has timed out since the last update.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.0.values().any(|outage| outage.has_timed_out(now))
    }

    /// Returns whether `endpoint` is known only from before the latest outage of `node`, so that a
    /// reboot may have destroyed it.
    pub(super) fn may_have_lost(
        &self,
        node: NodeId,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> bool {
        let earlier = self.0.get(&node).and_then(|outage| outage.records.endpoints.get(&network));
        earlier.is_some_and(|endpoints| endpoints.contains_key(&endpoint))
    }
}

impl Outage {
    fn new(records: &Arc<Member>) -> Self {
        Self {
            records: Arc::clone(records),
            confirmation: AckWatch::new(records),
            has_agent_run: false,
            undoubted_since: None,
        }
    }

    /// Holds the timeout back while writes are missing, or the agent has not published its records.
    /// That includes an agent that has stopped again, because it may have started after a reboot,
    /// and ended before it published them.
    fn follow_doubts(&mut self, member: &Member, agent: AgentLiveness, now: Duration) {
        self.has_agent_run |= agent.is_running();
        let has_stopped_again = self.has_agent_run && !agent.is_running();
        let is_starting = agent.is_running() && member.may_predate_restart;
        if member.is_missing_writes || is_starting || has_stopped_again {
            self.undoubted_since = None;
        } else {
            self.undoubted_since.get_or_insert(now);
        }
    }

    fn has_timed_out(&self, now: Duration) -> bool {
        self.undoubted_since.is_some_and(|since| since + CONFIRMATION_TIMEOUT <= now)
    }
}
