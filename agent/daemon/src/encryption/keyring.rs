use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use weft_model::NodeId;
use weft_tunnel::key::Root;

/// The ID of a TLS session. Both peers derive the same bytes.
pub(super) type SessionKey = [u8; 16];

/// The root keys that this node shares with its peers, one per TLS session. Performs no I/O.
///
/// A root key can outlive its session. Packets encrypted under it may still be in flight, and the
/// peers keep using it until a newer key works.
#[derive(Debug, Default)]
pub(super) struct Keyring {
    /// The root keys of each peer, oldest first.
    peers: BTreeMap<NodeId, Vec<HeldRoot>>,
    /// The sessions whose root key was discarded, with the time. Deriving the key again from the
    /// same secret would reuse nonces.
    spent: BTreeMap<SessionKey, Instant>,
    /// The peers whose last root key has expired.
    expired: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct HeldRoot {
    session: SessionKey,
    root: Arc<Root>,
    /// The time at which the session was first seen to be closed.
    ended: Option<Instant>,
    /// The time at which this key was replaced, meaning that its session was closed and an open
    /// session had a confirmed key.
    superseded: Option<Instant>,
}

impl Keyring {
    /// Returns whether a root key must be derived for `session`, which is true only if the session
    /// has never had one.
    pub(super) fn lacks(&self, peer: NodeId, session: &SessionKey) -> bool {
        !self.spent.contains_key(session)
            && !self.held(peer).iter().any(|held| held.session == *session)
    }

    /// Adds the newest root key of `peer`.
    pub(super) fn add(&mut self, peer: NodeId, session: SessionKey, root: Root) {
        let held = HeldRoot { session, root: Arc::new(root), ended: None, superseded: None };
        self.expired.remove(&peer);
        self.peers.entry(peer).or_default().push(held);
    }

    /// Discards the root keys that are no longer needed. `live` is the set of open sessions.
    ///
    /// Each node must keep every key that its peer may still encrypt with, and cannot know which
    /// key that is. The key of a closed session therefore stays until an open session has a
    /// confirmed key, plus [`OVERLAP`]. If the peer never confirmed the key, it stays for
    /// [`OVERLAP`] only, unless it is the last key. Expired keys and the keys of `removed` nodes
    /// are always discarded.
    pub(super) fn prune(
        &mut self,
        now: Instant,
        live: &BTreeSet<SessionKey>,
        removed: &BTreeSet<NodeId>,
    ) {
        self.expired.retain(|peer| !removed.contains(peer));
        for (peer, roots) in &mut self.peers {
            update_timers(roots, live, now);

            let is_removed = removed.contains(peer);
            // Count down as keys are discarded, because `is_needed` depends on how many are left.
            let mut remaining = roots.len();
            roots.retain(|held| {
                let is_expired = held.root.expires() <= now;
                if !is_expired && !is_removed && held.is_needed(now, remaining) {
                    return true;
                }

                // Remember the session, so that its discarded key is not derived again.
                self.spent.insert(held.session, now);
                remaining -= 1;
                let has_last_key_expired = is_expired && remaining == 0;
                if has_last_key_expired && !is_removed {
                    self.expired.insert(*peer);
                }
                false
            });
        }

        self.peers.retain(|_, held| !held.is_empty());
        self.spent
            .retain(|session, since| live.contains(session) || now < *since + SPENT_RETENTION);
    }

    /// Returns the root keys shared with `peer`, with the preferred key last.
    ///
    /// Newer keys are preferred, and keys of open sessions rank above keys of closed sessions,
    /// because both nodes agree on which sessions are open.
    pub(super) fn roots(&self, peer: NodeId) -> Vec<Arc<Root>> {
        let (ended, open): (Vec<_>, Vec<_>) =
            self.held(peer).iter().partition(|held| held.ended.is_some());
        ended.into_iter().chain(open).map(|held| Arc::clone(&held.root)).collect()
    }

    /// Returns whether `peer` has no root key because its last one expired.
    pub(super) fn has_expired(&self, peer: NodeId) -> bool {
        self.expired.contains(&peer)
    }

