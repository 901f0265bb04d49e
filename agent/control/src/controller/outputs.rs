//! Emits the controller's outputs: the desired kernel state, the DNS directory and gossip records.
//!
//! Each output is derived again only where its inputs have changed. The [store](super::store) tracks
//! the local changes, and [`Cluster::shares`] identifies the networks whose records are the same.

#[cfg(any(test, feature = "fixture"))]
mod comparison;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use weft_desired::{Desired, DesiredServices, NetworkBalance, OverlayNetwork, PROBE_NETWORK};
use weft_model::{Bucket, Capability, CollectTree as _, EndpointId, Key, NetworkId, Record};

use super::{Config, Controller, event::Effect};
use crate::{
    capabilities,
    cluster::Cluster,
    networks::projection::{desired_network, desired_state_reusing},
    projection::{Acknowledged, Aliases, Kernel, NamesProjection, carried, drained},
    records::projection::{RecordGroup, stale_records},
    services::projection::ServicesProjection,
    state::{LocalState, stale::Stale},
};

#[derive(Debug)]
pub(crate) struct Outputs {
    pub(super) mode: Mode,
    /// The last desired state sent to the data plane.
    desired: Option<Arc<Desired>>,
    sources: Option<Sources>,
    services: ServicesProjection,
    names: NamesProjection,
    /// The inputs of the last DNS directory.
    resolved: Option<(Sources, Applied)>,
    /// The uptime of the last reconcile pass, and whether that pass ran during warm-up.
    settled: (Duration, bool),
    /// Networks kept in the kernel without local containers, with the uptime at which each became
    /// idle.
    unused: BTreeMap<NetworkId, Duration>,
    /// The attached endpoints that the last records omit.
    hidden: BTreeSet<EndpointId>,
    /// The endpoints that the last records mark as exited.
    exited: BTreeSet<EndpointId>,
    /// Whether the last records include empty buckets.
    keeps_empty: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Mode {
    Incremental,
    /// Also derives each output from scratch, and panics if the results differ.
    #[cfg(any(test, feature = "fixture"))]
    Compared,
    /// Derives neither the desired kernel state nor the DNS directory.
    RecordsOnly,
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

impl Sources {
    /// Returns whether both give the same probe network. A forged definition may have its id.
    fn shares_probes(&self, other: &Self) -> bool {
        let is_forged = |it: &Self| {
            it.cluster.network(PROBE_NETWORK).is_some()
                || it.state.networks.by_id.contains_key(&PROBE_NETWORK)
        };
        !is_forged(self) && !is_forged(other) && self.cluster.shares_nodes(&other.cluster)
    }
}

impl PartialEq for Sources {
    /// Compares by identity, which is cheap and suffices to detect a repetition.
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.cluster, &other.cluster)
            && Arc::ptr_eq(&self.state, &other.state)
            && self.provisional == other.provisional
    }
}

impl Outputs {
    /// `adopted` lists the networks that already have endpoints in the kernel.
    pub(crate) fn new(config: &Config, aliases: Aliases, adopted: BTreeSet<NetworkId>) -> Self {
        let mut names = NamesProjection::new(config.domain.clone());
        names.adopted = adopted;
        Self {
            mode: Mode::Incremental,
            desired: None,
            sources: None,
            services: ServicesProjection::new(config.host, aliases, None),
            names,
            resolved: None,
            settled: (Duration::ZERO, true),
            unused: BTreeMap::new(),
            hidden: BTreeSet::new(),
            exited: BTreeSet::new(),
            keeps_empty: true,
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
        self.unused = unused.filter(|(_, since)| now < *since + keep).collect_tree();
        self.unused.keys().copied().collect()
    }

    /// Returns whether any network has been idle for at least `keep`.
    pub(crate) fn has_expired_idle_network(&self, now: Duration, keep: Duration) -> bool {
        self.unused.values().any(|since| *since + keep <= now)
    }

    pub(crate) fn services(&self) -> Option<&DesiredServices> {
        self.services.desired()
    }

    pub(crate) fn is_handing_over(&self) -> bool {
        self.services.is_handing_over()
    }
}

impl Controller {
    /// Sends the desired state to the data plane and this node's records to peers, if they changed.
    pub(super) fn emit_outputs(&mut self) {
        if self.outputs.mode != Mode::RecordsOnly {
            self.program();
        }
        #[cfg(any(test, feature = "fixture"))]
        if self.outputs.mode == Mode::Compared {
            self.compare_desired();
        }
        self.publish();
    }

