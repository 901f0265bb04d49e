//! Released paths and functions that the agent does not use.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
pub use weft_model::Chain;
use weft_model::{EndpointId, NetworkId, VtepAddr};

use crate::{
    Config, DataPlane, Desired, Flows, KernelError, Namespace, PortFilter, QueryError, StartError,
    reconciler::handle::empty_if_absent, services::maglev::table,
};

impl DataPlane {
    /// Spawns the reconcilers on `tracker`, with the fast path on. They apply `desired` until `stop`
    /// is cancelled, and leave their kernel state in place.
    ///
    /// # Errors
    ///
    /// Fails if the host's namespace or its netlink sockets cannot be opened.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn start(
        config: Config,
        desired: watch::Receiver<Option<Arc<Desired>>>,
        tracker: &TaskTracker,
        stop: &CancellationToken,
    ) -> Result<Self, StartError> {
        Self::start_with_fast_path(config, true, desired, tracker, stop)
    }

    /// Returns the flows that this host has recorded on a network.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot be read.
    pub async fn flows(&self, network: NetworkId) -> Result<Flows, QueryError> {
        empty_if_absent(self.read_flows(network, false).await.map(|reading| reading.recorded))
    }
}

impl PortFilter {
    /// Evaluates the firewalls in `host` for UDP `ports` on the underlay interface `ifname`, which
    /// has the address `vtep`.
    ///
    /// # Errors
    ///
    /// Fails if the rules cannot be read.
    pub fn find(
        host: &Namespace,
        vtep: VtepAddr,
        ifname: &str,
        ports: &BTreeSet<u16>,
    ) -> Result<Vec<Self>, KernelError> {
        let filters = Self::find_with_denials(host, vtep, ifname, ports)?;
        Ok(filters.into_iter().map(|(filter, _)| filter).collect())
    }
}

/// Builds a Maglev lookup table in which each backend appears in proportion to its weight. The
/// table is empty if all weights are zero.
///
/// A connection with hash `h` goes to `table[h % table.len()]`.
pub fn maglev(weights: &BTreeMap<EndpointId, u16>, seed: u32) -> Vec<EndpointId> {
    table(weights.iter().map(|(id, weight)| (*id, *weight, *id)), seed)
}
