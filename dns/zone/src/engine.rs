//! The networks of a sandbox whose container engine also runs a DNS server, as Docker does.

use std::sync::Arc;

use weft_model::NetworkId;

use crate::network::NetworkNames;

/// The container engine's view of one sandbox.
#[derive(Clone, Copy, Debug, Default)]
pub struct EngineView<'a> {
    /// The sandbox's networks in lookup order. Cluster networks that are missing here come last.
    pub networks: &'a [EngineNetwork],
    /// Whether queries wait for the aliases of a container that has just started.
    pub awaits_aliases: bool,
}

/// One network of a sandbox.
#[derive(Clone, Debug)]
pub enum EngineNetwork {
    Cluster(NetworkId),
    /// A network of the engine's own, such as a Docker bridge. Queries for its names are forwarded
    /// to the engine, so its entries need no addresses.
    Own(Arc<NetworkNames>),
}
