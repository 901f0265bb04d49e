//! Emits the controller's outputs: the desired kernel state, the DNS directory and gossip records.
//!
//! The previous outputs are cached, so that unchanged networks are not derived again and unchanged
//! records are not published again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use weft_desired::{Desired, DesiredServices, NetworkBalance, OverlayNetwork};
use weft_model::{Capability, DnsName, Key, NetworkId, Record};

use super::Controller;
use crate::{
    capabilities,
    cluster::Cluster,
    event::Effect,
    projection::{
        Acknowledged, Kernel, NamesProjection, aliased_services, carried, desired_network,
        desired_state_reusing, drained, own_records,
    },
    state::LocalState,
};

#[derive(Debug)]
pub(crate) struct Outputs {
    /// The last desired state sent to the data plane.
    desired: Option<Arc<Desired>>,
    sources: Option<Sources>,
    names: NamesProjection,
    /// The inputs of the last DNS directory.
    resolved: Option<(Sources, Applied)>,
    /// The uptime of the last reconcile pass, and whether that pass ran during warm-up.
    settled: (Duration, bool),
    /// Networks kept in the kernel without local containers, with the uptime at which each became
    /// idle.
    unused: BTreeMap<NetworkId, Duration>,
}

/// The inputs from which the desired kernel state was derived.
#[derive(Debug)]
struct Sources {
    cluster: Arc<Cluster>,
    state: Arc<LocalState>,
    provisional: bool,
}

/// The forwarding and service state that the data plane has applied to each network.
type Applied = Vec<(NetworkId, Option<Arc<OverlayNetwork>>, Option<Arc<NetworkBalance>>)>;

impl PartialEq for Sources {
    /// Compares by identity, which is cheap and suffices to detect a repetition.
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.cluster, &other.cluster)
            && Arc::ptr_eq(&self.state, &other.state)
            && self.provisional == other.provisional
    }
}

impl Outputs {
    pub(crate) fn new(domain: DnsName) -> Self {
        let (names, settled) = (NamesProjection::new(domain), (Duration::ZERO, true));
        Self {
            desired: None,
            sources: None,
            names,
            resolved: None,
            settled,
            unused: BTreeMap::new(),
        }
    }

    pub(crate) fn settled(&self) -> (Duration, bool) {
        self.settled
    }

    pub(crate) fn begin(&mut self, uptime: Duration, warming_up: bool) {
        self.settled = (uptime, warming_up);
    }

    /// Updates and returns the idle networks that stay in the kernel. A network is slow to set up
    /// and is often needed again soon after its last container leaves.
    fn unused(&mut self, used: &Desired, now: Duration, keep: Duration) -> Vec<NetworkId> {
        let present = self.desired.iter().flat_map(|desired| desired.networks.keys());
        let unused = present.filter(|id| !used.networks.contains_key(id));
        let before = &self.unused;
        let unused = unused.map(|id| (*id, before.get(id).copied().unwrap_or(now)));
        self.unused = unused.filter(|(_, since)| now < *since + keep).collect();
        self.unused.keys().copied().collect()
    }

    /// Returns the previous desired state of `network` if none of its inputs changed.
    fn unchanged(&self, network: NetworkId, now: &Sources) -> Option<Arc<OverlayNetwork>> {
        let before = self.sources.as_ref()?;
        let is_current = Arc::ptr_eq(&before.state, &now.state)
            && before.provisional == now.provisional
            && before.cluster.shares(&now.cluster, network);
        self.desired.as_ref()?.networks.get(&network).filter(|_| is_current).cloned()
    }

    /// Returns whether any network has been idle for at least `keep`.
    pub(crate) fn has_expired_idle_network(&self, now: Duration, keep: Duration) -> bool {
        self.unused.values().any(|since| *since + keep <= now)
    }

    pub(crate) fn services(&self) -> Option<&DesiredServices> {
        self.desired.as_ref().map(|desired| &desired.services)
    }
}

impl Controller {
    /// Sends the desired state to the data plane and this node's records to peers, if they changed.
    pub(super) fn emit_outputs(&mut self) {
        let provisional = self.is_warming_up();
        let (host, cluster, durable) =
            (self.config.host, &self.cache.cluster, self.store.durable());
        let sources = self.sources();
        let services = match self.outputs.services() {
            Some(before) if self.outputs.sources.as_ref() == Some(&sources) => before.clone(),
            before => aliased_services(host, &self.aliases, cluster, durable, before, provisional),
        };
        let kept = |network| self.outputs.unchanged(network, &sources);
        let networks = desired_state_reusing(host, cluster, durable, provisional, kept);
        let mut desired = Desired { services, ..networks };
        desired.host.uplink_pools = self.aliases.pools(host);
        self.outputs.sources = Some(sources);
        let (now, keep) = (self.now.uptime, self.config.keep_unused);
        for id in self.outputs.unused(&desired, now, keep) {
            if let Some(network) = cluster.network(id) {
                let unused = desired_network(host, cluster, durable, network, provisional);
                desired.networks.insert(id, unused);
            }
        }
        if self.outputs.desired.as_deref() != Some(&desired) {
            let desired = Arc::new(desired);
            self.outputs.desired = Some(Arc::clone(&desired));
            self.effects.push(Effect::Program(desired));
        }
        self.publish();
    }

