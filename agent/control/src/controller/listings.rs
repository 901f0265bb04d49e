//! Stores the listings of local containers, so that a restarted agent publishes them at once.

use std::sync::Arc;

use weft_model::{EndpointId, ListingPart};

use super::{Controller, lookup::unknown};
use crate::{
    cluster::Listing,
    refusal::{Refusal, RefusalKind},
};

impl Controller {
    /// Replaces or withdraws the listing of a local endpoint. `parts` is the result of splitting it.
    pub(super) fn set_listing(
        &mut self,
        id: EndpointId,
        parts: Option<Result<Vec<Arc<ListingPart>>, usize>>,
    ) -> Result<(), Refusal> {
        let network = self.state().endpoints.get(id).ok_or_else(|| unknown(id))?.endpoint.network;
        let parts = parts.transpose().map_err(|bytes| {
            let message = format!(
                "its labels and ports are too large: {bytes} bytes as JSON (the limit is {})",
                Listing::MAX_BYTES
            );
            Refusal::new(RefusalKind::Invalid, message)
        })?;
        if self.state().listings.get(&id) == parts.as_ref() {
            return Ok(());
        }
        if let Some(parts) = parts {
            self.admit_listing(network, id, &parts)?;
            self.store.state_mut().listings.insert(id, parts);
        } else {
            self.store.state_mut().listings.remove(&id);
        }
        Ok(())
    }

    /// Deletes the listings of removed endpoints, and of networks whose Docker API is off.
    pub(super) fn drop_stale_listings(&mut self) {
        let (state, warming_up) = (self.state(), self.is_warming_up());
        let is_stale = |id: &EndpointId| {
            state.endpoints.get(*id).is_none_or(|local| {
                let settings = self.cache.cluster.settings(local.endpoint.network);
                settings.docker_api.is_none() && !warming_up
            })
        };
        let stale: Vec<EndpointId> = state.listings.keys().copied().filter(is_stale).collect();
        for id in stale {
            self.store.state_mut().listings.remove(&id);
        }
    }
}
