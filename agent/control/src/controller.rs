//! The node's state machine: takes an [`Event`] and returns [`Effect`]s.
//!
//! The controller never blocks, reads a clock, gathers entropy or calls the kernel, so a test can
//! simulate a whole cluster in one process.
//!
//! Requests and gossip updates change the in-memory state immediately, but a change becomes visible
//! only after it is persisted. Gossip records, the desired kernel state, kernel operations and
//! responses are all derived from [`Durable`](crate::Durable) state. The exceptions are the health
//! and the exits of containers, which are published without waiting for the disk. DNS returns an
//! endpoint's address only after the data plane reports a path to the endpoint.

mod address_space;
mod record_limits;
mod outdated_nodes;
mod conflicts;
mod default_route;
mod drain;
mod exits;
mod health;
mod withdrawals;
mod dry_run;
mod waived_vips;
mod cluster_cache;
mod endpoint_lifecycle;
mod exposure;
mod floating;
mod future_revisions;
mod host_ports;
mod listings;
mod networks;
mod orphans;
mod outputs;
mod policies;
mod replication;
mod absences;
mod keepers;
mod requests;
mod port_changes;
mod service_batch;
mod services;
mod bare_names;
mod attach;
mod previous_addresses;
mod lookup;
mod macvlan;
mod pending;
mod port_scan;
pub(crate) mod event;
pub(crate) mod store;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_desired::Status;
use weft_ipam::{RestoreError, Timing};
use weft_model::{CollectTree as _, DnsName, EndpointId, Key, NetworkId, Node, Record};

use self::{
    absences::Absences,
    address_space::AddressSpaces,
    cluster_cache::ClusterCache,
    default_route::Routes,
    endpoint_lifecycle::KernelOps,
    exits::Exits,
    outputs::{Outputs, Pass},
    pending::{PendingRequest, WaitReason},
    requests::Requests,
    withdrawals::probation::Probation,
};
pub use self::{
    dry_run::{DryRun, Fork},
    exposure::HOST_SANDBOX,
};
use self::{
    event::{CheckResults, Effect, Event, KernelWork, Now, Snapshot},
    store::{Store, Write},
};
use crate::{
    projection::{HostContext, NatSettings},
    records::{
        peer_cache::PeerCache,
        publisher::{Publisher, bounded},
    },
    request::{Answer, Mark, Request, RequestId},
    state::{LocalState, Orphan},
};

/// The maximum time a request waits for an address or port that may become available.
const GRANT_DEADLINE: Duration = Duration::from_secs(5);

/// The maximum time a request waits for a reachable block owner that has free addresses. Such an
/// owner is normally only slow, but one that cannot write its state never responds.
const DELEGATION_DEADLINE: Duration = Duration::from_mins(1);
/// The maximum time a request waits for an unknown network, which another node may have just
/// created.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum interval between reconcile passes on an idle node. Periodic passes expire address
/// quarantines and retry failed operations.
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of reconcile rounds per event, chosen to exceed any chain of follow-up
/// changes. Remaining work waits for the next event.
const MAX_ROUNDS: usize = 8;

/// Controller settings that are fixed for the lifetime of the agent.
#[derive(Clone, Debug)]
pub struct Config {
    pub host: HostContext,
    pub timing: Timing,
    /// The time a network stays in the kernel after its last local container detaches.
    pub keep_unused: Duration,
    /// The cluster's DNS domain.
    pub domain: DnsName,
    /// The reason this host cannot join encrypted networks, or `None` if it can.
    pub encryption_missing: Option<String>,
    /// The seed for generating ids. Must be unique to each node and each agent start.
    pub seed: [u8; 32],
}

/// The persisted and observed state that a [`Controller`] starts from.
#[derive(Debug)]
pub struct Start {
    /// The node state loaded from disk.
    pub state: LocalState,
    /// The peer records cached by the previous agent run.
    pub peers: PeerCache,
    /// This host's node record.
    pub node: Node,
    /// The endpoints whose port (network interface) exists in the kernel.
    pub ports: BTreeSet<EndpointId>,
    /// The subset of `ports` created by a previous identity of this host. Contains all ports if the
    /// state is new.
    pub orphans: BTreeMap<EndpointId, Orphan>,
    /// The kernel's boot id (`/proc/sys/kernel/random/boot_id`), used to detect a reboot.
    pub boot: String,
}

