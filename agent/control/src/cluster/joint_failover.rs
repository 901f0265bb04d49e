//! Finds the containers that must not fail over on their encrypted networks alone.
//!
//! A stopped agent ends its host's encrypted traffic, but not its plain traffic. If a database is
//! the active backend on both kinds of network, a failover on the encrypted one would leave two
//! writers. Such a *joint* container therefore keeps its place in the election for as long as its
//! host is up, and its encrypted clients have an outage.
//!
//! All hosts must find the same containers, so only gossiped records count.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use weft_model::{Capability, ClusterView, EndpointId, Network, NetworkId, NodeId};

use super::NetworkState;
use crate::reachability::{Impaired, is_supported};

/// Returns the endpoints of joint containers in the encrypted `network`, on the peers that are down
/// according to `impaired`. `plain` has the state of each plain network.
pub(super) fn endpoints(
    view: &ClusterView,
    network: &Network,
    impaired: &Impaired,
    plain: &BTreeMap<NetworkId, Arc<NetworkState>>,
) -> BTreeSet<(NodeId, EndpointId)> {
    let mut joint = BTreeSet::new();
    let is_down = |node| impaired.get(&node).is_some_and(|reach| !reach.is_up());
    if !impaired.keys().copied().any(is_down) || !is_supported(view, Capability::JointFailover) {
        return joint;
    }

    for (plain_id, state) in plain {
        for backend in state.services.standby_backends().filter(|backend| is_down(backend.node)) {
            let by_network = &view.members[&backend.node].endpoints;
            let sandbox = &by_network[plain_id][&backend.endpoint].sandbox;

            let encrypted = by_network.get(&network.id).into_iter().flat_map(BTreeMap::values);
            for endpoint in encrypted.filter(|endpoint| endpoint.sandbox == *sandbox) {
                joint.insert((backend.node, endpoint.id));
            }
        }
    }
    joint
}
