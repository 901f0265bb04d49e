//! Persistent state of services: replicated records, VIP leases and drain acks.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_desired::HostPort;
use weft_model::{Endpoint, EndpointId, Label, NetworkId, NodeId, Service};

use super::record_table::RecordTable;

/// The persistent state of services on this node.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Services {
    /// The service records that this node replicates, including tombstones: services that it wrote,
    /// whose VIPs it holds, or whose network it uses or keeps.
    #[serde(default, rename = "services", skip_serializing_if = "BTreeMap::is_empty")]
    pub records: BTreeMap<NetworkId, RecordTable<Box<Service>>>,
    /// The VIP leases held by this node, by lease id. An entry is kept until the kernel stops
    /// serving its addresses.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub vips: BTreeMap<EndpointId, VipReservation>,
    /// Drain acks: draining endpoints on any node that this host no longer sends new connections
    /// to.
    ///
    /// Acks are persisted before they are published, so that a restarted agent honours them even if
    /// its peer cache is older.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub drained: BTreeMap<NetworkId, BTreeSet<EndpointId>>,
    /// Published ports that other processes on this host have bound. After a reboot the agent
    /// leaves these ports to those processes, even if it starts first.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub claimed: BTreeSet<HostPort>,
    /// The unreachable nodes that have backends of active/standby services. A restarted agent
    /// assumes at first that its cached peers are up. It must not assume that of these nodes, or
    /// services would fail back to them.
    ///
    /// A node that is unreachable only on encrypted networks is stored under a hash of its ID.
    #[serde(default, rename = "lost_standby_nodes", skip_serializing_if = "BTreeSet::is_empty")]
    pub lost: BTreeSet<NodeId>,
}

/// The service that a VIP lease on this node belongs to.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct VipReservation {
    pub network: NetworkId,
    pub service: Label,
}

impl Services {
    /// Returns whether this host has acknowledged the drain of `endpoint`.
    pub fn has_drained(&self, endpoint: &Endpoint) -> bool {
        self.drained.get(&endpoint.network).is_some_and(|gone| gone.contains(&endpoint.id))
    }
}
