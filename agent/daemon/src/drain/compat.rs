//! Public functions that are kept only for compatibility with earlier releases.

use std::collections::BTreeSet;

use weft_api::types::{Drain, DrainDetails, DrainStatus};
use weft_control::{cluster::Cluster, refusal::Refusal};
use weft_model::{EndpointId, NetworkId, NodeId};

use super::{Drains, awaited};

impl Drains {
    /// Starts draining the target and returns its progress. Idempotent.
    ///
    /// # Errors
    ///
    /// Fails if the target is not on this host, or if `to_stop` is set and weft cannot stop the
    /// container.
    pub async fn begin(&self, request: &Drain) -> Result<Vec<DrainStatus>, Refusal> {
        self.begin_with(request, None).await.map(without_peers)
    }

    /// Returns the progress of all draining endpoints on this host.
    ///
    /// # Errors
    ///
    /// Fails if a container's namespace cannot be entered.
    pub async fn list(&self) -> Result<Vec<DrainStatus>, Refusal> {
        self.list_with(None).await.map(without_peers)
    }
}

/// Returns the live nodes on an endpoint's network that have not acknowledged its drain.
pub fn unacknowledged(
    cluster: &Cluster,
    network: NetworkId,
    endpoint: EndpointId,
) -> BTreeSet<NodeId> {
    awaited(cluster, network, endpoint, false)
}

fn without_peers(drains: Vec<DrainDetails>) -> Vec<DrainStatus> {
    drains.into_iter().map(|details| details.status).collect()
}
