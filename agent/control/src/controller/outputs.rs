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
use weft_model::{Bucket, CollectTree as _, EndpointId, Key, NetworkId, Record};

use super::{Config, Controller, event::Effect};
use crate::{
    balancer::projection::ServicesProjection,
    cluster::Cluster,
    networks::projection::{desired_network, desired_state},
    projection::{Acknowledged, Kernel, NamesProjection, NatSettings, carried, drained},
    records::projection::{RecordGroup, stale_records},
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
    resolved: Option<(Sources, Vec<Applied>)>,
    pub(super) last_pass: Pass,
    /// Networks kept in the kernel without local containers, with the uptime at which each became
    /// idle.
    unused: BTreeMap<NetworkId, Duration>,
    /// The attached endpoints that were left out when this node last built its gossip records.
    hidden: BTreeSet<EndpointId>,
    /// The endpoints that were marked as exited when this node last built its gossip records.
    exited: BTreeSet<EndpointId>,
    /// Whether the last published records kept the buckets (groups of endpoints or services) that
    /// have become empty. See `keep_empty_buckets`.
    keeps_empty: bool,
}

/// The time at which a reconcile pass began, and whether the agent was still warming up then.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pass {
    pub(super) uptime: Duration,
    pub(super) warming_up: bool,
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

/// The state that the data plane has applied to one network.
#[derive(Debug, PartialEq)]
struct Applied {
    network: NetworkId,
    forwarding: Option<Arc<OverlayNetwork>>,
    services: Option<Arc<NetworkBalance>>,
}

impl Sources {
    /// Returns whether the probe network, which carries the probes between hosts, is the same when
    /// derived from `self` and from `other`. Returns `false` if a network definition has the probe
    /// network's reserved ID, which only a forged record can have.
    fn shares_probes(&self, other: &Self) -> bool {
        let is_forged = |sources: &Self| {
            sources.cluster.network(PROBE_NETWORK).is_some()
                || sources.state.networks.by_id.contains_key(&PROBE_NETWORK)
        };
        !is_forged(self) && !is_forged(other) && self.cluster.shares_nodes(&other.cluster)
    }
}

impl PartialEq for Sources {
    /// Compares pointers instead of contents, which is cheap and suffices to detect unchanged
    /// inputs.
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.cluster, &other.cluster)
            && Arc::ptr_eq(&self.state, &other.state)
            && self.provisional == other.provisional
    }
}

impl Outputs {
    /// Creates the outputs of a new agent run. `adopted` lists the networks that already have
    /// endpoints in the kernel.
    pub(crate) fn new(config: &Config, nat: NatSettings, adopted: BTreeSet<NetworkId>) -> Self {
        let mut names = NamesProjection::new(config.domain.clone());
        names.adopted = adopted;
        Self {
            mode: Mode::Incremental,
            desired: None,
            sources: None,
            services: ServicesProjection::new(config.host, nat, None),
            names,
            resolved: None,
            last_pass: Pass { uptime: Duration::ZERO, warming_up: true },
            unused: BTreeMap::new(),
            hidden: BTreeSet::new(),
            exited: BTreeSet::new(),
            keeps_empty: true,
        }
    }

    /// Updates and returns the networks that stay in the kernel although they have no local
    /// containers. Such a network is kept for the duration `keep`, because it is slow to set up and
    /// is often needed again soon.
    fn unused(&mut self, used: &Desired, now: Duration, keep: Duration) -> Vec<NetworkId> {
        let programmed = self.desired.iter().flat_map(|desired| desired.networks.keys());
        let mut kept = BTreeMap::new();
        for id in programmed.filter(|id| !used.networks.contains_key(id)) {
            let idle_since = self.unused.get(id).copied().unwrap_or(now);
            if now < idle_since + keep {
                kept.insert(*id, idle_since);
            }
        }

        self.unused = kept;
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
        let sources = self.sources();
        let stale = mem::take(&mut self.store.changes.networks);
        let has_new_ports = mem::take(&mut self.store.changes.ports);
        if has_new_ports {
            self.outputs.services.invalidate_ports();
        }

        // The end of the warm-up changes every network, so nothing from before it can be reused.
        let before =
            self.outputs.sources.take().filter(|before| before.provisional == sources.provisional);
        let is_same_cluster =
            before.as_ref().is_some_and(|before| Arc::ptr_eq(&before.cluster, &sources.cluster));
        let has_local_changes = !stale.is_empty() || has_new_ports;
        // Even with the same inputs, the desired state can change while a published port is moving
        // to another network, or when an idle network expires.
        let has_follow_up = self.outputs.is_handing_over()
            || self.outputs.has_expired_idle_network(self.now.uptime, self.config.keep_unused);

        if !is_same_cluster || has_local_changes || has_follow_up {
            let desired = self.derive_desired(&sources, before.as_ref(), &stale);
            self.send_desired(desired);
        }
        self.outputs.sources = Some(sources);
    }