/// The deterministic state machine that makes all control-plane decisions of one node.
#[derive(Debug)]
pub struct Controller {
    config: Config,
    nat: NatSettings,
    now: Now,
    random: StdRng,
    store: Store,
    spaces: AddressSpaces,
    cache: ClusterCache,
    absences: Absences,
    publisher: Publisher,
    host: Host,
    requests: Requests,
    kernel_ops: KernelOps,
    routes: Routes,
    exits: Exits,
    probation: Probation,
    outputs: Outputs,
    /// In a dry run, a network whose automatic VIPs are certain to be available. They get a
    /// placeholder instead of an address.
    assumes_vips_in: Option<NetworkId>,
    effects: Vec<Effect>,
}

/// The latest observed state of this host.
#[derive(Clone, Debug)]
struct Host {
    node: Node,
    data_plane: Arc<Status>,
    check_results: Arc<CheckResults>,
}

/// The outputs that must be recomputed after an event.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Scope {
    Nothing,
    /// Only the DNS directory, because the data plane status changed.
    Names,
    Everything,
}

impl Controller {
    /// Restores the controller from the state of the previous agent run. The first [`Event::Tick`]
    /// returns the start-up effects. `nat` has the range of the containers' NAT addresses.
    ///
    /// # Errors
    ///
    /// Fails if the stored IPAM state belongs to another node or was written by a newer version.
    pub fn restore(
        config: Config,
        nat: NatSettings,
        start: Start,
        now: Now,
    ) -> Result<Self, RestoreError> {
        let Start { mut state, peers, node, ports, orphans, boot } = start;
        state.endpoints.orphans.extend(orphans);
        let me = config.host.me;
        state.resume(&ports, boot, now.unix);

        let spaces = AddressSpaces::restore(&state, me, config.timing, now.unix)?;
        let adopted =
            ports.iter().filter_map(|id| Some(state.endpoints.get(*id)?.endpoint.network));
        let outputs = Outputs::new(&config, nat.clone(), adopted.collect_tree());
        let cache = ClusterCache::new(me, peers, &state, now.unix);
        let kernel_ops = KernelOps::resume(&state, &ports);

        let mut controller = Self {
            now,
            random: StdRng::from_seed(config.seed),
            store: Store::new(Arc::new(state)),
            spaces,
            cache,
            absences: Absences::default(),
            publisher: Publisher::default(),
            host: Host {
                node: bounded(node),
                data_plane: Arc::default(),
                check_results: Arc::default(),
            },
            requests: Requests::default(),
            kernel_ops,
            routes: Routes::default(),
            exits: Exits::default(),
            probation: Probation::new(me),
            outputs,
            assumes_vips_in: None,
            effects: Vec::new(),
            config,
            nat,
        };

        // Build this node's records, but discard the effect that would publish them, because the
        // caller starts gossip with the result of `Self::records`. `write_all` makes the first
        // reconcile pass publish them again, which shows whether gossip has accepted them.
        controller.publish();
        controller.effects.clear();
        controller.publisher.write_all();

        // Derive the cluster now, so that the first snapshot includes this node.
        controller.refresh_cluster();
        controller.remember_ended();
        Ok(controller)
    }

    /// Returns this node's public records, which seed gossip at start-up.
    pub fn records(&self) -> &BTreeMap<Key, Record> {
        self.publisher.records()
    }

    /// Applies `event` and returns the resulting effects, which the caller must execute in order.
    pub fn step(&mut self, now: Now, event: Event) -> Vec<Effect> {
        self.now = now;
        match self.apply_event(event) {
            Scope::Nothing => {}
            Scope::Names => self.emit_dns(),
            Scope::Everything => self.reconcile(),
        }
        mem::take(&mut self.effects)
    }