    /// Emits the DNS directory, based on the state that the data plane has applied rather than the
    /// desired state. Does nothing if its inputs have not changed.
    pub(super) fn emit_dns(&mut self) {
        let status = &self.host.data_plane;
        let applied = self.cache.cluster.networks().map(|network| {
            let (overlay, services) = (&status.networks, &status.services.networks);
            let forwarding = overlay.get(&network.id).and_then(|it| it.in_force.forwarding.clone());
            (network.id, forwarding, services.get(&network.id).and_then(|it| it.applied.clone()))
        });
        let inputs = Some((self.sources(), applied.collect()));
        if self.outputs.resolved == inputs {
            return;
        }
        self.outputs.resolved = inputs;
        let kernel = Kernel { data_plane: &self.host.data_plane, warming_up: self.is_warming_up() };
        let (me, durable) = (self.config.host.me, self.store.durable());
        let directory = self.outputs.names.directory(me, &self.cache.cluster, durable, kernel);
        self.effects.push(Effect::Resolve(Arc::new(directory)));
    }

    fn sources(&self) -> Sources {
        let (cluster, state) = (Arc::clone(&self.cache.cluster), self.store.durable().share());
        Sources { cluster, state, provisional: self.is_warming_up() }
    }

    /// Publishes this node's changed records to peers. Records of host-local networks are applied
    /// only locally.
    pub(super) fn publish(&mut self) {
        let durable = self.store.durable();
        let is_connected = |id| {
            let local = durable.endpoints.get(id);
            !self.kernel_ops.is_lost(id)
                && !local.is_some_and(|local| self.cache.cluster.must_withhold(&local.endpoint))
        };
        let me = self.config.host.me;
        let mut own =
            own_records(me, &self.host.node, durable, self.spaces.ipam_records(), is_connected);
        let published = &self.cache.own().public;
        if self.has_spare_quota() {
            keep_empty_buckets(&mut own.public, published, durable);
        }
        let old_peers = capabilities::require(&self.cache.cluster, [Capability::DurableRecords]);
        let old_peers = old_peers.err().map(|refusal| refusal.message);
        let changes = self.publisher.update(published, &own.public, old_peers);
        if !changes.is_empty() {
            self.effects.push(Effect::Publish(changes));
        }
        self.cache.set_own(own);
    }

    pub(super) fn retry_publication(&mut self) {
        let changes = self.publisher.retries(self.now.uptime);
        if !changes.is_empty() {
            self.effects.push(Effect::Publish(changes));
        }
    }

    /// Stores drain acks for the endpoints that the local data plane no longer sends new
    /// connections to. Returns whether the acks changed. They are published once they are on disk.
    pub(super) fn acknowledge(&mut self) -> bool {
        let Some(desired) = self.outputs.services() else { return false };
        let (cluster, state) = (&self.cache.cluster, self.store.state());
        let held = self.is_warming_up();
        let before = Acknowledged { drained: &state.services.drained, held };
        let carried = carried(cluster, state);
        let drained = drained(cluster, &carried, desired, &self.host.data_plane.services, before);
        let changed = state.services.drained != drained;
        if changed {
            self.store.state_mut().services.drained = drained;
        }
        changed
    }
}

/// Keeps previously published buckets as empty records while their network exists, so that endpoint
/// churn creates no gossip tombstones.
fn keep_empty_buckets(
    records: &mut BTreeMap<Key, Record>,
    published: &BTreeMap<Key, Record>,
    state: &LocalState,
) {
    for key in published.keys() {
        let empty = match key {
            Key::Endpoints(..) => Record::Endpoints(Vec::new()),
            Key::Services(..) => Record::Services(Vec::new()),
            Key::Conditions(..) => Record::Conditions(Vec::new()),
            Key::Listings(..) => Record::Listings(Vec::new()),
            Key::Drained(_) => Record::Drained(BTreeSet::new()),
            Key::Policies(_) => Record::Policies(Vec::new()),
            Key::Node
            | Key::Network(_)
            | Key::Loan(_)
            | Key::Hold(_)
            | Key::Want(_)
            | Key::Part(..) => continue,
        };
        if key.network().is_some_and(|network| state.networks.by_id.contains_key(&network)) {
            records.entry(*key).or_insert(empty);
        }
    }
}
