//! Schedules the kernel operations that attach and detach endpoints, and applies their results.
//!
//! An endpoint lives as long as its sandbox. If its port (network interface) disappears while the
//! sandbox exists, the port is recreated, and the endpoint is withdrawn from DNS in the meantime.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
    time::Duration,
};

use weft_desired::{AttachSpec, Attached, Prefix};
use weft_model::{
    CollectTree as _, EndpointId, Family, InterfaceName, MacAddr, Network, NetworkId,
};

use super::{
    Controller,
    event::{AttachWork, KernelResult, KernelWork},
    pending::{Operation, Waiter},
};
use crate::{
    projection::gateway_ips,
    refusal::{Refusal, RefusalKind},
    request::{Answer, CreateNetwork, RequestId, Sandbox},
    state::{EndpointState, LocalEndpoint, LocalState},
};

/// The delay before retrying to reconnect an endpoint that lost its port, or to set a route.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The queued, running and failed kernel operations of this host.
#[derive(Debug, Default)]
pub(crate) struct KernelOps {
    /// Operations that start once the endpoint's state change is on disk.
    due: BTreeMap<EndpointId, Operation>,
    in_flight: BTreeSet<EndpointId>,
    /// Endpoints whose port has disappeared, with the uptime of the next reconnect attempt. An
    /// endpoint stays here during its detach, so that it is not published again.
    lost: BTreeMap<EndpointId, Duration>,
    /// Endpoints whose port disappeared while an operation on it was running.
    gone_in_flight: BTreeSet<EndpointId>,
    /// The last reconnect error of each endpoint in `lost` that has one.
    reconnect_errors: BTreeMap<EndpointId, String>,
    /// Whether a port resync is needed because removal events may have been missed.
    needs_resync: bool,
    /// Network create requests that are waiting for a check of their macvlan parent interface.
    pub(super) parents_checked: BTreeMap<RequestId, (InterfaceName, CreateNetwork)>,
    /// The macvlan parent interfaces in use at the last reconcile pass. `None` before the first
    /// pass.
    pub(super) parents: Option<BTreeSet<InterfaceName>>,
}

impl Operation {
    /// Returns whether this operation applies to an endpoint in `state`. Attaching an `Attached`
    /// endpoint reconnects it.
    fn fits(self, state: EndpointState) -> bool {
        match self {
            Self::Attach => matches!(state, EndpointState::Attaching | EndpointState::Attached),
            Self::Detach => state == EndpointState::Detaching,
        }
    }
}

impl KernelOps {
    /// Rebuilds the queue at start-up: detaches endpoints whose operation was interrupted, and
    /// marks attached endpoints without a port as lost.
    pub(super) fn resume(state: &LocalState, ports: &BTreeSet<EndpointId>) -> Self {
        let mut work = Self { needs_resync: true, ..Self::default() };
        for (id, local) in &state.endpoints.by_id {
            match local.state {
                EndpointState::Attaching | EndpointState::Detaching => {
                    work.due.insert(*id, Operation::Detach);
                }
                EndpointState::Attached if ports.contains(id) => {}
                EndpointState::Attached => drop(work.lost.insert(*id, Duration::ZERO)),
            }
        }
        work
    }

    pub(super) fn attach(&mut self, endpoint: EndpointId) {
        self.due.insert(endpoint, Operation::Attach);
    }

    /// Records the end of an attach. If a port disappeared during the attach, schedules a resync to
    /// find out whether that was the old port or the new one.
    fn end(&mut self, endpoint: EndpointId) {
        self.in_flight.remove(&endpoint);
        self.needs_resync |= self.gone_in_flight.remove(&endpoint);
    }

    /// Returns whether the port of an attached endpoint is currently missing from the kernel.
    pub(crate) fn is_lost(&self, endpoint: EndpointId) -> bool {
        self.lost.contains_key(&endpoint)
    }

    pub(super) fn forget_loss(&mut self, endpoint: EndpointId) {
        self.lost.remove(&endpoint);
    }

    pub(super) fn lost(&self) -> impl Iterator<Item = EndpointId> {
        self.lost.keys().copied()
    }

