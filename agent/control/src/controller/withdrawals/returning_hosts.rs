//! Identifies the endpoint records that may date from an earlier boot of their host.
//!
//! A host counts as alive again from its first packet, but its new records arrive later. Until
//! then, the containers that it lost in a reboot still look ready.
//!
//! Records contain no boot ID, so this module waits until the host publishes a new drain ack (its
//! acknowledgement that it sends no more connections to a draining endpoint). An agent always
//! publishes its endpoints before its acks, so the endpoints are then current. The wait is short,
//! because a host sends an ack as soon as its own replica takes over.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use weft_model::{EndpointId, Liveness, Member, NetworkId, NodeId};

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
    /// The host's records at the last update, which are compared with the current ones to detect a
    /// new drain ack. Comparing with `records` could miss an ack, because undoing and repeating a
    /// drain produces the same acks as before.
    latest: Arc<Member>,
    /// The uptime at which the host returned.
    ended: Option<Duration>,
}

impl ReturningHosts {
    /// Records an outage for each unreachable host. Deletes it once the host has returned and has
    /// published a new drain ack, or [`CONFIRMATION_TIMEOUT`] has passed.
    pub(super) fn follow(&mut self, cluster: &Cluster, now: Duration) {
        self.0.retain(|node, _| cluster.member(*node).is_some());

        for (node, member) in &cluster.view.members {
            if member.liveness != Liveness::Alive {
                let outage =
                    Outage { records: Arc::clone(member), latest: Arc::clone(member), ended: None };
                self.0.insert(*node, outage);
            } else if let Some(outage) = self.0.get_mut(node) {
                outage.ended.get_or_insert(now);
                if outage.has_timed_out(now) || has_new_ack(&outage.latest, member) {
                    self.0.remove(node);
                } else {
                    outage.latest = Arc::clone(member);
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
    fn has_timed_out(&self, now: Duration) -> bool {
        self.ended.is_some_and(|ended| ended + CONFIRMATION_TIMEOUT <= now)
    }
}

/// Returns whether a host has published a drain ack between two versions of its records.
pub(super) fn has_new_ack(before: &Member, after: &Member) -> bool {
    after.drained.iter().any(|(network, acks)| match before.drained.get(network) {
        Some(earlier) => !acks.is_subset(earlier),
        None => !acks.is_empty(),
    })
}
