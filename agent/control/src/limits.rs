//! Size limits for user input.
//!
//! Labels, aliases and ports are replicated in gossip records of bounded size. Requests are checked
//! before they change any state, because one oversized record would stop the node from publishing.

use weft_model::Labels;

pub use crate::compat::limits::*;
use crate::refusal::{Refusal, refuse};

/// The maximum size in bytes of one request field. A record is limited to 60 KiB when packed
/// (`weft_gossip::MAX_VALUE_BYTES`) and may have to hold several endpoints.
pub const MAX_FIELD_BYTES: usize = 4096;

/// Rejects `field` if its size exceeds [`MAX_FIELD_BYTES`] bytes.
pub fn refuse_bulk(field: &'static str, bytes: usize) -> Result<(), Refusal> {
    if bytes <= MAX_FIELD_BYTES {
        Ok(())
    } else {
        refuse(
            field,
            format!(
                "field `{field}` is too large: {bytes} bytes in total (the limit is {MAX_FIELD_BYTES})"
            ),
        )
    }
}

/// Returns the total length of all label keys and values in bytes.
pub fn label_bytes(labels: &Labels) -> usize {
    labels.iter().map(|(key, value)| key.len() + value.len()).sum()
}

/// The maximum number of host ports that one endpoint may publish. The agent holds one socket for
/// each port and address family.
pub const MAX_PORTS: usize = 1024;

/// Formats the error for a container that publishes more than [`MAX_PORTS`] ports.
pub fn too_many_ports(count: usize) -> String {
    format!(
        "too many published ports for one container: {count} (the limit is {MAX_PORTS}, \
         because the agent holds a socket for each port)"
    )
}