    pub(super) fn disconnected(&self) -> impl Iterator<Item = (EndpointId, String)> {
        let lost = self.reconnect_errors.iter().filter(|(id, _)| self.is_lost(**id));
        lost.map(|(id, why)| (*id, format!("cannot recreate its lost network interface: {why}")))
    }

    pub(super) fn is_in_flight(&self, endpoint: EndpointId) -> bool {
        self.in_flight.contains(&endpoint)
    }

    /// Schedules a port resync, because port removal events may have been lost.
    pub(super) fn schedule_resync(&mut self) {
        self.needs_resync = true;
    }
}

impl Controller {
    /// Lists the kernel's ports if a resync is scheduled.
    ///
    /// Waits until the data plane has reported on every network with local endpoints, because only
    /// then does it report later port removals itself.
    pub(super) fn resync_ports(&mut self) {
        let plane = &self.host.data_plane.networks;
        let mut endpoints = self.state().endpoints.by_id.values();
        let is_seen = |local: &LocalEndpoint| plane.contains_key(&local.endpoint.network);
        if self.kernel_ops.needs_resync && endpoints.all(is_seen) {
            self.kernel_ops.needs_resync = false;
            self.kernel(KernelWork::ListPorts);
        }
    }

    /// Handles the disappearance of an endpoint's port. An attached endpoint is marked as lost,
    /// unless a kernel operation on it is still running.
    pub(super) fn port_gone(&mut self, id: EndpointId) {
        self.drop_orphan(id);
        if self.kernel_ops.is_in_flight(id) {
            self.kernel_ops.gone_in_flight.insert(id);
        } else if self.state().endpoints.is_attached(id) && !self.kernel_ops.is_lost(id) {
            self.mark_lost(id);
        }
    }

    /// Starts a check of whether the endpoint's sandbox still exists.
    pub(super) fn check_sandbox(&mut self, id: EndpointId) {
        let Some(local) = self.state().endpoints.get(id) else { return };
        let sandbox = local.sandbox.clone();
        let sandbox_id = local.endpoint.sandbox.clone();
        self.kernel(KernelWork::CheckSandbox { endpoint: id, sandbox, id: sandbox_id });
    }

    /// Marks an endpoint as lost and checks its sandbox, to decide between reconnecting and
    /// detaching it.
    fn mark_lost(&mut self, id: EndpointId) {
        self.kernel_ops.lost.insert(id, self.now.uptime + RETRY_DELAY);
        self.check_sandbox(id);
    }

    /// Reconnects a lost endpoint if its sandbox `exists`, and otherwise detaches it.
    fn finish_sandbox(&mut self, id: EndpointId, exists: bool) {
        self.record_sandbox_check(id, exists);
        if !self.state().endpoints.is_attached(id) || !self.kernel_ops.is_lost(id) {
            return;
        }

        let (name, network) = self.log_names(id);
        if exists {
            tracing::warn!(
                name, network, endpoint = %id,
                "endpoint lost its port but its sandbox still exists; reconnecting"
            );
            self.kernel_ops.attach(id);
        } else {
            tracing::info!(name, network, endpoint = %id, "sandbox no longer exists; detaching endpoint");
            self.record_exit(id);
        }
    }

    /// Processes the kernel's list of ports (`present`). Every endpoint and every orphan that is
    /// missing from the list is handled as if its port had just disappeared.
    fn finish_list(&mut self, present: &BTreeMap<NetworkId, BTreeSet<EndpointId>>) {
        let is_there = |local: &LocalEndpoint| {
            let ports = present.get(&local.endpoint.network);
            ports.is_some_and(|ports| ports.contains(&local.endpoint.id))
        };
        let endpoints = self.state().endpoints.by_id.values();
        let missing_endpoints =
            endpoints.filter(|local| !is_there(local)).map(|local| local.endpoint.id);
        let orphans = self.state().endpoints.orphans.keys().copied();
        let missing_orphans =
            orphans.filter(|id| !present.values().any(|ports| ports.contains(id)));

        let without_port: Vec<_> = missing_endpoints.chain(missing_orphans).collect();
        for endpoint in without_port {
            self.port_gone(endpoint);
        }
    }

