use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_model::NodeId;

/// The initial backoff for a relay that failed to reach a peer. It doubles with each failure.
const PENALTY: Duration = Duration::from_secs(2);

const MAX_PENALTY: Duration = Duration::from_mins(1);

/// The time for which a relay is preferred after it delivered a packet from the peer.
const HINT_LIFETIME: Duration = Duration::from_mins(1);

/// A directly reachable member that offers to relay.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Offer {
    /// The size in bytes of the largest sealed packet that reaches the relay.
    pub(super) packet: u16,
    pub(super) rtt: Option<Duration>,
}

/// The relay selection state for one peer: relays that have failed, and the relay that the peer
/// uses.
#[derive(Debug, Default)]
pub(super) struct RelaySelector {
    penalties: BTreeMap<NodeId, Penalty>,
    hint: Option<(NodeId, Instant)>,
}

#[derive(Clone, Copy, Debug)]
struct Penalty {
    until: Instant,
    length: Duration,
}

/// The sort key of a relay, most significant field first. The lowest is the best.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Rank {
    is_penalised: bool,
    is_unused_by_peer: bool,
    /// The round-trip time, or the maximum if it is unknown.
    rtt: Duration,
    relay: NodeId,
}

impl RelaySelector {
    /// Records that `relay` cannot reach the peer, and backs off from it.
    pub(super) fn penalise(&mut self, now: Instant, relay: NodeId) {
        let before = self.penalties.get(&relay);
        let length = before.map_or(PENALTY, |before| (before.length * 2).min(MAX_PENALTY));
        self.penalties.insert(relay, Penalty { until: now + length, length });
        self.hint = self.hint.filter(|&(hint, _)| hint != relay);
    }

    /// Records that `relay` delivers packets to the peer, and clears its backoff.
    pub(super) fn works(&mut self, relay: NodeId) {
        self.penalties.remove(&relay);
    }

    /// Clears the backoff of all relays.
    pub(super) fn clear_penalties(&mut self) {
        self.penalties.clear();
    }

    /// Records that the peer's packets arrive through `relay`, which probably works in both
    /// directions.
    pub(super) fn mark_seen(&mut self, now: Instant, relay: NodeId) {
        self.hint = Some((relay, now));
    }

    /// Returns the best relay that is not in backoff.
    pub(super) fn best(&self, now: Instant, offers: &BTreeMap<NodeId, Offer>) -> Option<NodeId> {
        self.order(now, offers).into_iter().find(|relay| !self.is_penalised(now, *relay))
    }

    /// Returns all relays in order of preference: the relay that the peer uses, then by round-trip
    /// time. Relays in backoff come last.
    pub(super) fn order(&self, now: Instant, offers: &BTreeMap<NodeId, Offer>) -> Vec<NodeId> {
        let hint = self
            .hint
            .filter(|&(_, at)| now.saturating_duration_since(at) < HINT_LIFETIME)
            .map(|(relay, _)| relay);
        let mut relays: Vec<_> = offers
            .iter()
            .map(|(&relay, offer)| Rank {
                is_penalised: self.is_penalised(now, relay),
                is_unused_by_peer: Some(relay) != hint,
                rtt: offer.rtt.unwrap_or(Duration::MAX),
                relay,
            })
            .collect();
        relays.sort_unstable();
        relays.into_iter().map(|rank| rank.relay).collect()
    }

    /// Returns whether `relay` has failed since it last worked.
    pub(super) fn has_failed(&self, relay: NodeId) -> bool {
        self.penalties.contains_key(&relay)
    }

    pub(super) fn is_penalised(&self, now: Instant, relay: NodeId) -> bool {
        self.penalties.get(&relay).is_some_and(|penalty| now < penalty.until)
    }
}

/// The reason why a packet was not relayed. Only [`Off`](Self::Off),
/// [`UnknownPeer`](Self::UnknownPeer) and [`NoDirectPath`](Self::NoDirectPath) warrant an
/// [`unrelayable`](super::unrelayable) response.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Unrelayed {
    #[error("relaying is disabled on this node")]
    Off,
    #[error("packet has already passed through a relay")]
    Again,
    #[error("relay destination is the packet's sender or this node")]
    Loop,
    #[error("unknown relay destination node {0}")]
    UnknownPeer(NodeId),
    #[error("this node has no direct path to node {0}")]
    NoDirectPath(NodeId),
    #[error("packet of {len} bytes exceeds the {packet}-byte limit of the path to node {node}")]
    TooBig { node: NodeId, len: usize, packet: u16 },
}

impl Unrelayed {
    /// Returns whether to notify the sender, so that it can try another relay.
    pub fn is_answered(self) -> bool {
        match self {
            Self::Off | Self::UnknownPeer(_) | Self::NoDirectPath(_) => true,
            Self::Again | Self::Loop | Self::TooBig { .. } => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relays_rank_by_backoff_hint_and_rtt() {
        let now = Instant::now();
        let node = |byte| NodeId::from([byte; 16]);
        let offer = |ms: Option<u64>| Offer { packet: 1472, rtt: ms.map(Duration::from_millis) };
        let offers = BTreeMap::from([
            (node(1), offer(None)),
            (node(2), offer(Some(30))),
            (node(3), offer(Some(10))),
            (node(4), offer(Some(90))),
        ]);
        let mut selector = RelaySelector::default();
        assert_eq!(selector.order(now, &offers), [3, 2, 4, 1].map(node));
        selector.mark_seen(now, node(4));
        assert_eq!(selector.order(now, &offers), [4, 3, 2, 1].map(node));
        selector.penalise(now, node(3));
        selector.penalise(now, node(4));
        assert_eq!(selector.order(now, &offers), [2, 1, 3, 4].map(node));
        assert_eq!(selector.order(now + PENALTY, &offers), [3, 2, 4, 1].map(node));
        selector.penalise(now, node(3));
        assert_eq!(selector.order(now + PENALTY, &offers), [2, 4, 1, 3].map(node));
        selector.works(node(3));
        assert_eq!(selector.best(now, &offers), Some(node(3)));
    }

    #[test]
    fn failed_relay_backs_off_until_cleared() {
        let now = Instant::now();
        let relay = NodeId::from([1; 16]);
        let offers = BTreeMap::from([(relay, Offer { packet: 1472, rtt: None })]);
        let mut selector = RelaySelector::default();
        for length in [2, 4, 8, 16, 32, 60, 60].map(Duration::from_secs) {
            selector.penalise(now, relay);
            assert_eq!(selector.best(now + length - Duration::from_millis(1), &offers), None);
            assert_eq!(selector.best(now + length, &offers), Some(relay));
        }
        selector.clear_penalties();
        assert_eq!(selector.best(now, &offers), Some(relay));
    }
}