    fn held(&self, peer: NodeId) -> &[HeldRoot] {
        self.peers.get(&peer).map_or(&[], Vec::as_slice)
    }
}

impl HeldRoot {
    /// Returns whether the peer may still encrypt with this key. `count` is the number of root keys
    /// shared with the peer.
    fn is_needed(&self, now: Instant, count: usize) -> bool {
        let Some(ended) = self.ended else { return true };
        if self.root.is_confirmed() {
            let is_obsolete = self.superseded.is_some_and(|since| now >= since + OVERLAP);
            !is_obsolete && count <= MAX_ROOTS_PER_PEER
        } else {
            let is_last_key = count == 1;
            now < ended + OVERLAP || is_last_key
        }
    }
}

/// Starts or clears the `ended` and `superseded` timers of one peer's `roots`.
fn update_timers(roots: &mut [HeldRoot], live: &BTreeSet<SessionKey>, now: Instant) {
    for held in roots.iter_mut() {
        let has_ended = !live.contains(&held.session);
        held.ended = has_ended.then(|| held.ended.unwrap_or(now));
    }

    let has_successor = roots.iter().any(|held| held.ended.is_none() && held.root.is_confirmed());
    for held in roots {
        let is_superseded = has_successor && held.ended.is_some();
        held.superseded = is_superseded.then(|| held.superseded.unwrap_or(now));
    }
}

/// The time allowed for packets in flight, and for both nodes to agree that a session is closed.
const OVERLAP: Duration = Duration::from_secs(30);
/// The number of root keys per peer above which the keys of closed sessions are discarded
/// immediately.
const MAX_ROOTS_PER_PEER: usize = 6;
/// The time for which a session ID is remembered after its root key is discarded. It is long
/// because a wrong clock can make an open connection look closed for a while. If the ID were
/// forgotten by the time the connection reappears, its key would be derived a second time.
const SPENT_RETENTION: Duration = Duration::from_hours(24);

#[cfg(test)]
mod tests {
    use weft_model::Suite;
    use weft_tunnel::key::{HEADER, Limits, META, QueueId, Role, TAG};

    use super::*;
    use weft_control::fixture::node_id;

    const LONG: Duration = Duration::from_hours(24);

    fn root(n: u8, role: Role, expires: Instant) -> Root {
        Root::new(&[n; 32], role, expires)
    }

    /// Returns a keyring with open sessions `1..=count` to node 2.
    fn ring(count: u8, now: Instant) -> Keyring {
        let mut ring = Keyring::default();
        for n in 1..=count {
            ring.add(node_id(2), [n; 16], root(n, Role::Dialler, now + LONG));
        }
        ring.prune(now, &open(1..=count), &BTreeSet::new());
        ring
    }

    fn open(sessions: impl IntoIterator<Item = u8>) -> BTreeSet<SessionKey> {
        sessions.into_iter().map(|n| [n; 16]).collect()
    }

    fn sessions(ring: &Keyring) -> Vec<u8> {
        ring.held(node_id(2)).iter().map(|held| held.session[0]).collect()
    }

    /// Makes the peer of session `n` confirm the root key.
    fn confirm(ring: &Keyring, n: u8, now: Instant) {
        let peer = Arc::new(root(n, Role::Acceptor, now + LONG));
        let suite = Suite::Aes128Gcm;
        let mut sealer = peer.sealer(QueueId::CONTROL, suite, Limits::default()).unwrap();
        let mut packet = [0; HEADER + META + TAG];
        sealer.seal(now, &mut packet).unwrap();
        let held = ring.held(node_id(2)).iter().find(|held| held.session == [n; 16]).unwrap();
        let mut opener = held.root.opener(QueueId::CONTROL, &[suite]).unwrap();
        opener.open(now, &mut packet).unwrap();
        assert!(held.root.is_confirmed());
    }

    #[test]
    fn open_session_gets_only_one_root() {
        let now = Instant::now();
        let mut ring = ring(1, now);
        assert!(!ring.lacks(node_id(2), &[1; 16]));
        assert!(ring.lacks(node_id(2), &[2; 16]));

        ring.prune(now, &open([1]), &BTreeSet::from([node_id(2)]));
        assert!(ring.roots(node_id(2)).is_empty());
        assert!(!ring.lacks(node_id(2), &[1; 16]));
        ring.prune(now + 3 * LONG, &open([1]), &BTreeSet::new());
        assert!(!ring.lacks(node_id(2), &[1; 16]));
        ring.prune(now + 3 * LONG, &open([]), &BTreeSet::new());
        assert!(ring.lacks(node_id(2), &[1; 16]));
    }

