//! Path selection: reaching each peer directly, at an observed NAT address, or through a relay.
//!
//! A [`PathTable`] is a pure state machine that the control thread drives. Its inputs are peer
//! records, authenticated packets, probe replies, socket errors and the time. Its outputs are
//! probes to send and the [`Route`] for each peer. After every call, drain [`PathTable::actions`],
//! and call [`PathTable::tick`] at [`PathTable::deadline`].
//!
//! [`Probe`], [`Reply`] and [`Relayed`] are the messages in control packets.

mod table;
mod peer;
mod relay_trial;
mod rotation;
mod action;
mod batch;
mod candidate;
mod loss;
mod mtu;
mod relay;
mod route;
mod message;
#[cfg(test)]
mod tests;

pub use action::{Action, Config};
pub use batch::BatchProbes;
pub use loss::LossMeter;
pub use message::{
    InvalidMessage, Payload, Probe, Relayed, Reply, SMALL, relay_overhead, unrelayable,
};
pub use mtu::Mtu;
pub use peer::PeerRecord;
pub use relay::Unrelayed;
pub use route::{Kind, Route, UdpPath, Via};
pub use table::PathTable;
