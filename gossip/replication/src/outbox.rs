//! Paces eager pushes and statements, so that a message for many members leaves in batches.

use std::time::{Duration, Instant};

use bytes::Bytes;
use weft_model::NodeId;

/// Paces the fan-out of a message by sending to one batch of members at a time.
///
/// The writer sends each change directly to every member. That is much cheaper than spreading the
/// change through extra anti-entropy exchanges, which each carry a digest of the whole cluster.
/// Batching avoids a traffic burst and hundreds of simultaneous handshakes.
#[derive(Debug)]
pub(crate) struct Outbox {
    slice: usize,
    pending: Vec<Pending>,
    due: Option<Instant>,
}

/// A message and its remaining receivers, in reverse sending order.
#[derive(Debug)]
struct Pending {
    message: Bytes,
    receivers: Vec<NodeId>,
}

impl Outbox {
    /// Creates an outbox with a batch size of `slice` members. Zero disables sending.
    pub(crate) fn new(slice: usize) -> Self {
        Self { slice, pending: Vec::new(), due: None }
    }

    pub(crate) fn slice(&self) -> usize {
        self.slice
    }

    /// Queues `message` for `receivers` and returns the first batch, which the caller sends
    /// immediately.
    pub(crate) fn post(
        &mut self,
        message: Bytes,
        mut receivers: Vec<NodeId>,
        now: Instant,
    ) -> Vec<NodeId> {
        receivers.reverse();
        let first = next_slice(&mut receivers, self.slice);
        if self.slice > 0 && !receivers.is_empty() {
            self.pending.push(Pending { message, receivers });
            self.due.get_or_insert(now + SLICE_PAUSE);
        }
        first
    }

    /// Returns the time at which the next batch is due.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Removes and returns the next batch of receivers for each pending message.
    pub(crate) fn take(&mut self, now: Instant) -> Vec<(Bytes, Vec<NodeId>)> {
        let slice = self.slice;
        let taken = self
            .pending
            .iter_mut()
            .map(|pending| (pending.message.clone(), next_slice(&mut pending.receivers, slice)));
        let taken = taken.collect();
        self.pending.retain(|pending| !pending.receivers.is_empty());
        self.due = (!self.pending.is_empty()).then(|| now + SLICE_PAUSE);
        taken
    }
}

fn next_slice(receivers: &mut Vec<NodeId>, slice: usize) -> Vec<NodeId> {
    let rest = receivers.len().saturating_sub(slice);
    let mut next = receivers.split_off(rest);
    next.reverse();
    next
}

/// Delay between batches. With batches of 64, a push to 500 members takes eight batches.
const SLICE_PAUSE: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receivers_get_message_once_in_order() {
        let mut now = Instant::now();
        let mut outbox = Outbox::new(3);
        let all: Vec<_> = (0..8).map(|n| NodeId::from([n; 16])).collect();
        let mut sent = outbox.post(Bytes::from_static(b"a"), all.clone(), now);
        assert_eq!(sent, all[..3]);
        assert_eq!(outbox.post(Bytes::from_static(b"b"), all[..3].to_vec(), now), all[..3]);
        while let Some(due) = outbox.due() {
            assert!(due > now);
            now = due;
            for (message, slice) in outbox.take(now) {
                assert_eq!(&message[..], b"a");
                assert!(slice.len() <= 3);
                sent.extend(slice);
            }
        }
        assert_eq!(sent, all);
    }

    #[test]
    fn zero_batch_size_sends_nothing() {
        let mut outbox = Outbox::new(0);
        let now = Instant::now();
        assert_eq!(outbox.post(Bytes::new(), vec![NodeId::from([1; 16])], now), []);
        assert_eq!(outbox.due(), None);
    }
}