    /// Sends the desired state to the data plane, if it changed.
    fn program(&mut self) {
        let (sources, changes) = (self.sources(), &mut self.store.changes);
        let (stale, has_new_ports) =
            (mem::take(&mut changes.networks), mem::take(&mut changes.ports));
        let (host, now, keep) = (self.config.host, self.now.uptime, self.config.keep_unused);
        let (outputs, Sources { cluster, state, provisional }) = (&mut self.outputs, &sources);
        let before = outputs.sources.take().filter(|before| before.provisional == *provisional);
        let is_same_cluster = before.as_ref().is_some_and(|it| Arc::ptr_eq(&it.cluster, cluster));
        if is_same_cluster
            && stale.is_empty()
            && !has_new_ports
            && !outputs.is_handing_over()
            && !outputs.has_expired_idle_network(now, keep)
        {
            outputs.sources = Some(sources);
            return;
        }
        let is_unchanged = |id| {
            !stale.contains(&id) && before.as_ref().is_some_and(|it| it.cluster.shares(cluster, id))
        };
        if has_new_ports {
            outputs.services.invalidate_ports();
        }
        outputs.services.set_applied(self.host.data_plane.services.host.applied.clone());
        let services = outputs.services.update(cluster, state, *provisional, is_unchanged).clone();
        let last = outputs.desired.clone().unwrap_or_default();
        let has_same_probes = || before.as_ref().is_some_and(|it| it.shares_probes(&sources));
        let is_kept = |id| if id == PROBE_NETWORK { has_same_probes() } else { is_unchanged(id) };
        let kept = |id| last.networks.get(&id).filter(|_| is_kept(id)).cloned();
        let networks = desired_state_reusing(host, cluster, state, *provisional, kept);
        let mut desired = Desired { services, ..networks };
        desired.host.uplink_pools = self.aliases.pools(host);
        for id in outputs.unused(&desired, now, keep) {
            if let Some(network) = cluster.network(id) {
                let derive = || desired_network(host, cluster, state, network, *provisional);
                desired.networks.insert(id, kept(id).unwrap_or_else(derive));
            }
        }
        // The data plane and DNS compare pointers first.
        for (id, network) in &mut desired.networks {
            if let Some(same) = last.networks.get(id).filter(|same| *same == network) {
                *network = Arc::clone(same);
            }
        }
        outputs.sources = Some(sources);
        if outputs.desired.as_deref() != Some(&desired) {
            let desired = Arc::new(desired);
            outputs.desired = Some(Arc::clone(&desired));
            self.effects.push(Effect::Program(desired));
        }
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
        if self.outputs.resolved == inputs || self.outputs.mode == Mode::RecordsOnly {
            return;
        }
        self.outputs.resolved = inputs;
        let kernel = Kernel { data_plane: &self.host.data_plane, warming_up: self.is_warming_up() };
        let stale = mem::take(&mut self.store.changes.sandboxes);
        let (me, durable) = (self.config.host.me, self.store.durable());
        if self.outputs.names.update(me, &self.cache.cluster, durable, kernel, &stale) {
            self.effects.push(Effect::Resolve(Arc::new(self.outputs.names.current(durable))));
        }
        #[cfg(any(test, feature = "fixture"))]
        if self.outputs.mode == Mode::Compared {
            self.compare_names(kernel);
        }
    }

    fn sources(&self) -> Sources {
        let (cluster, state) = (Arc::clone(&self.cache.cluster), self.store.durable().share());
        Sources { cluster, state, provisional: self.is_warming_up() }
    }

    /// Publishes this node's changed records to peers. Records of host-local networks are applied
    /// only locally.
    pub(super) fn publish(&mut self) {
        let stale = self.take_stale_records();
        let (durable, hidden) = (self.store.durable(), &self.outputs.hidden);
        let (node, ipam) = ((self.config.host.me, &self.host.node), self.spaces.ipam_records());
        let exited = &self.outputs.exited;
        let mut fresh =
            stale_records(&stale, node, durable, ipam, |id| !hidden.contains(&id), exited);
        if self.outputs.keeps_empty && !stale.is_empty() {
            let published = self.cache.own().public.keys().filter(|key| stale.has_key(**key));
            keep_empty_buckets(&mut fresh.public, published, durable);
        }
        let changed = self.cache.update_own(&stale, fresh);
        let old_peers = capabilities::require(&self.cache.cluster, [Capability::DurableRecords]);
        let old_peers = old_peers.err().map(|refusal| refusal.message);
        let changes = self.publisher.update(changed, &self.cache.own().public, old_peers);
        if !changes.is_empty() {
            self.effects.push(Effect::Publish(changes));
        }
        #[cfg(any(test, feature = "fixture"))]
        if self.outputs.mode == Mode::Compared {
            self.compare_records();
        }
    }

    /// Returns the records whose inputs have changed since the last call.
    fn take_stale_records(&mut self) -> Stale<RecordGroup> {
        let mut stale = mem::take(&mut self.store.changes.records);
        self.spaces.take_changed().into_iter().for_each(|id| stale.insert(RecordGroup::Tables(id)));
        let endpoints = &self.store.durable().endpoints;
        let withheld = self.cache.cluster.withheld(endpoints.by_id.values().map(|it| &it.endpoint));
        let hidden: BTreeSet<_> = self.disconnected_endpoints().chain(withheld).collect_tree();
        let toggled = hidden
            .symmetric_difference(&self.outputs.hidden)
            .chain(self.exits.announced.symmetric_difference(&self.outputs.exited));
        for endpoint in toggled.filter_map(|id| Some(&endpoints.get(*id)?.endpoint)) {
            stale.insert(RecordGroup::Bucket(endpoint.network, Bucket::of(endpoint.id)));
        }
        self.outputs.hidden = hidden;
        self.outputs.exited.clone_from(&self.exits.announced);
        let keeps_empty = self.has_spare_quota();
        if mem::replace(&mut self.outputs.keeps_empty, keeps_empty) == keeps_empty {
            stale
        } else {
            Stale::All
        }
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
fn keep_empty_buckets<'a>(
    records: &mut BTreeMap<Key, Record>,
    published: impl Iterator<Item = &'a Key>,
    state: &LocalState,
) {
    for key in published {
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