    /// Starts detaching `endpoint` and responds to `request` when the detach completes.
    pub(super) fn detach(&mut self, request: RequestId, endpoint: EndpointId) {
        self.requests.wait(endpoint, Waiter::Detach(request));
        self.begin_detach(endpoint);
    }

    /// Marks an endpoint as `Detaching`, which withdraws it from peers. Its port is removed next,
    /// and its addresses are released last.
    pub(super) fn begin_detach(&mut self, id: EndpointId) {
        let Some(local) = self.state().endpoints.get(id) else { return };
        if local.state == EndpointState::Detaching {
            return;
        }

        self.local_mut(id).state = EndpointState::Detaching;
        self.remember_addresses(id);
        self.kernel_ops.reconnect_errors.remove(&id);
        self.kernel_ops.due.insert(id, Operation::Detach);
        self.refuse_attach(
            id,
            &Refusal::new(
                RefusalKind::Conflict,
                "attach was interrupted: the endpoint was detached or its network was removed",
            ),
        );
    }

    /// Fails all attach requests for an endpoint, including those whose success response is still
    /// queued.
    fn refuse_attach(&mut self, id: EndpointId, refusal: &Refusal) {
        let queued = self.requests.take_attached(id);
        for request in self.requests.take_waiters(id, Operation::Attach).into_iter().chain(queued) {
            self.answer(request, Err(refusal.clone()));
        }
    }

    /// Retries failed detaches, and reconnects that are due.
    pub(super) fn retry_kernel_work(&mut self) {
        let now = self.now.uptime;
        let is_due = |(_, at): &(&EndpointId, &Duration)| **at <= now;
        let lost: Vec<_> = self.kernel_ops.lost.iter().filter(is_due).map(|(id, _)| *id).collect();
        for id in lost {
            if !self.kernel_ops.in_flight.contains(&id) {
                self.mark_lost(id);
            }
        }

        let detaching = self.state().endpoints.by_id.values();
        let detaching = detaching.filter(|local| local.state == EndpointState::Detaching);
        let ids = detaching.map(|local| local.endpoint.id);
        let stuck: Vec<_> = ids.filter(|id| !self.kernel_ops.is_in_flight(*id)).collect();
        self.kernel_ops.due.extend(stuck.into_iter().map(|id| (id, Operation::Detach)));
        self.start_kernel_work();
    }

    /// Updates the default routes, then starts each queued kernel operation whose endpoint state is
    /// on disk.
    pub(super) fn start_kernel_work(&mut self) {
        self.emit_default_routes();
        for (id, due) in mem::take(&mut self.kernel_ops.due) {
            let fits = |state: &LocalState| {
                state.endpoints.get(id).is_some_and(|local| due.fits(local.state))
            };
            // Drop the operation if the endpoint is gone or its state no longer calls for it.
            if !fits(self.state()) {
                continue;
            }
            // Keep the operation queued until its state change is on disk and no other operation
            // is in its way.
            let is_written = fits(self.store.durable());
            if !is_written || self.must_wait(id, due) {
                self.kernel_ops.due.insert(id, due);
                continue;
            }

            self.kernel_ops.in_flight.insert(id);
            self.routes.invalidate(&self.store.state().endpoints.by_id[&id].endpoint.sandbox);
            let local = &self.state().endpoints.by_id[&id];
            let work = match due {
                Operation::Attach => KernelWork::Attach(Box::new(self.attach_work(local))),
                Operation::Detach => {
                    KernelWork::Detach { network: local.endpoint.network, endpoint: id }
                }
            };
            self.kernel(work);
        }
    }

    /// Returns whether a running operation delays `op`. An attach waits for its whole sandbox,
    /// because its interface name and routes depend on the other endpoints there.
    fn must_wait(&self, id: EndpointId, op: Operation) -> bool {
        let sandbox = |id| self.state().endpoints.get(id).map(|local| &local.endpoint.sandbox);
        match op {
            Operation::Attach => {
                self.kernel_ops.in_flight.iter().any(|other| sandbox(*other) == sandbox(id))
            }
            Operation::Detach => self.kernel_ops.is_in_flight(id),
        }
    }

