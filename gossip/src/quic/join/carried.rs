//! Joins without a connection to the issuer. The caller carries the request and the response.

use super::{Join, JoinError};
use crate::{
    identity::{Identity, PendingKey, refuse_existing},
    quic::{carried_request, refusal::PeerRefusal, request::Admitted},
};

/// A join that waits for the issuer's response.
pub struct CarriedJoin {
    join: Join,
    pending: PendingKey,
}

impl CarriedJoin {
    /// Starts the join. Uses the key of an unanswered [`Join::run`] with the same token, because
    /// that attempt may have consumed the token.
    ///
    /// # Errors
    /// Fails if the state directory already holds an identity, or the key cannot be stored.
    pub fn begin(join: Join) -> Result<Self, JoinError> {
        refuse_existing(&join.state_dir)?;
        let pending = PendingKey::obtain(&join.state_dir, join.token.id)?;
        Ok(Self { join, pending })
    }

    /// Returns the request for [`admit_carried`](crate::quic::QuicCarrier::admit_carried). It
    /// contains neither the private key nor the token's secret.
    pub fn request(&self) -> String {
        let request = self.join.request(self.join.addresses.clone());
        carried_request::encode(&request, &self.join.token, &self.pending.key)
    }

    /// Verifies the issuer's response, and persists the identity.
    ///
    /// # Errors
    /// Fails unless the response has a certificate for this node's key from the token's CA.
    pub fn finish(self, response: &str) -> Result<Identity, JoinError> {
        let membership = serde_json::from_str::<Admitted>(response)
            .map_err(|error| PeerRefusal::Request(format!("invalid JSON: {error}")))
            .and_then(|admitted| self.join.accept(admitted, &self.pending))
            .map_err(|refusal| JoinError::InvalidResponse(refusal.to_string()))?;

        let identity = membership.store(&self.join.state_dir, None)?;
        self.pending.discard()?;
        Ok(identity)
    }

    /// Deletes the key, after the issuer has refused it.
    ///
    /// # Errors
    /// Fails if the file cannot be deleted.
    pub fn abandon(self) -> Result<(), JoinError> {
        Ok(self.pending.discard()?)
    }
}

impl std::fmt::Debug for CarriedJoin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CarriedJoin").field("join", &self.join).finish_non_exhaustive()
    }
}
