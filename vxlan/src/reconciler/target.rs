//! The inputs of a network's reconcile pass.

use std::sync::Arc;

use ipnet::IpNet;
use weft_desired::NetworkBalance;

use crate::OverlayNetwork;

/// The desired state of one network.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Target {
    /// `None` if the network is no longer desired. It is then deleted together with its last port.
    pub(crate) network: Option<Arc<OverlayNetwork>>,
    pub(crate) pools: Arc<Vec<IpNet>>,
    pub(crate) services: Option<Arc<NetworkBalance>>,
    /// Whether to keep ports that belong to no known endpoint.
    pub(crate) keep_unknown: bool,
}

/// The kernel state that a pass rereads instead of trusting its cache.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct RereadScope {
    /// The single objects that kernel notifications have named.
    pub(crate) suspects: bool,
    /// Links, FDB and neighbour entries, and routes.
    pub(crate) links: bool,
    /// The service tables, if another program has changed any rule.
    pub(crate) services: bool,
    /// The namespace's conntrack entries.
    pub(crate) connections: bool,
    /// All tables, including those that rarely change.
    pub(crate) all: bool,
    /// The port list, to find orphaned ports.
    pub(crate) orphans: bool,
}
