//! The input of the state machine: the peers' IPAM records and the membership, as received by
//! gossip.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_model::{EndpointId, HoldRecord, LoanRecord, NodeId, WantRecord};

/// The IPAM records that a node has received from its peers, for one network.
///
/// Records may be stale, but an older version must never replace a newer one while the process
/// runs. After a restart the view may start empty. Records of failed nodes stay in the view,
/// because their delegations remain valid. A removed node's delegations move to its successor's
/// record.
#[derive(Clone, Debug, Default)]
pub struct View<'a> {
    pub loans: BTreeMap<NodeId, &'a LoanRecord>,
    pub holds: BTreeMap<NodeId, &'a HoldRecord>,
    pub wants: BTreeMap<NodeId, &'a WantRecord>,
    /// Nodes whose agent is running. This affects where requests go, never the ownership of an
    /// address.
    pub live: BTreeSet<NodeId>,
    /// Number of nodes in the cluster, including unreachable ones. In a large cluster, a node keeps
    /// a reserve only in networks where it has had an endpoint.
    pub nodes: usize,
    /// Nodes permanently removed by an operator. Their units may be delegated again.
    pub revoked: BTreeSet<NodeId>,
    /// The node that takes over the units owned by each removed node.
    pub successors: BTreeMap<NodeId, NodeId>,
    /// Addresses that services keep after the removal of the node that held them.
    pub kept: BTreeSet<IpAddr>,
    /// The node and endpoint that use each address, from the endpoint records that passed
    /// validation. IPAM uses this to limit the unused addresses of each node, and to name the
    /// conflicting endpoint in errors.
    pub endpoints: BTreeMap<IpAddr, (NodeId, EndpointId)>,
}
