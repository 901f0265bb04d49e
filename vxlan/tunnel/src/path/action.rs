//! The path table's configuration, and the actions that it requests.

use std::net::IpAddr;

use weft_model::NodeId;

use super::batch::BatchProbes;
use super::route::{Route, UdpPath, Via};
use crate::key::RootId;

/// The local node's settings for the path table.
#[derive(Clone, Debug)]
pub struct Config {
    pub own: NodeId,
    /// The address that the sockets are bound to.
    pub underlay: IpAddr,
    /// The MTU in bytes of the underlay interface.
    pub underlay_mtu: u16,
    /// The number of local sockets, one per queue.
    pub sockets: u8,
    /// Whether this node relays packets between other nodes.
    pub relay: bool,
}

/// An action that the path table's caller must execute.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Action {
    /// Send a [`Probe`](super::Probe) of `size` bytes with this id, on the control queue.
    Probe {
        peer: NodeId,
        via: Via,
        id: u32,
        /// The size in bytes of the whole sealed packet, which must not be fragmented.
        size: u16,
        /// The session root to seal the probe under. `None` selects the newest confirmed root, or
        /// else the newest root.
        root: Option<RootId>,
    },
    /// Send two probes of `size` bytes in one system call, and then a third on its own. Send none
    /// if the workers do not send batches.
    ProbeBatch { peer: NodeId, path: UdpPath, probes: BatchProbes, size: u16 },
    /// Stop sending batches, because those to the peer are lost while single packets arrive.
    StopBatching { peer: NodeId },
    /// Use this route for frames to the peer. `None` means that the peer has no route.
    Route { peer: NodeId, route: Option<Route> },
}