    pub(super) fn finish(&mut self, result: KernelResult) {
        match result {
            KernelResult::Attached { endpoint, outcome } => self.finish_attach(endpoint, outcome),
            KernelResult::Detached { endpoint, outcome } => self.finish_detach(endpoint, outcome),
            KernelResult::Routed { route, outcome } => {
                self.routes.finish(&route, outcome, self.now.uptime);
            }
            KernelResult::Ports(present) => self.finish_list(&present),
            KernelResult::Sandbox { endpoint, exists } => self.finish_sandbox(endpoint, exists),
            KernelResult::PortsScanned { request, ports, taken } => {
                self.finish_port_scan(request, ports, &taken);
            }
            KernelResult::MacChanged { endpoint, mac } => self.adopt_mac(endpoint, mac),
            KernelResult::Parent { request, outcome } => self.finish_parent(request, outcome),
        }
    }

    /// Adopts and publishes a MAC address that was changed outside weft, unless it conflicts with
    /// another endpoint or the gateway.
    fn adopt_mac(&mut self, id: EndpointId, mac: MacAddr) {
        let Some(local) = self.state().endpoints.get(id) else { return };
        if local.state != EndpointState::Attached {
            return;
        }
        let Some(network) = self.cache.cluster.network(local.endpoint.network).cloned() else {
            return;
        };

        match self.check_mac(&network, id, mac) {
            Ok(()) => self.local_mut(id).endpoint.mac = mac,
            Err(refusal) => {
                let (name, network) = self.log_names(id);
                tracing::warn!(
                    name, network, endpoint = %id, error = %refusal,
                    "endpoint is unreachable: its MAC address was changed to one already in use"
                );
            }
        }
    }

    /// Returns the names of a local endpoint and of its network, as log fields.
    pub(super) fn log_names(&self, id: EndpointId) -> (Option<String>, Option<String>) {
        let endpoint = self.state().endpoints.get(id).map(|local| &local.endpoint);
        let network = endpoint.and_then(|endpoint| self.cache.cluster.network(endpoint.network));
        (
            endpoint.map(|endpoint| endpoint.name.to_string()),
            network.map(|network| network.name.to_string()),
        )
    }

    /// Applies the outcome of an attach. A failed reconnect is retried, whereas a failed first
    /// attach removes the endpoint.
    fn finish_attach(&mut self, id: EndpointId, outcome: Result<Attached, Refusal>) {
        self.kernel_ops.end(id);
        // Ignore the outcome if the endpoint is gone, or if a detach began during the attach. That
        // detach is already queued.
        let state = self.state().endpoints.get(id).map(|local| local.state);
        let Some(state) = state.filter(|state| *state != EndpointState::Detaching) else { return };

        let (name, network) = self.log_names(id);
        match outcome {
            Ok(attached) => {
                self.kernel_ops.lost.remove(&id);
                self.kernel_ops.reconnect_errors.remove(&id);
                let local = self.local_mut(id);
                local.ifname = Some(attached.ifname);
                local.state = EndpointState::Attached;
                tracing::info!(name, network, endpoint = %id, "endpoint attached");

                // Detach the endpoint if all requesters have cancelled, because no client is left
                // to detach it later.
                if self.requests.is_abandoned(id) {
                    return self.begin_detach(id);
                }
                for request in self.requests.take_waiters(id, Operation::Attach) {
                    self.answer(request, Ok(Answer::Endpoint(id)));
                }
            }
            Err(refusal) if state == EndpointState::Attached => {
                tracing::warn!(
                    name, network, endpoint = %id, error = %refusal,
                    "failed to reconnect endpoint; will retry"
                );
                // Retry sooner after the first failure, which often means that the sandbox has just
                // exited.
                let is_first =
                    self.kernel_ops.reconnect_errors.insert(id, refusal.message).is_none();
                let pause = if is_first { RETRY_DELAY / 10 } else { RETRY_DELAY };
                self.kernel_ops.lost.insert(id, self.now.uptime + pause);
            }
            Err(refusal) => {
                self.refuse_attach(id, &refusal);
                self.begin_detach(id);
            }
        }
    }