    /// Updates the in-memory state for `event`, and returns which outputs must be recomputed.
    fn apply_event(&mut self, event: Event) -> Scope {
        match event {
            Event::Request(id, request) => self.request(id, request),
            Event::Cancelled(id) => self.cancel(id),
            Event::Disk(Ok(())) => {
                self.store.written();
                self.spaces.written();
            }
            Event::Disk(Err(reason)) => self.roll_back(reason),
            Event::Published(outcomes) => {
                if !self.publisher.finish(outcomes, self.now.uptime) {
                    return Scope::Nothing;
                }
            }
            Event::View(view) => {
                let before = Arc::clone(&self.cache.cluster);
                if !self.cache.set_view(self.config.host.me, view) {
                    return Scope::Nothing;
                }
                self.inherit_from_removed(&before);
            }
            Event::Node(node) => self.host.node = bounded(node),
            Event::CheckResults(results) => self.host.check_results = results,
            Event::DataPlane(status) => return self.follow_data_plane(status),
            Event::Paths(paths) => self.cache.set_paths(paths, self.now.uptime),
            Event::Kernel(result) => self.finish(result),
            Event::PortGone(endpoint) => self.port_gone(endpoint),
            Event::Tick => {
                self.retry_kernel_work();
                self.retry_publication();
                if !self.is_due() {
                    return Scope::Nothing;
                }
                self.cache.recheck_future_revisions();
            }
        }
        Scope::Everything
    }

    /// Records a new status of the data plane, and returns which outputs must be recomputed. Most
    /// status changes affect only DNS.
    fn follow_data_plane(&mut self, status: Arc<Status>) -> Scope {
        let before = mem::replace(&mut self.host.data_plane, status);
        self.resync_ports();
        let has_floating_claims = self.record_floating_claims(&before);
        if !has_floating_claims && before.services == self.host.data_plane.services {
            return Scope::Names;
        }

        let has_new_acks = self.acknowledge();
        let has_port_claims = self.record_port_claims();
        let awaits_status = self.outputs.is_handing_over() || self.requests.has_port_changes();
        if has_floating_claims || has_new_acks || has_port_claims || awaits_status {
            Scope::Everything
        } else {
            Scope::Names
        }
    }

    /// Passes a request to its handler, and responds once the change is on disk.
    fn request(&mut self, id: RequestId, request: Request) {
        let done = |()| Answer::Done;
        // Most arms produce a response that is sent below. An arm returns early if its handler
        // sends the response, either later or without waiting for the disk.
        let answer = match request {
            Request::CreateNetwork(request) => return self.begin_create(id, request),
            Request::RemoveNetwork { network, force } => {
                self.remove_network(&network, force).map(done)
            }
            Request::UpdateNetwork { network, update } => {
                self.update_network(&network, update).map(Answer::Network)
            }
            Request::ExtendNetwork { network, more } => {
                self.extend_network(&network, more).map(Answer::Network)
            }
            Request::SetMetrics { network, enabled } => {
                self.set_metrics(&network, enabled).map(Answer::Network)
            }
            Request::SetDockerMode { network, mode } => {
                self.set_docker_mode(&network, mode).map(Answer::Network)
            }
            Request::EncryptNetwork { network } => {
                self.encrypt_network(&network).map(Answer::Network)
            }
            Request::ChooseClearText { network } => {
                self.choose_clear_text(&network).map(Answer::Network)
            }
            Request::DismissConflicts { network } => self.dismiss_conflicts(&network).map(done),
            Request::EndNetwork(network) => {
                self.end_network(network);
                Ok(Answer::Done)
            }

            Request::Attach(request) => {
                return self.enqueue(id, PendingRequest::Attach(Box::new(request)));
            }
            Request::Reserve { network, ask, requesters } => {
                return self.enqueue(id, PendingRequest::Reserve { network, ask, requesters });
            }
            Request::ForgetPredecessor { network, ip } => {
                if let Some(machine) = self.spaces.of_mut(network) {
                    machine.forget_predecessor(ip);
                }
                Ok(Answer::Done)
            }
            Request::Release(reservation) => {
                if !self.state().endpoints.by_id.contains_key(&reservation) {
                    self.release(None, reservation);
                }
                Ok(Answer::Done)
            }

            Request::Describe(endpoint, description) => {
                let admitted = self.check_description_fits(endpoint, &description);
                admitted.and_then(|()| self.describe(endpoint, description)).map(done)
            }
            Request::SetListing(endpoint, listing) => {
                let outcome = self.set_listing(endpoint, listing.as_deref());
                return self.answer_from_memory(id, outcome.map(done));
            }
            Request::SetProjectList(project_list) => self.set_project_list(&project_list).map(done),
            Request::CorrectFloating(readings) => {
                self.correct_floating_claims(&readings);
                Ok(Answer::Done)
            }
            Request::Detach { endpoint, network } => {
                match self.find_local(&endpoint, network.as_deref()) {
                    Ok(endpoint) => return self.detach(id, endpoint),
                    Err(refusal) => Err(refusal),
                }
            }

            Request::Drain { target, draining } => {
                self.drain(&target, draining).map(Answer::Endpoints)
            }
            Request::DrainStopping { endpoints, seconds } => {
                let drained = self.drain_stopping(endpoints, seconds);
                return self.answer_from_memory(id, Ok(Answer::Endpoints(drained)));
            }
            Request::Mark(endpoint, mark) => {
                self.mark(endpoint, mark);
                return self.answer_from_memory(id, Ok(Answer::Done));
            }
            Request::ListedSuccessors => {
                let proven = self.probation.proven_listings();
                return self.answer_from_memory(id, Ok(Answer::Endpoints(proven)));
            }

            Request::Ports(endpoint, requests) => return self.change_ports(id, endpoint, requests),
            Request::Service(order) => {
                return self.enqueue(id, PendingRequest::Service(Box::new(order)));
            }
            Request::Services(orders) => return self.enqueue_services(id, orders),
            Request::Expose { network, addresses } => return self.expose(id, network, addresses),
            Request::Hide { network } => return self.hide(id, &network),

            Request::AddPolicy { network, policy, owner } => {
                self.add_policy(&network, &policy, owner.as_ref()).map(Answer::Policy)
            }
            Request::RemovePolicy { network, name } => {
                self.remove_policy(&network, &name).map(done)
            }
            Request::NoteEnded { network, name } => self.note_ended(&network, &name).map(done),
            // A batch stops at its first refusal, and reports how many changes succeeded.
            Request::AddPolicies { network, policies, owner, later } => {
                self.add_policies(&network, &policies, &owner, later).map(Answer::Made)
            }
            Request::RemovePolicies { network, names } => {
                let remove = |name| self.remove_policy(&network, name).ok();
                Ok(Answer::Made(names.iter().map_while(remove).count()))
            }

            Request::Usage => {
                let usage = self.spaces.usage(self.now.unix);
                return self.effects.push(Effect::Answer(id, Ok(Answer::Usage(usage))));
            }
        };
        self.answer(id, answer);
    }

