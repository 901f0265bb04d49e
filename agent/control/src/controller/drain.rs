//! Starts and ends the drains of this host and its endpoints.

use std::collections::BTreeSet;

use weft_model::{CollectTree as _, EndpointId};

use super::{Controller, lookup::unknown};
use crate::{refusal::Refusal, request::DrainTarget, state::Endpoints};

impl Controller {
    /// Starts or cancels draining for `target` and returns the affected endpoints.
    pub(super) fn drain(
        &mut self,
        target: &DrainTarget,
        draining: bool,
    ) -> Result<BTreeSet<EndpointId>, Refusal> {
        let endpoints = match target {
            DrainTarget::Endpoint(id) => {
                self.state().endpoints.get(*id).ok_or_else(|| unknown(*id))?;
                BTreeSet::from([*id])
            }
            DrainTarget::Named { endpoint, network } => {
                self.find_all_local(endpoint, network.as_deref())?
            }
            DrainTarget::Node => {
                self.set_host_drain(draining);
                return Ok(self.state().endpoints.by_id.keys().copied().collect_tree());
            }
        };
        self.store.state_mut().endpoints.drain(&endpoints, draining);
        Ok(endpoints)
    }

    /// Drains `endpoints` for the next `seconds`, replacing any earlier deadline. Ignores the
    /// endpoints that do not exist, and returns those that it has drained.
    pub(super) fn drain_stopping(
        &mut self,
        mut endpoints: BTreeSet<EndpointId>,
        seconds: u64,
    ) -> BTreeSet<EndpointId> {
        endpoints.retain(|id| self.state().endpoints.by_id.contains_key(id));
        let until = self.now.unix.saturating_add(seconds);
        self.store.observe(|state| {
            state.endpoints.stopping.extend(endpoints.iter().map(|id| (*id, until)));
        });
        endpoints
    }

    /// Deletes the drains of removed endpoints, and of containers that survived their stop signal.
    pub(super) fn expire_drains(&mut self) {
        let Endpoints { by_id, draining, stopping, .. } = &self.state().endpoints;
        // `draining` holds the endpoints that were drained individually. `stopping` holds the
        // endpoints of containers that are being stopped, each with the deadline of its drain.
        let removed: Vec<_> =
            draining.iter().copied().filter(|id| !by_id.contains_key(id)).collect();
        let expired: Vec<_> = stopping
            .iter()
            .filter(|(id, until)| !by_id.contains_key(id) || **until < self.now.unix)
            .map(|(id, _)| *id)
            .collect();

        for id in removed {
            self.store.state_mut().endpoints.draining.remove(&id);
        }
        if !expired.is_empty() {
            self.store
                .observe(|state| state.endpoints.stopping.retain(|id, _| !expired.contains(id)));
        }
    }

    /// Stores the unreachable nodes and the broken tunnels from which services have failed over, so
    /// that a restarted agent does not send traffic to them again.
    pub(super) fn record_failovers(&mut self) {
        if self.is_warming_up() {
            return;
        }
        let mut lost = self.cache.cluster.lost_standby_nodes();
        lost.extend(self.cache.cluster.lost_tunnels());
        if self.state().services.lost != lost {
            self.store.state_mut().services.lost = lost;
        }
    }
}
