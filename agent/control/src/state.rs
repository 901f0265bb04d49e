//! The node's persistent state.
//!
//! The state holds what the node needs after a crash and cannot recover from its peers. The
//! controller modifies it, the agent writes it to disk, and the projections derive gossip records
//! and the desired kernel state from it. The serde representation is the on-disk format.

pub(crate) mod conditions;
mod endpoints;
mod networks;
mod services;
mod record_table;
pub(crate) mod stale;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use weft_model::{CollectTree as _, EndpointId, ListingPart, NetworkId, NodeId, Policy};

use crate::request::Sandbox;

pub use self::{
    endpoints::{EndpointState, Endpoints, LocalEndpoint, Orphan},
    networks::Networks,
    record_table::RecordTable,
    services::{Services, VipReservation},
};

/// The persistent state of one node.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct LocalState {
    #[serde(flatten)]
    pub networks: Networks,
    #[serde(flatten)]
    pub endpoints: Endpoints,
    #[serde(flatten)]
    pub services: Services,
    /// The policy records that this node replicates, including tombstones: those it wrote and those
    /// of networks whose definition it stores.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub policies: BTreeMap<NetworkId, RecordTable<Policy>>,
    /// The Docker API listings of local endpoints.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub listings: BTreeMap<EndpointId, Vec<Arc<ListingPart>>>,
    /// The members that have been unreachable for a long time and were not removed. They may
    /// return with old definitions, so tombstones are kept for them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub absent: BTreeSet<NodeId>,
    /// The IPAM state of each network.
    #[serde(default)]
    pub spaces: BTreeMap<NetworkId, weft_ipam::State>,
    /// The kernel boot id at the last agent start. A different id means a reboot, which destroys
    /// all sandboxes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot: Option<String>,
}

impl LocalState {
    /// Returns whether the state is empty, as on a node's first start. Any weft objects in the
    /// kernel then belong to a previous identity of the host.
    pub fn is_new(&self) -> bool {
        *self == Self::default()
    }

    /// Prepares the stored state for a new agent run.
    ///
    /// Marks the endpoints whose attach was interrupted as `Detaching`. After a reboot, it also
    /// marks the container endpoints whose port (network interface) no longer exists. `ports` lists
    /// the endpoints whose port exists in the kernel, and `now` is in Unix seconds.
    pub(crate) fn resume(&mut self, ports: &BTreeSet<EndpointId>, boot: String, now: u64) {
        self.endpoints.orphans.retain(|id, _| ports.contains(id));

        let rebooted = self.boot.as_ref().is_some_and(|before| *before != boot);
        self.boot = Some(boot);
        for (id, local) in &mut self.endpoints.by_id {
            let sandbox_is_gone = rebooted && local.sandbox != Sandbox::Host && !ports.contains(id);
            if local.state == EndpointState::Attaching || sandbox_is_gone {
                local.state = EndpointState::Detaching;
            }
        }

        // Tombstones in the older format have no time, so their lifetime starts now.
        for since in self.networks.removed.values_mut().filter(|since| **since == 0) {
            *since = now;
        }
    }

    /// Returns the networks in which this host has endpoints or has delegated addresses.
    pub(crate) fn active_networks(&self) -> BTreeSet<NetworkId> {
        let lent = self.spaces.iter().filter(|(_, space)| space.lends()).map(|(id, _)| *id);
        self.endpoints.networks().into_iter().chain(lent).collect_tree()
    }

    /// Deletes the removal marker of each host-local network that has no state left.
    pub(crate) fn forget_ended(&mut self) {
        let Self { networks, endpoints, services, spaces, .. } = self;
        let Networks { ended, by_id, uplinks, .. } = networks;
        ended.retain(|id| {
            by_id.contains_key(id)
                || services.records.contains_key(id)
                || spaces.contains_key(id)
                || uplinks.contains_key(id)
                || endpoints.of(*id).next().is_some()
        });
    }
}
