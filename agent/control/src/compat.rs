//! Public names from earlier releases: re-exports, and wrappers that the agent no longer calls.
//!
//! Each submodule is glob-imported by the module that it is named after. New code uses the
//! current names.

use std::sync::Arc;

use weft_model::{ListingPart, NetworkId};

use crate::cluster::{Backend, Cluster, Placed, ServiceView};

impl Cluster {
    /// Returns the ready containers of `network`, each with the parts of its listing that have
    /// arrived.
    ///
    /// A container is ready if its node is alive, it is not draining, and every service that it
    /// backs would send it connections. [`Listing::join`](crate::cluster::Listing::join) fails
    /// while the container engine's health check has not passed.
    pub fn ready_containers(
        &self,
        network: NetworkId,
    ) -> impl Iterator<Item = (Placed<'_>, Vec<Arc<ListingPart>>)> {
        let listed = self.listed_containers(network);
        let ready =
            listed.filter(|(_, standing, _)| standing.state.is_ready() && !standing.is_spare);
        ready.map(|(placed, _, parts)| (placed, parts))
    }
}

impl ServiceView<'_> {
    /// Returns whether `backend` receives new connections.
    ///
    /// If `as_remembered` is set, a backend on an unreachable node counts with its last known
    /// state. Otherwise it receives no connections.
    pub fn gets_connections(&self, backend: &Backend<'_>, as_remembered: bool) -> bool {
        if as_remembered {
            self.gets_connections_assuming(backend, |_| true)
        } else {
            backend.state.is_ready()
        }
    }
}

pub(crate) mod root {
    pub use crate::{
        cluster::lookup,
        networks::{definition, settings as settings_definition},
        records::peer_cache,
        services::{labels as service_labels, port_index},
    };
}

pub(crate) mod limits {
    pub use crate::limits::{MAX_FIELD_BYTES as MOST, MAX_PORTS as MOST_PORTS};
}

pub(crate) mod projection {
    use std::{collections::BTreeSet, sync::Arc};

    use weft_desired::{Desired, DesiredServices};
    use weft_model::{ClusterView, EndpointId, Network, NetworkId, Node, NodeId};

    pub use crate::projection::MIN_UNDERLAY_MTU as LEAST_UNDERLAY_MTU;
    use crate::{
        cluster::Cluster,
        networks::projection::desired_state_reusing,
        projection::{Aliases, HostContext, OwnRecords, PublishedPath, published_ranges},
        records::projection::stale_records,
        services::projection::ServicesProjection,
        state::{LocalState, stale::Stale},
    };

    /// Computes this host's desired kernel state, excluding services.
    ///
    /// Set `provisional` while peers' records may be incomplete, so that the data plane keeps entries
    /// that are not in the desired state.
    pub fn desired_state(
        context: HostContext,
        cluster: &Cluster,
        state: &LocalState,
        provisional: bool,
    ) -> Desired {
        desired_state_reusing(context, cluster, state, provisional, |_| None)
    }

    /// Computes the desired load balancer state and the published ports of every network that this
    /// host participates in.
    ///
    /// Parts that are equal to those in `before` reuse the same `Arc`. While `warming_up`, backends on
    /// peers that have not been seen yet keep their cached state.
    pub fn desired_services(
        context: HostContext,
        cluster: &Cluster,
        state: &LocalState,
        before: Option<&DesiredServices>,
        warming_up: bool,
    ) -> DesiredServices {
        let mut projection = ServicesProjection::new(context, Aliases::default(), before.cloned());
        projection.update(cluster, state, warming_up, |_| false).clone()
    }

    /// Returns the ports of the network's services on all hosts, and the ports of its containers on
    /// the host `me`. The ports of containers on other hosts are unknown, because gossip does not
    /// carry them.
    pub fn published_paths<'a>(
        me: NodeId,
        cluster: &'a Cluster,
        state: &'a LocalState,
        network: &Network,
    ) -> Vec<PublishedPath<'a>> {
        let ranges = published_ranges(me, cluster, state, network);
        ranges.iter().flat_map(|range| (0..range.count).map(|offset| range.nth(offset))).collect()
    }

    /// Builds all of this node's records from its state.
    pub fn own_records<'a>(
        me: NodeId,
        node: &Node,
        state: &LocalState,
        ipam_records: impl Iterator<Item = (NetworkId, weft_ipam::Records<'a>)>,
        is_connected: impl Fn(EndpointId) -> bool,
    ) -> OwnRecords {
        stale_records(&Stale::All, me, node, state, ipam_records, is_connected, &BTreeSet::new())
    }

    /// Returns `view` with this node's member entry replaced by `own`, including the private records.
    pub fn with_own(view: &ClusterView, me: NodeId, own: &OwnRecords) -> Arc<ClusterView> {
        let mut whole = view.clone();
        whole.members.insert(me, Arc::new(own.member(me)));
        Arc::new(whole)
    }
}
