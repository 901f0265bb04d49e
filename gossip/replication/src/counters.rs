//! Replication counters and gauges, which the agent exports as metrics.

use crate::frame::Kind;

/// Snapshot of the gossip counters and gauges, used for metrics.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Counters {
    pub gossip: Flow,
    pub push: Flow,
    pub receipt: Flow,
    pub statements: Flow,
    /// Received messages that were malformed or came from an unauthorised sender.
    pub rejected: u64,
    /// Anti-entropy rounds run.
    pub rounds: u64,
    /// Remote records and statements rejected because of a missing or invalid signature.
    pub forged: u64,
    /// Changes sent to members by eager push.
    pub pushes: u64,
    /// Pushes of all local records to a new or returning member.
    pub full_pushes: u64,
    /// Extra anti-entropy exchanges that this node has started in order to reconnect to suspect
    /// members.
    pub searches: u64,
    /// Transitions of a peer from alive to suspect.
    pub suspicions: u64,
    /// Stalls of this agent that lasted longer than two gossip intervals.
    pub frozen: u64,
    /// Times that a peer held a record from a previous run of this node with a write number at
    /// least as high as the current one. Indicates that the generation did not increase.
    pub conflicts: u64,
    /// Times that a peer held records from a run of this node that the local disk does not know.
    /// Indicates that the state directory is a stale copy.
    pub forgotten_lives: u64,
    /// Current generation of this node's write numbers (gauge).
    pub generation: u32,
    /// Members that are alive, including this node (gauge).
    pub alive: u64,
    pub suspect: u64,
    pub left: u64,
    /// Keys across all members that this version does not recognise (gauge).
    pub unknown_keys: u64,
    /// Values across all members that this version cannot decode (gauge).
    pub undecodable: u64,
    /// Uncompressed size of the full cluster digest (gauge).
    pub digest_bytes: u64,
}

impl Counters {
    pub(crate) fn sent(&mut self, kind: Kind, bytes: usize) {
        let flow = self.flow(kind);
        flow.sent_messages += 1;
        flow.sent_bytes += bytes as u64;
    }

    pub(crate) fn received(&mut self, kind: Kind, bytes: usize) {
        let flow = self.flow(kind);
        flow.received_messages += 1;
        flow.received_bytes += bytes as u64;
    }

    fn flow(&mut self, kind: Kind) -> &mut Flow {
        match kind {
            Kind::Gossip => &mut self.gossip,
            Kind::Push => &mut self.push,
            Kind::PushAck => &mut self.receipt,
            Kind::Statements => &mut self.statements,
        }
    }
}

/// Message and byte counters for one message kind.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Flow {
    pub sent_messages: u64,
    pub sent_bytes: u64,
    pub received_messages: u64,
    pub received_bytes: u64,
}