    fn mark(&mut self, endpoint: EndpointId, mark: Mark) {
        match mark {
            Mark::Paused(is_paused) => self.record_pause(endpoint, is_paused),
            Mark::Exited => self.record_exit(endpoint),
            Mark::Withdrawal { role, successor } => {
                self.record_withdrawal(endpoint, &role, successor)
            }
        }
    }

    /// Returns whether a tick needs a full reconcile pass. Walking every endpoint on every tick
    /// (twice a second) would be too expensive.
    fn is_due(&self) -> bool {
        let last_pass = self.outputs.last_pass;
        let is_idle_pass_due =
            self.now.uptime.saturating_sub(last_pass.uptime) >= MAX_IDLE_INTERVAL;
        last_pass.warming_up
            || is_idle_pass_due
            || self.has_pending_work()
            || self.has_expired_timer()
    }

    /// Returns whether a request, a released address or an unused VIP awaits the next pass.
    fn has_pending_work(&self) -> bool {
        self.requests.is_waiting() || self.spaces.has_released() || self.has_unused_vips()
    }

    /// Returns whether any deadline that a reconcile pass handles has passed.
    fn has_expired_timer(&self) -> bool {
        let uptime = self.now.uptime;
        self.cache.has_reach_timeout(uptime)
            || self.store.is_lagging(uptime)
            || self.probation.is_due(uptime)
            || self.state().endpoints.stopping.values().any(|until| *until < self.now.unix)
            || !self.expired_learning().is_empty()
            || self.outputs.has_expired_idle_network(uptime, self.config.keep_unused)
    }

