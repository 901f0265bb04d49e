//! The transport interface between the gossip task and the network. The QUIC transport is the
//! production implementation.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use weft_model::NodeId;

/// Maximum size of a message that a [`Carrier`] accepts.
pub const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// A transport for messages between agents. Delivery and ordering are not guaranteed.
pub trait Carrier: Send + Sync + 'static {
    /// Returns the address that this agent advertises to peers.
    fn address(&self) -> SocketAddr;

    /// Sends `message` to the peer at `to` without blocking. Drops and counts messages that cannot
    /// be sent, including those larger than [`MAX_MESSAGE_BYTES`].
    fn send(&self, to: SocketAddr, message: Bytes);

    /// Sends `message` to `node`, whose last known address is `address`. A transport that routes by
    /// node ID may use another path.
    fn send_to(&self, _node: NodeId, address: SocketAddr, message: Bytes) {
        self.send(address, message);
    }

    /// Records that `node` advertises `address`. A transport that routes by node ID may still use
    /// another path.
    fn introduce(&self, _node: NodeId, _address: SocketAddr) {}

    /// Returns a received-packet counter for each connected member, including packets without a
    /// message. An increasing counter is a sign of life.
    fn packets(&self) -> Vec<(NodeId, u64)> {
        Vec::new()
    }

    /// Receives the next message. Cancel-safe. Never completes once the transport has stopped.
    fn recv(&self) -> impl Future<Output = Received> + Send;
}

/// A received message and its sender.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Received {
    /// The sender's node ID, as authenticated by the transport.
    pub from: NodeId,
    /// The address to which responses can be sent.
    pub address: SocketAddr,
    pub message: Bytes,
}

impl<C: Carrier> Carrier for Arc<C> {
    fn address(&self) -> SocketAddr {
        self.as_ref().address()
    }

    fn send(&self, to: SocketAddr, message: Bytes) {
        self.as_ref().send(to, message);
    }

    fn send_to(&self, node: NodeId, address: SocketAddr, message: Bytes) {
        self.as_ref().send_to(node, address, message);
    }

    fn introduce(&self, node: NodeId, address: SocketAddr) {
        self.as_ref().introduce(node, address);
    }

    fn packets(&self) -> Vec<(NodeId, u64)> {
        self.as_ref().packets()
    }

    fn recv(&self) -> impl Future<Output = Received> + Send {
        self.as_ref().recv()
    }
}
