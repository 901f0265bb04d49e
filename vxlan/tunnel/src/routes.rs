//! The route and session snapshots that the control thread publishes and the workers read for each
//! batch of packets.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
};

use socket2::SockAddr;
use weft_model::{NodeId, Suite};

use crate::{
    DropReason,
    key::{OVERHEAD, QUEUES, QueueId, Root},
};

/// A snapshot of the routes to all peers, which the control thread publishes to the sealing
/// workers.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    pub(crate) peers: BTreeMap<NodeId, Result<Route, DropReason>>,
}

/// The keys, next hop and MTU for sending to one peer.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub(crate) root: Arc<Root>,
    pub(crate) suite: Suite,
    pub(crate) next_hop: NextHop,
    /// The length in bytes of the longest inner IP packet that fits without fragmentation.
    pub(crate) inner_mtu: usize,
}

impl Route {
    /// Returns the length in bytes of the longest Ethernet frame that fits one packet.
    pub(crate) fn max_frame_len(&self) -> usize {
        self.inner_mtu + ENCAP_OVERHEAD - OVERHEAD
    }
}

/// The next hop for sealed packets.
#[derive(Clone, Debug)]
pub(crate) enum NextHop {
    /// Directly to the peer. Queue N uses hop N modulo the number of hops, which is never zero.
    Direct(Arc<[Hop]>),
    /// To the control thread, which forwards the packets through a relay, from `socket`.
    Relay { socket: usize },
}

/// A local socket and a destination address.
#[derive(Clone, Debug)]
pub(crate) struct Hop {
    pub(crate) socket: usize,
    pub(crate) to: SockAddr,
}

/// The number of bytes added to an inner IP packet by the Ethernet header and by sealing.
pub(crate) const ENCAP_OVERHEAD: usize = 14 + OVERHEAD;

impl Routes {
    /// Returns the route to `node`, or the drop reason if there is none.
    pub(crate) fn to(&self, node: NodeId) -> Result<&Route, DropReason> {
        match self.peers.get(&node) {
            Some(Ok(route)) => Ok(route),
            Some(Err(reason)) => Err(*reason),
            None => Err(DropReason::NoKey),
        }
    }
}

/// A snapshot of all sessions, in which the opening workers look up a packet's session tag.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// The sessions for each inbound tag. Tags can collide, so the receiver tries each session in
    /// turn.
    pub(crate) by_tag: BTreeMap<u32, Vec<Arc<Session>>>,
}

/// A session root under which a peer may send.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) peer: NodeId,
    pub(crate) root: Arc<Root>,
    epochs: [AtomicU16; QUEUES as usize],
}

impl Session {
    pub(crate) fn new(peer: NodeId, root: Arc<Root>) -> Self {
        Self { peer, root, epochs: Default::default() }
    }

    /// Returns the sending epoch of the peer's `queue`, as reported in its latest probe.
    pub(crate) fn epoch(&self, queue: QueueId) -> u16 {
        let epoch = self.epochs.get(usize::from(queue.number()));
        epoch.map_or(0, |epoch| epoch.load(Ordering::Relaxed))
    }

    /// Stores the epochs of the peer's data queues from a probe, starting at queue 0.
    pub(crate) fn note_epochs(&self, epochs: &[u16]) {
        for (known, reported) in self.epochs.iter().zip(epochs) {
            known.store(*reported, Ordering::Relaxed);
        }
    }
}