    /// Updates all outputs from the local state and the cluster's records.
    fn reconcile(&mut self) {
        let warming_up = self.is_warming_up();
        // Derive the cluster again when the warm-up (the wait for peers' records after a start)
        // ends. The choice of the nodes that store each network's definition depends on the
        // warm-up.
        if self.outputs.last_pass.warming_up != warming_up {
            self.cache.invalidate();
        }
        self.outputs.last_pass = Pass { uptime: self.now.uptime, warming_up };

        // Run several rounds, because one can create work for the next: the node may delegate a
        // block to itself, or release an address that a pending request needs.
        for _ in 0..MAX_ROUNDS {
            // Derive the cluster first, because most of the steps below read it.
            self.refresh_cluster();
            self.record_failovers();
            self.record_check_results();
            self.follow_exits();
            self.record_withdrawals();

            self.expire_drains();
            self.expire_learning();
            self.drop_stale_listings();
            self.drop_removed_networks();

            // Take in the delegated blocks first, so that waiting requests can use them in this
            // round. Then reserve the orphans' addresses, before a request can be given one.
            self.step_spaces();
            self.reserve_for_orphans();
            self.grant_pending();
            // Elect after all steps that begin an attach or a detach, and before the write. An
            // attach makes only a provisional choice, which must not reach the disk.
            self.elect_default_routes();
            self.release_unused_vips();
            self.acknowledge();

            // Write after the steps above, so that one write stores all their changes, including
            // the drain acks. The outputs derive from the durable state, so they show those changes
            // only in the pass that follows the write. Health and exits are the exception, and must
            // be recorded above to go out in this round.
            self.write();
            self.emit_outputs();

            // Both steps compare the data plane's status with the desired state, so they follow
            // `emit_outputs`. Against the previous desired state, a port change would count as
            // applied before the kernel has it. Their own changes need the next round's write.
            let ports_cleared = self.answer_port_changes();
            let has_new_acks = self.acknowledge();
            let needs_another_round = ports_cleared
                || has_new_acks
                || self.cache.is_stale()
                || self.spaces.has_released();
            if !needs_another_round {
                break;
            }
        }

        // Emit the names once the rounds have settled, and before the responses, because the client
        // of an attach expects its name to resolve.
        self.emit_dns();
        self.resync_ports();
        // Start kernel work after `emit_outputs`, because the data plane accepts an attach only for
        // a network in its desired state.
        self.start_kernel_work();
        // Write once more, because a response is held until all earlier changes are on disk. The
        // last round may have queued a response after its own write, and no other event would start
        // the next write.
        self.write();
        // Publish the snapshot first, because a client may query the state as soon as it has its
        // response.
        self.effects.push(Effect::Show(Arc::new(self.snapshot())));
        self.send_answers();
    }

    /// Starts persisting pending changes, unless a write is already in flight.
    fn write(&mut self) {
        if self.store.is_writing() {
            return;
        }
        let store = &mut self.store;
        self.spaces.stage(|network, space| {
            store.state_mut().spaces.insert(network, space.clone());
        });

        match store.write(self.now.uptime, self.requests.is_waiting_for_disk()) {
            Write::Begin(state) => self.effects.push(Effect::Persist(state)),
            Write::Done => self.spaces.written(),
            Write::Later => {}
        }
    }

    /// Rolls back to the durable state after a failed write and fails the requests that were
    /// waiting for it. Later passes rediscover the cluster and kernel changes that the rollback
    /// discards.
    fn roll_back(&mut self, reason: String) {
        tracing::warn!(
            reason,
            "failed to write the agent state; rejecting changes until a write succeeds"
        );
        self.store.refused(self.now.uptime, reason);
        self.spaces.revert(self.store.state(), self.now.unix);
        self.remember_ended();
        self.cache.invalidate();
        self.fail_unwritten();
        self.kernel_ops.schedule_resync();
    }

    fn state(&self) -> &LocalState {
        self.store.state()
    }

    /// Returns a read-only snapshot of the node for status and API consumers.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            me: self.config.host.me,
            cluster: Arc::clone(&self.cache.cluster),
            state: self.store.durable().share(),
            warming_up: self.is_warming_up(),
            disk_failure: self.store.fault(self.now.uptime),
            unpublished: self.publisher.failed().clone(),
            disconnected: self.kernel_ops.disconnected().chain(self.routes.failed()).collect_tree(),
        }
    }

    fn fresh_endpoint_id(&mut self) -> EndpointId {
        EndpointId::from(self.random.random::<[u8; 16]>())
    }

    fn fresh_network_id(&mut self) -> NetworkId {
        NetworkId::from(self.random.random::<[u8; 16]>())
    }

    fn kernel(&mut self, work: KernelWork) {
        self.effects.push(Effect::Kernel(work));
    }
}

#[cfg(test)]
mod tests;
