//! Gives each run of the transport a random number, which tells one agent from a second agent that
//! was cloned from it and has the same certificate.
//!
//! Addresses cannot tell the two apart. Behind NAT, one agent has several addresses, and another
//! node's address may lead back to the local agent.

use std::sync::Arc;

use quinn::{ClientConfig, ConnectionId, Incoming};
use serde::{Deserialize, Serialize};

/// A random number that identifies one run of the transport.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Instance(pub(super) u64);

impl Instance {
    pub(super) fn random() -> Self {
        Self(rand::random())
    }

    /// Prefixes the initial destination connection ID of each dial with this instance's number, so
    /// that the agent can recognise its own dials. The other 12 bytes are unpredictable, as RFC
    /// 9000 §7.2 requires.
    pub(super) fn mark(self, mut client: ClientConfig) -> ClientConfig {
        client.initial_dst_cid_provider(Arc::new(move || {
            let random: [u8; 12] = rand::random();
            ConnectionId::new(&[&self.0.to_be_bytes()[..], &random[..]].concat())
        }));
        client
    }

    /// Returns whether this instance dialled `incoming`.
    pub(super) fn has_dialled(self, incoming: &Incoming) -> bool {
        incoming.orig_dst_cid().starts_with(&self.0.to_be_bytes())
    }
}