    /// Derives the desired state from `sources`. Reuses each network that is not `stale` and has the
    /// same records as `before`.
    fn derive_desired(
        &mut self,
        sources: &Sources,
        before: Option<&Sources>,
        stale: &Stale<NetworkId>,
    ) -> Desired {
        let Sources { cluster, state, provisional } = sources;
        let host = self.config.host;
        let is_unchanged = |id| {
            !stale.contains(&id) && before.is_some_and(|before| before.cluster.shares(cluster, id))
        };

        // Derive the load balancers and the published ports.
        let projection = &mut self.outputs.services;
        projection.set_applied(self.host.data_plane.services.host.applied.clone());
        let services = projection.update(cluster, state, *provisional, is_unchanged).clone();

        // Derive the networks that are in use. `reusable` returns a network's last desired state,
        // if its inputs have not changed.
        let last = self.outputs.desired.clone().unwrap_or_default();
        let reusable = |id| {
            let network = last.networks.get(&id)?;
            let is_current = if id == PROBE_NETWORK {
                before.is_some_and(|before| before.shares_probes(sources))
            } else {
                is_unchanged(id)
            };
            is_current.then(|| Arc::clone(network))
        };
        let networks = desired_state(host, cluster, state, *provisional, reusable);
        let mut desired = Desired { services, ..networks };
        desired.host.uplink_pools = self.nat.pools(host);

        // Keep the networks whose last container has only just left.
        for id in self.outputs.unused(&desired, self.now.uptime, self.config.keep_unused) {
            let Some(network) = cluster.network(id) else { continue };
            let idle = reusable(id)
                .unwrap_or_else(|| desired_network(host, cluster, state, network, *provisional));
            desired.networks.insert(id, idle);
        }
        desired
    }

    /// Sends `desired` to the data plane, unless it equals the last state.
    fn send_desired(&mut self, mut desired: Desired) {
        if let Some(last) = &self.outputs.desired {
            // Reuse the `Arc` of each network that equals its last state. The data plane and DNS
            // compare pointers first, and can then skip the network cheaply.
            for (id, network) in &mut desired.networks {
                if let Some(same) = last.networks.get(id).filter(|same| *same == network) {
                    *network = Arc::clone(same);
                }
            }
            if **last == desired {
                return;
            }
        }

        let desired = Arc::new(desired);
        self.outputs.desired = Some(Arc::clone(&desired));
        self.effects.push(Effect::Program(desired));
    }

    /// Emits the DNS directory, based on the state that the data plane has applied rather than the
    /// desired state. Does nothing if its inputs have not changed.
    pub(super) fn emit_dns(&mut self) {
        let status = &self.host.data_plane;
        let applied = self.cache.cluster.networks().map(|network| {
            let overlay = status.networks.get(&network.id);
            let services = status.services.networks.get(&network.id);
            Applied {
                network: network.id,
                forwarding: overlay.and_then(|overlay| overlay.in_force.forwarding.clone()),
                services: services.and_then(|services| services.applied.clone()),
            }
        });
        let inputs = Some((self.sources(), applied.collect()));
        if self.outputs.resolved == inputs || self.outputs.mode == Mode::RecordsOnly {
            return;
        }
        self.outputs.resolved = inputs;

        let kernel = Kernel { data_plane: &self.host.data_plane, warming_up: self.is_warming_up() };
        let stale = mem::take(&mut self.store.changes.sandboxes);
        let me = self.config.host.me;
        let durable = self.store.durable();
        if self.outputs.names.update(me, &self.cache.cluster, durable, kernel, &stale) {
            self.effects.push(Effect::Resolve(Arc::new(self.outputs.names.current(durable))));
        }

        #[cfg(any(test, feature = "fixture"))]
        if self.outputs.mode == Mode::Compared {
            self.compare_names(kernel);
        }
    }

    fn sources(&self) -> Sources {
        Sources {
            cluster: Arc::clone(&self.cache.cluster),
            state: self.store.durable().share(),
            provisional: self.is_warming_up(),
        }
    }

    /// Publishes this node's changed records to peers. Records of host-local networks are applied
    /// only locally.
    pub(super) fn publish(&mut self) {
        let stale = self.take_stale_records();
        let durable = self.store.durable();
        let mut fresh = stale_records(
            &stale,
            self.config.host.me,
            &self.host.node,
            durable,
            self.spaces.ipam_records(),
            |id| !self.outputs.hidden.contains(&id),
            &self.outputs.exited,
        );
        if self.outputs.keeps_empty && !stale.is_empty() {
            let published = self.cache.own().public.keys().filter(|key| stale.has_key(**key));
            keep_empty_buckets(&mut fresh.public, published, durable);
        }

        let changed = self.cache.update_own(&stale, fresh);
        let changes = self.publisher.update(changed, &self.cache.own().public);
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
        for network in self.spaces.take_changed() {
            stale.insert(RecordGroup::Allocation(network));
        }

        // An endpoint's bucket is stale if the endpoint has entered or left the set of hidden
        // (unpublished) endpoints, or the set of exited ones.
        let endpoints = &self.store.durable().endpoints;
        let hidden: BTreeSet<_> = self.disconnected_endpoints().collect_tree();
        let toggled = hidden
            .symmetric_difference(&self.outputs.hidden)
            .chain(self.exits.announced.symmetric_difference(&self.outputs.exited));
        for endpoint in toggled.filter_map(|id| Some(&endpoints.get(*id)?.endpoint)) {
            stale.insert(RecordGroup::Bucket(endpoint.network, Bucket::of(endpoint.id)));
        }
        self.outputs.hidden = hidden;
        self.outputs.exited.clone_from(&self.exits.announced);

        // Empty buckets are published only while there is spare quota. Rebuild all records when
        // that changes.
        let keeps_empty = self.has_spare_quota();
        let kept_empty_before = mem::replace(&mut self.outputs.keeps_empty, keeps_empty);
        if kept_empty_before == keeps_empty { stale } else { Stale::All }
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
        let cluster = &self.cache.cluster;
        let state = self.store.state();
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

/// Adds an empty record for each `published` bucket that is missing from `records`, as long as its
/// network exists. Deleting the record would leave a gossip tombstone each time that the last
/// endpoint in a bucket goes away.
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
