//! Released functions that the agent does not call.

use tokio::sync::watch;

use crate::{GossipConfig, identity::Identity, quic::Dismissed, signer};

/// Returns the configuration of [`config_with_roster`](crate::config_with_roster) without a member
/// list, so that every node needs a valid certificate.
pub fn config(
    identity: watch::Receiver<Identity>,
    generation: u32,
    dismissed: watch::Receiver<Dismissed>,
) -> GossipConfig {
    signer::build(identity, generation, dismissed, None)
}