    #[test]
    fn held_root_keeps_its_identity() {
        let now = Instant::now();
        let mut ring = ring(2, now);
        let before = ring.roots(node_id(2));
        ring.prune(now + OVERLAP, &open([1, 2]), &BTreeSet::new());
        let after = ring.roots(node_id(2));
        assert_eq!((before.len(), after.len()), (2, 2));
        assert!(before.iter().zip(&after).all(|(a, b)| Arc::ptr_eq(a, b)));
    }

    #[test]
    fn closed_session_root_stays_for_overlap() {
        let now = Instant::now();
        let mut ring = ring(2, now);
        for n in [1, 2] {
            confirm(&ring, n, now);
        }
        ring.prune(now, &open([2]), &BTreeSet::new());
        ring.prune(now + OVERLAP - Duration::from_secs(1), &open([2]), &BTreeSet::new());
        assert_eq!(sessions(&ring), [1, 2]);
        ring.prune(now + OVERLAP, &open([2]), &BTreeSet::new());
        assert_eq!(sessions(&ring), [2]);
    }

    #[test]
    fn open_session_is_preferred_over_newer_closed() {
        let now = Instant::now();
        let mut ring = ring(2, now);
        let ids = |ring: &Keyring| -> Vec<_> {
            ring.roots(node_id(2)).iter().map(|root| root.id()).collect()
        };
        let [first, second] = ids(&ring)[..] else { panic!("expected two root keys") };
        ring.prune(now, &open([1]), &BTreeSet::new());
        assert_eq!(ids(&ring), [second, first]);
        ring.prune(now, &open([]), &BTreeSet::new());
        assert_eq!(ids(&ring), [first, second]);
    }

    #[test]
    fn confirmed_root_stays_until_successor_is_confirmed() {
        let now = Instant::now();
        let mut ring = ring(4, now);
        for n in [1, 2] {
            confirm(&ring, n, now);
        }
        // Sessions 1 and 2 are closed and confirmed, 3 closed without confirmation, and 4 is open
        // but not yet confirmed.
        for at in [now, now + 10 * OVERLAP] {
            ring.prune(at, &open([4]), &BTreeSet::new());
        }
        assert_eq!(sessions(&ring), [1, 2, 4]);
        confirm(&ring, 4, now);
        let proved = now + 11 * OVERLAP;
        for at in [proved, proved + OVERLAP - Duration::from_secs(1)] {
            ring.prune(at, &open([4]), &BTreeSet::new());
            assert_eq!(sessions(&ring), [1, 2, 4]);
        }
        ring.prune(proved + OVERLAP, &open([4]), &BTreeSet::new());
        assert_eq!(sessions(&ring), [4]);
    }

    #[test]
    fn roots_per_peer_are_bounded() {
        let now = Instant::now();
        let mut ring = ring(30, now);
        for n in 1..=30 {
            confirm(&ring, n, now);
        }
        ring.prune(now, &open([]), &BTreeSet::new());
        assert_eq!(sessions(&ring), [25, 26, 27, 28, 29, 30]);
    }

    #[test]
    fn last_root_stays_until_expiry() {
        let now = Instant::now();
        let mut ring = ring(1, now);
        for at in [now, now + LONG - Duration::from_secs(1)] {
            ring.prune(at, &open([]), &BTreeSet::new());
        }
        assert_eq!(sessions(&ring), [1]);
        ring.prune(now + LONG, &open([]), &BTreeSet::new());
        assert!(sessions(&ring).is_empty());
    }

    #[test]
    fn expired_root_of_open_session_is_discarded() {
        let now = Instant::now();
        let mut ring = ring(1, now);
        assert!(!ring.has_expired(node_id(2)));
        ring.prune(now + LONG, &open([1]), &BTreeSet::new());
        assert!(sessions(&ring).is_empty());
        assert!(!ring.lacks(node_id(2), &[1; 16]));
        assert!(ring.has_expired(node_id(2)));

        ring.add(node_id(2), [2; 16], root(2, Role::Dialler, now + 2 * LONG));
        assert!(!ring.has_expired(node_id(2)));
    }
}
