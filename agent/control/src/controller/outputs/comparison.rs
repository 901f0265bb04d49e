//! Compares the incrementally derived outputs with a derivation from scratch, for tests and the
//! simulator.

use super::{Controller, Mode, keep_empty_buckets};
use crate::{
    balancer::projection::ServicesProjection,
    networks::projection::{desired_network, desired_state},
    projection::{Kernel, NamesProjection},
    records::projection::stale_records,
    state::stale::Stale,
};

impl Controller {
    /// Makes each later step panic if an output differs from a derivation from scratch.
    pub fn compare_outputs(&mut self) {
        self.outputs.mode = Mode::Compared;
    }

    /// Panics unless the last desired kernel state equals one that is derived from scratch.
    pub(super) fn compare_desired(&self) {
        let host = self.config.host;
        let cluster = &self.cache.cluster;
        let state = self.store.durable();
        let provisional = self.is_warming_up();
        let before = self.outputs.services().cloned();

        let mut full = desired_state(host, cluster, state, provisional, |_| None);
        full.host.uplink_pools = self.nat.pools(host);
        for network in self.outputs.unused.keys().filter_map(|id| cluster.network(*id)) {
            let unused = desired_network(host, cluster, state, network, provisional);
            full.networks.insert(network.id, unused);
        }

        let mut services = ServicesProjection::new(host, self.nat.clone(), before);
        services.set_applied(self.host.data_plane.services.host.applied.clone());
        full.services = services.update(cluster, state, provisional, |_| false).clone();
        assert_eq!(self.outputs.desired.as_deref(), Some(&full), "the desired state is stale");
    }

    pub(super) fn compare_names(&self, kernel: Kernel<'_>) {
        let names = &self.outputs.names;
        let mut full = NamesProjection::new(self.config.domain.clone());
        full.adopted.clone_from(&names.adopted);
        full.directory(self.config.host.me, &self.cache.cluster, self.store.durable(), kernel);
        assert!(names.agrees_with(&full), "the DNS directory is stale: {names:?} != {full:?}");
    }

    /// Panics unless this node's gossip records equal those that are built from scratch.
    pub(super) fn compare_records(&self) {
        let me = self.config.host.me;
        let state = self.store.durable();
        let own = self.cache.own();
        let is_connected =
            |id| !self.disconnected_endpoints().any(|disconnected| disconnected == id);

        let mut full = stale_records(
            &Stale::All,
            me,
            &self.host.node,
            state,
            self.spaces.ipam_records(),
            is_connected,
            &self.exits.announced,
        );
        if self.outputs.keeps_empty {
            keep_empty_buckets(&mut full.public, own.public.keys(), state);
        }
        assert_eq!(*own, full, "the node's records are stale");
    }
}
