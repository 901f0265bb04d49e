//! Waits for a host's next drain ack: its acknowledgement that it sends no more connections to a
//! draining endpoint.
//!
//! A new ack shows that the host's agent runs. Together with every write before it, it also shows
//! which endpoints the host has now. Gossip can deliver the ack first, so it counts only once those
//! writes have arrived too. Gossip can also relay an ack from before the host's reboot, so it counts
//! only among the records of the current incarnation.

use std::sync::Arc;

use weft_model::Member;

#[derive(Clone, Debug)]
pub(super) struct AckWatch {
    /// The records with which the next ones are compared. Keeping the first records instead could
    /// miss an ack, because undoing and repeating a drain produces the same acks as before.
    latest: Arc<Member>,
}

impl AckWatch {
    /// Waits for an ack that `records` do not contain.
    pub(super) fn new(records: &Arc<Member>) -> Self {
        Self { latest: Arc::clone(records) }
    }

    /// Follows the host's current `records`, and returns whether they bring a new ack.
    pub(super) fn follow(&mut self, records: &Arc<Member>) -> bool {
        if !records.has_current_records() {
            return false;
        }

        let before = std::mem::replace(&mut self.latest, Arc::clone(records));
        records.drained.iter().any(|(network, acks)| match before.drained.get(network) {
            Some(earlier) => !acks.is_subset(earlier),
            None => !acks.is_empty(),
        })
    }
}
