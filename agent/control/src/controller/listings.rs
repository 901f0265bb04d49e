//! Stores the listings of local containers and the project list, so that a restarted agent publishes
//! them at once.

use std::sync::Arc;

use weft_model::{EndpointId, ListingPart, reserved::project_list};
use weft_zone::ProjectList;

use super::{Controller, lookup::unknown};
use crate::{
    cluster::Listing,
    records::listing::split,
    refusal::{Refusal, RefusalKind},
};

impl Controller {
    /// Replaces or withdraws the listing of a local endpoint. `parts` is the result of splitting it.
    ///
    /// A listing includes the container's health, so it does not wait for the disk.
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
            self.check_listing_fits(network, id, &parts)?;
            self.store.observe(|state| drop(state.listings.insert(id, parts.clone())));
        } else {
            self.store.observe(|state| drop(state.listings.remove(&id)));
        }
        Ok(())
    }

    pub(super) fn set_project_list(&mut self, projects: &ProjectList) -> Result<(), Refusal> {
        let parts = (*projects != ProjectList::default())
            .then(|| split(projects, project_list::ENDPOINT))
            .transpose();
        let parts = parts.map_err(|bytes| {
            let message = format!("they take {bytes} bytes (the limit is {})", Listing::MAX_BYTES);
            Refusal::new(RefusalKind::Invalid, message)
        })?;

        if self.state().listings.get(&project_list::ENDPOINT) != parts.as_ref() {
            let listings = &mut self.store.state_mut().listings;
            listings.remove(&project_list::ENDPOINT);
            listings.extend(parts.map(|parts| (project_list::ENDPOINT, parts)));
        }
        Ok(())
    }

    /// Deletes the listings of removed endpoints, and of networks whose Docker API is off.
    pub(super) fn drop_stale_listings(&mut self) {
        let state = self.state();
        let warming_up = self.is_warming_up();
        let is_stale = |id: &EndpointId| {
            state.endpoints.get(*id).is_none_or(|local| {
                let settings = self.cache.cluster.settings(local.endpoint.network);
                settings.docker_api.is_none() && !warming_up
            })
        };

        let of_endpoints =
            state.listings.keys().copied().filter(|id| *id != project_list::ENDPOINT);
        let stale: Vec<EndpointId> = of_endpoints.filter(is_stale).collect();
        for id in stale {
            self.store.state_mut().listings.remove(&id);
        }
    }
}
