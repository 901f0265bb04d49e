//! This node's membership of the cluster: joining, certificates, peers and removals.
//!
//! These modules connect `weft-gossip` to the state directory and the API. The records that arrive
//! from peers go to the [`control`](crate::control) task as events.

pub mod decisions;
pub(crate) mod ca_key;
pub mod former_node;
pub(crate) mod issuers;

pub mod peer_cache;
pub mod peer_names;
pub mod renewal;
pub mod node_record;
pub mod seeds;
pub mod stale_state;
pub mod tokens;
pub mod transport;
mod public_join;
pub(crate) mod names;
pub mod local_rules;
