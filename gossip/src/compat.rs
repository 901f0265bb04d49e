//! Public functions that the agent no longer calls, kept for compatibility with released versions
//! of this crate.

use tokio::sync::watch;
use weft_model::NodeId;

use crate::{
    GossipConfig,
    identity::{Certificate, Identity},
    quic::{BindError, Dismissed, Failure, QuicCarrier, QuicConfig},
    signer,
};

/// Returns the configuration of [`config_with_roster`](crate::config_with_roster) without a member
/// list, so that every node needs a valid certificate.
pub fn config(
    identity: watch::Receiver<Identity>,
    generation: u32,
    dismissed: watch::Receiver<Dismissed>,
) -> GossipConfig {
    signer::build(identity, generation, dismissed, None)
}

impl QuicCarrier {
    /// Binds the UDP socket and starts accepting connections. Must be called within a tokio
    /// runtime. Every peer needs a valid certificate.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn bind(config: QuicConfig) -> Result<Self, BindError> {
        Self::start(config, None, None)
    }

    /// Obtains a renewed certificate for this node's current name.
    ///
    /// # Errors
    /// See [`Self::renew_as`].
    pub async fn renew(&self, issuer: NodeId) -> Result<Certificate, Failure> {
        self.renew_as(issuer, self.identity().name()).await
    }
}