    /// Applies the outcome of a detach, and responds to the waiting requests. On success, deletes
    /// the endpoint and releases its addresses.
    fn finish_detach(&mut self, id: EndpointId, outcome: Result<(), Refusal>) {
        self.kernel_ops.in_flight.remove(&id);
        self.kernel_ops.gone_in_flight.remove(&id);

        let (name, network) = self.log_names(id);
        if outcome.is_ok()
            && let Some(local) = self.store.end(id)
        {
            let endpoint = &local.endpoint;
            tracing::info!(name, network, endpoint = %id, "endpoint detached");
            self.kernel_ops.lost.remove(&id);
            self.release(Some(endpoint.network), id);
        }
        if let Err(refusal) = &outcome {
            tracing::warn!(
                name, network, endpoint = %id, error = %refusal,
                "failed to detach endpoint; will retry"
            );
        }

        for request in self.requests.take_waiters(id, Operation::Detach) {
            match &outcome {
                Ok(()) => self.answer_done(request),
                Err(refusal) => self.answer(request, Err(refusal.clone())),
            }
        }
    }

    pub(super) fn endpoint_network(&self, local: &LocalEndpoint) -> Option<&Network> {
        let network = self.cache.cluster.network(local.endpoint.network).map(AsRef::as_ref);
        network.or_else(|| self.state().networks.by_id.get(&local.endpoint.network))
    }

    /// Builds the kernel operation that connects `local` to its network.
    fn attach_work(&self, local: &LocalEndpoint) -> AttachWork {
        let endpoint = &local.endpoint;
        let network = self.endpoint_network(local);
        let siblings: Vec<_> = self.state().endpoints.in_sandbox(&endpoint.sandbox).collect();
        let route = self.default_route(local, &siblings);
        let gateways = network.map_or_default(gateway_ips);

        let spec = AttachSpec {
            network: endpoint.network,
            endpoint: endpoint.id,
            sandbox: kernel_sandbox(local),
            ifname: local.ifname.clone(),
            mac: endpoint.mac,
            addresses: endpoint.ips().map(|ip| with_prefix_len(ip, network)).collect(),
            gateways: route.as_ref().map_or_default(|route| route.gateways.clone()),
            mtu: None,
        };

        let has_gateway = network.is_some_and(|network| network.driver.has_gateway());
        // If weft must choose the interface name, it avoids those of the sandbox's other endpoints.
        let is_named_by_weft = matches!(local.sandbox, Sandbox::Pid(_) | Sandbox::Path(_));
        let reserved_ifnames = if is_named_by_weft && local.ifname.is_none() {
            siblings.iter().filter_map(|sibling| sibling.ifname.clone()).collect_tree()
        } else {
            BTreeSet::new()
        };
        AttachWork {
            spec,
            // `spec` already has the gateways, which is enough to add a default route. Pass the
            // route separately only if it must replace the routes of other endpoints.
            default_route: route.filter(|route| !route.displaced.is_empty()),
            reserved_ifnames,
            resolvers: if has_gateway { gateways } else { Vec::new() },
            endpoint: local.clone(),
        }
    }
}

/// Returns `ip` with the prefix length of its subnet, or as a single address if that is unknown.
fn with_prefix_len(ip: IpAddr, network: Option<&Network>) -> Prefix {
    let single = if Family::of(ip) == Family::V4 { 32 } else { 128 };
    let pool = network.and_then(|network| network.pool_of(ip));
    Prefix { ip, len: pool.map_or(single, |pool| pool.subnet.prefix_len()) }
}

/// Returns the place to which the data plane moves the interface of `local`.
fn kernel_sandbox(local: &LocalEndpoint) -> weft_desired::Sandbox {
    match &local.sandbox {
        Sandbox::Pid(pid) => weft_desired::Sandbox::Pid(*pid),
        Sandbox::Path(path) => weft_desired::Sandbox::Path(path.clone()),
        // The container engine moves the interface only on the first attach, so a reconnect must move
        // it directly.
        Sandbox::Engine(path) if local.state == EndpointState::Attached => {
            weft_desired::Sandbox::Path(path.clone())
        }
        Sandbox::Engine(_) => weft_desired::Sandbox::Engine,
        Sandbox::Host => weft_desired::Sandbox::Host,
    }
}
