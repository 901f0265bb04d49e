//! The control thread's keys.
//!
//! Each session with a peer has a *root*, the secret from which its packet keys are derived. A root
//! is *confirmed* once an authentic packet under it has arrived, which proves that the peer has it.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
    time::Instant,
};

use weft_model::{CollectTree as _, NodeId, Suite};

use crate::{
    DropReason, Members, Peer,
    key::{Header, Limits, Opener, QueueId, Root, RootId, Sealer, Unsealed, choose},
    routes::{Session, Sessions},
    worker::reason,
};

/// The sessions with all peers, and the keys of their control queues.
pub(super) struct Keyring {
    suites: Vec<Suite>,
    limits: Limits,
    peers: BTreeMap<NodeId, PeerKeys>,
    sessions: Arc<Sessions>,
    sealers: BTreeMap<RootId, Sealer>,
    openers: BTreeMap<RootId, Opener>,
}

/// The cipher suite and session roots shared with one peer.
struct PeerKeys {
    /// The negotiated cipher suite, or `None` if the peer offers no suite that this node supports.
    suite: Option<Suite>,
    /// The session roots, oldest first.
    roots: Vec<Arc<Root>>,
}

impl Keyring {
    pub(super) fn new(suites: Vec<Suite>, limits: Limits) -> Self {
        Self {
            suites,
            limits,
            peers: BTreeMap::new(),
            sessions: Arc::default(),
            sealers: BTreeMap::new(),
            openers: BTreeMap::new(),
        }
    }

    /// Loads the session roots of `members`, and releases the sealers and openers of all other
    /// roots.
    pub(super) fn update(&mut self, members: &Members) {
        let keys_of = |peer: &Peer| PeerKeys {
            suite: peer.offer.as_ref().and_then(|offer| choose(&self.suites, &offer.suites)),
            roots: peer.roots.clone(),
        };
        self.peers = members.peers.iter().map(|(&id, peer)| (id, keys_of(peer))).collect_tree();

        // Index the sessions by tag, and reuse the existing ones whose root is unchanged.
        let mut known = BTreeMap::new();
        for session in self.sessions.by_tag.values().flatten() {
            known.insert(session.root.id(), Arc::clone(session));
        }
        let mut sessions = Sessions::default();
        for (&peer, keys) in &self.peers {
            for root in &keys.roots {
                let session = match known.get(&root.id()) {
                    // Reuse the session only if it refers to the very same `Root` object. Each
                    // object has its own counters, so two objects with the same secret must never
                    // be in use together.
                    Some(session) if Arc::ptr_eq(&session.root, root) => Arc::clone(session),
                    _ => Arc::new(Session::new(peer, Arc::clone(root))),
                };
                sessions.by_tag.entry(root.inbound_tag()).or_default().push(session);
            }
        }
        self.sessions = Arc::new(sessions);

        let live: BTreeSet<_> =
            self.peers.values().flat_map(|keys| &keys.roots).map(|root| root.id()).collect_tree();
        self.sealers.retain(|root, _| live.contains(root));
        self.openers.retain(|root, _| live.contains(root));
    }

    pub(super) fn sessions(&self) -> &Arc<Sessions> {
        &self.sessions
    }

    pub(super) fn suite(&self, peer: NodeId) -> Option<Suite> {
        self.peers.get(&peer)?.suite
    }

    /// Returns the session root for frames to `peer`, which is the newest root that the peer has
    /// confirmed.
    ///
    /// # Errors
    ///
    /// Returns the drop reason if all roots have expired or none is confirmed.
    pub(super) fn sending_root(
        &self,
        now: Instant,
        peer: NodeId,
    ) -> Result<&Arc<Root>, DropReason> {
        let roots = self.peers.get(&peer).map_or_default(|keys| keys.roots.as_slice());
        let is_expired = |root: &Arc<Root>| now >= root.expires();
        if !roots.is_empty() && roots.iter().all(is_expired) {
            return Err(DropReason::Expired);
        }

        let mut newest_first = roots.iter().rev();
        newest_first.find(|&root| !is_expired(root) && root.is_confirmed()).ok_or(DropReason::NoKey)
    }

