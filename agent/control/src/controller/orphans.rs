//! Handles orphans: containers attached by a previous identity of this host, whose state is lost.
//!
//! An orphan keeps its port, its network and DNS service for as long as it runs. Its addresses are
//! reserved so that no other endpoint receives them.

use weft_ipam::Ask;
use weft_model::EndpointId;

use super::Controller;
use crate::{request::AttachRequest, state::Orphan};

impl Controller {
    /// Tries to reserve the addresses of orphaned ports that this node has not leased yet.
    pub(super) fn reserve_for_orphans(&mut self) {
        let mut missing = Vec::new();
        for (id, orphan) in &self.state().endpoints.orphans {
            let Some(space) = self.spaces.of(orphan.network) else { continue };
            for &ip in &orphan.ips {
                let is_leased =
                    space.leases().any(|lease| lease.endpoint == *id && lease.grant.ip == ip);
                if !is_leased {
                    missing.push((*id, orphan.network, ip));
                }
            }
        }

        for (id, network, ip) in missing {
            if let Some(network) = self.cache.cluster.network(network).cloned() {
                // Ignore a failure, because each pass tries again. The address stays delegated to
                // the previous identity until that identity is removed from the cluster.
                let _ = self.allocate(&network, id, Ask::Fixed(ip));
            }
        }
    }

    /// Returns the orphaned port that already connects the request's sandbox to the network. An
    /// endpoint that reuses this id adopts the port without disrupting the container.
    pub(super) fn orphan_of(&self, request: &AttachRequest) -> Option<EndpointId> {
        let network = self.cache.cluster.find_network(&request.attach.network)?.id;
        let mut orphans = self.state().endpoints.orphans.iter();
        let is_match = |orphan: &Orphan| {
            orphan.network == network && orphan.sandbox.as_ref() == Some(&request.sandbox)
        };
        orphans.find(|(_, orphan)| is_match(orphan)).map(|(id, _)| *id)
    }

    /// Deletes an orphan whose port has disappeared, and releases its addresses.
    pub(super) fn drop_orphan(&mut self, id: EndpointId) {
        if !self.state().endpoints.orphans.contains_key(&id) {
            return;
        }
        if let Some(orphan) = self.store.state_mut().endpoints.orphans.remove(&id) {
            tracing::info!(
                endpoint = %id,
                container = orphan.container,
                "orphaned port disappeared; releasing its addresses"
            );
            self.release(Some(orphan.network), id);
            self.cache.invalidate();
        }
    }
}
