//! Takes exited containers out of their services while their detach waits for the disk.
//!
//! An endpoint holds its addresses until its detach is written to disk, and the host keeps
//! publishing the endpoint for that long. If the write fails or is slow, the endpoint is published
//! as draining, so that peers send it no new connections. If the write is prompt, the drain is
//! skipped, because every peer would have to store and publish an acknowledgement for it.

use std::collections::BTreeSet;

use weft_model::EndpointId;

use super::Controller;

/// The endpoints that are being detached, but are still attached according to the state on disk.
#[derive(Debug, Default)]
pub(super) struct Exits {
    /// The endpoints whose container has exited. A failed write does not cancel their detach.
    ended: BTreeSet<EndpointId>,
    /// The endpoints that are published as draining.
    pub(super) announced: BTreeSet<EndpointId>,
}

impl Controller {
    /// Detaches an endpoint whose container has exited.
    pub(super) fn record_exit(&mut self, endpoint: EndpointId) {
        // From now on, `ended` and `announced` decide how the endpoint is published.
        self.kernel_ops.forget_loss(endpoint);
        self.exits.ended.insert(endpoint);
        self.begin_detach(endpoint);
    }

    /// Restarts the detaches that a failed write has rolled back. While the disk lags, marks the
    /// endpoints whose detach is not stored yet as draining.
    pub(super) fn follow_exits(&mut self) {
        let durable = self.store.durable().share();
        self.exits.ended.retain(|id| durable.endpoints.is_attached(*id));
        for id in self.exits.ended.clone() {
            self.begin_detach(id);
        }

        // An endpoint is leaving if it is still attached on disk, but no longer in memory.
        let working = self.store.state();
        let is_leaving = |id: &EndpointId| {
            durable.endpoints.is_attached(*id) && !working.endpoints.is_attached(*id)
        };
        self.exits.announced.retain(is_leaving);
        if self.store.is_lagging(self.now.uptime) {
            self.exits.announced.extend(durable.endpoints.by_id.keys().copied().filter(is_leaving));
        }
    }

    /// Returns the attached endpoints that the records omit because they have no working port.
    pub(super) fn disconnected_endpoints(&self) -> impl Iterator<Item = EndpointId> {
        let unannounced = self.exits.ended.difference(&self.exits.announced).copied();
        self.kernel_ops.lost().chain(unannounced)
    }
}