    /// Returns the unexpired session roots that `peer` has not confirmed.
    pub(super) fn unconfirmed(&self, now: Instant, peer: NodeId) -> BTreeSet<RootId> {
        let roots = self.peers.get(&peer).map_or_default(|keys| keys.roots.as_slice());
        let is_pending = |root: &&Arc<Root>| !root.is_confirmed() && now < root.expires();
        roots.iter().filter(is_pending).map(|root| root.id()).collect_tree()
    }

    /// Seals a control packet for `peer` under `root`. Without `root`, uses the newest confirmed
    /// session root, or else the newest root.
    ///
    /// # Errors
    ///
    /// Returns the drop reason if the packet cannot be sealed.
    pub(super) fn seal(
        &mut self,
        now: Instant,
        peer: NodeId,
        root: Option<RootId>,
        packet: &mut [u8],
    ) -> Result<(), DropReason> {
        let keys = self.peers.get(&peer).ok_or(DropReason::UnknownPeer)?;
        let suite = keys.suite.ok_or(DropReason::NoOffer)?;
        let root = match root {
            Some(id) => keys.roots.iter().find(|root| root.id() == id).ok_or(DropReason::NoKey)?,
            None => match self.sending_root(now, peer) {
                Ok(root) => root,
                Err(_) => keys.roots.last().ok_or(DropReason::NoKey)?,
            },
        };
        let root = Arc::clone(root);

        // Reuse the root's cached sealer, unless the cipher suite has changed.
        if self.sealers.get(&root.id()).is_some_and(|sealer| sealer.suite() != suite) {
            self.sealers.remove(&root.id());
        }
        let sealer = match self.sealers.entry(root.id()) {
            Entry::Occupied(sealer) => sealer.into_mut(),
            Entry::Vacant(place) => {
                let sealer = root.sealer(QueueId::CONTROL, suite, self.limits);
                place.insert(sealer.map_err(|_| DropReason::NoKey)?)
            }
        };

        sealer.seal(now, packet).map_err(|error| match error {
            Unsealed::Expired => DropReason::Expired,
            Unsealed::Exhausted => DropReason::NoKey,
            Unsealed::Size { .. } => DropReason::TooBig,
        })
    }

    /// Decrypts a control packet in place and returns the session that it belongs to.
    ///
    /// # Errors
    ///
    /// Returns the drop reason if the packet is malformed or no session accepts it.
    pub(super) fn open(
        &mut self,
        now: Instant,
        packet: &mut [u8],
    ) -> Result<Arc<Session>, DropReason> {
        let header = Header::decode(packet).map_err(|_| DropReason::Malformed)?;
        if header.queue != QueueId::CONTROL {
            return Err(DropReason::Malformed);
        }
        // Tags can collide, so try every session that has this one.
        let candidates = self.sessions.by_tag.get(&header.tag).cloned().unwrap_or_default();
        let sealed = packet.to_vec();
        let mut refused = DropReason::UnknownPeer;
        for session in candidates {
            // Decrypting with the wrong key overwrites the packet, so restore it for each attempt.
            packet.copy_from_slice(&sealed);
            match self.opener(&session.root).map(|opener| opener.open(now, packet)) {
                Some(Ok(_)) => return Ok(session),
                Some(Err(error)) => refused = reason(error),
                None => refused = DropReason::NoKey,
            }
        }
        Err(refused)
    }

    fn opener(&mut self, root: &Arc<Root>) -> Option<&mut Opener> {
        match self.openers.entry(root.id()) {
            Entry::Occupied(opener) => Some(opener.into_mut()),
            Entry::Vacant(place) => {
                let opener = root.opener(QueueId::CONTROL, &self.suites).ok()?;
                Some(place.insert(opener))
            }
        }
    }
}
