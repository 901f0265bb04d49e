//! The control task's event loop.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::{broadcast, mpsc, oneshot, watch},
    time::{Instant, Interval},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_control::{
    CheckResults, Controller, Effect, Event, Fork, KernelResult, Now,
    limits::MAX_RECORD_BYTES,
    projection::gateway_ips,
    request::{Answer, Request, RequestId},
};
use weft_desired::{Desired, PortLost};
use weft_dns::Directory;
use weft_gossip::{ClusterView, Gossip, PublishError};
use weft_model::{Chain, Key, NetworkId, Node, SandboxId};
use weft_storage::off_worker;
use weft_tunnel::TunnelStatus;
use weft_vxlan::{DataPlane, HostPorts, Parents, Status};

use super::{
    Control, REQUEST_CAPACITY, Reply, Snapshots, StateFile, kernel::Kernel, paths::PathWatcher,
};
use crate::{
    dns::{Listeners, sandboxes::SandboxListeners},
    findings::Findings,
    host::{clock, underlay::Refresh},
    snapshots::{Feeds, Input},
};

/// The interval of the core's timer event, which expires quarantines and retries failed work.
const TICK: Duration = Duration::from_millis(500);

// A record within the core's limit must fit in a gossip value, in base64 and with its envelope.
const _: () = assert!(MAX_RECORD_BYTES * 4 / 3 + 1024 <= weft_gossip::MAX_VALUE_BYTES);

/// Channels on which other subsystems send events to the core.
pub struct Inputs {
    /// This node's own record, kept current by the underlay watcher.
    pub node: watch::Receiver<Node>,
    /// The health check results of local endpoints.
    pub verdicts: watch::Receiver<Arc<CheckResults>>,
    /// Local sandboxes that no process or mount refers to any more.
    pub ended: mpsc::Receiver<SandboxId>,
}

/// The subsystems that execute the core's effects.
pub struct Outputs {
    pub gossip: Gossip,
    pub plane: DataPlane,
    pub listeners: Listeners,
    pub sandbox_listeners: SandboxListeners,
    pub host_ports: HostPorts,
    /// The host interfaces that macvlan networks use as parents.
    pub parents: Parents,
    pub file: StateFile,
    /// The desired kernel state. `None` until the core has computed it for the first time.
    pub desired: watch::Sender<Option<Arc<Desired>>>,
    pub directory: watch::Sender<Arc<Directory>>,
    /// The directory that the DNS server is using. It changes once an update to `directory` has
    /// taken effect.
    pub served: watch::Receiver<Arc<Directory>>,
}

/// The task that owns the [`Controller`], feeds it events and executes its effects.
pub struct Task {
    core: Controller,
    started: Instant,
    inputs: Inputs,
    outputs: Outputs,
    kernel: Kernel,
    view: watch::Receiver<Arc<ClusterView>>,
    data_plane: watch::Receiver<Arc<Status>>,
    paths: PathWatcher,
    requests: mpsc::Receiver<(Request, Reply)>,
    forks: mpsc::Receiver<oneshot::Sender<Fork>>,
    underlay: Option<mpsc::Sender<Refresh>>,
    results: mpsc::Receiver<KernelResult>,
    write_results: mpsc::Receiver<WriteResult>,
    write_result_sender: mpsc::Sender<WriteResult>,
    replies: BTreeMap<RequestId, Reply>,
    next_request: u64,
    snapshots: Feeds,
    /// The effects that the core returned during [`resolve_first`](Self::resolve_first), other than
    /// DNS updates. [`run`](Self::run) executes them when it starts.
    deferred: Vec<Effect>,
    tracker: TaskTracker,
}

/// The result of writing the state file, with the error message on failure.
type WriteResult = Result<(), String>;

/// The reason why the task woke up.
enum Wake {
    Event(Event),
    Request(Request, Reply),
    Fork(oneshot::Sender<Fork>),
    /// An endpoint's bridge port disappeared. `None` if the channel lagged and the port is unknown.
    Lost(Option<PortLost>),
    /// A sandbox no longer exists.
    Ended(SandboxId),
    Tick,
    Stop,
}

impl Task {
    /// Creates the task, its request handle and its snapshot channel. Call [`run`](Self::run) to
    /// start it.
    pub(crate) fn new(
        core: Controller,
        inputs: Inputs,
        outputs: Outputs,
        tracker: &TaskTracker,
        findings: Findings,
    ) -> (Self, Control, Snapshots) {
        let (request_sender, requests) = mpsc::channel(REQUEST_CAPACITY);
        let (fork_sender, forks) = mpsc::channel(1);
        let (snapshots, subscriptions) = Feeds::new(core.snapshot());
        let control = Control {
            requests: request_sender,
            forks: fork_sender,
            host_ports: outputs.host_ports.clone(),
            parents: outputs.parents.clone(),
            subscriptions,
            findings,
            initial_connections: Default::default(),
        };

        let (results_sender, results) = mpsc::channel(256);
        let kernel = Kernel {
            plane: outputs.plane.clone(),
            host_ports: outputs.host_ports.clone(),
            parents: outputs.parents.clone(),
            listeners: outputs.listeners.clone(),
            sandbox_listeners: outputs.sandbox_listeners.clone(),
            results: results_sender,
            findings: control.findings.clone(),
            tracker: tracker.clone(),
        };

        let (write_result_sender, write_results) = mpsc::channel(1);
        let task = Self {
            core,
            started: Instant::now(),
            view: outputs.gossip.view(),
            data_plane: outputs.plane.status(),
            paths: PathWatcher::default(),
            inputs,
            outputs,
            kernel,
            requests,
            forks,
            underlay: None,
            results,
            write_results,
            write_result_sender,
            replies: BTreeMap::new(),
            next_request: 0,
            snapshots,
            deferred: Vec::new(),
            tracker: tracker.clone(),
        };
        let snapshots = control.follow(Input::Everything);
        (task, control, snapshots)
    }

    /// Sets the channel for asking the underlay watcher to read the host's routes and addresses
    /// again.
    pub(crate) fn set_underlay(&mut self, underlay: mpsc::Sender<Refresh>) {
        self.underlay = Some(underlay);
    }

    /// Sets the status of the encrypted tunnel, if this host has one.
    pub(crate) fn set_tunnel(&mut self, tunnel: Option<watch::Receiver<Arc<TunnelStatus>>>) {
        self.paths.tunnel = tunnel;
    }

    /// Passes the stored names to the DNS server, and listens on the gateways that already exist.
    /// The core's other effects wait for [`run`](Self::run).
    pub(crate) async fn resolve_first(&mut self) {
        let now = Now { uptime: Duration::ZERO, unix: clock::unix_seconds() };
        let view = Arc::clone(&self.view.borrow_and_update());
        let mut effects = self.core.step(now, Event::View(view));
        if effects.is_empty() {
            effects = self.core.step(now, Event::Tick);
        }

        for effect in effects {
            match effect {
                Effect::Resolve(_) => drop(self.execute(effect).await),
                _ => self.deferred.push(effect),
            }
        }

        let snapshot = self.snapshots.latest();
        for id in snapshot.state.endpoints.networks() {
            if let Some(network) = snapshot.cluster.network(id)
                && network.driver.has_gateway()
            {
                // Ignore a failure, because `listen` tries again once the network is set up.
                let _ = self.outputs.listeners.listen(id, &gateway_ips(network)).await;
            }
        }
    }

    /// Processes events until `stop` is cancelled.
    pub async fn run(mut self, mut lost: broadcast::Receiver<PortLost>, stop: CancellationToken) {
        self.started = Instant::now();
        let deferred = std::mem::take(&mut self.deferred);
        self.execute_all(deferred).await;
        let view = Arc::clone(&self.view.borrow_and_update());
        self.step(Event::View(view)).await;
        self.step(Event::Tick).await;

        let mut listening = self.listen();
        let mut tick = clock::every(TICK);
        loop {
            let wake = self.next_wake(&mut lost, &mut tick, &stop).await;
            self.cancel_abandoned().await;

            // Any event may call for another DNS listener. Clear the flag, so that the ticks check
            // the listeners again until all of them are open.
            if !matches!(wake, Wake::Tick) {
                listening = false;
            }
            match wake {
                Wake::Stop => return,
                Wake::Event(event) => self.step(event).await,
                Wake::Request(request, reply) => self.begin_request(request, reply).await,
                Wake::Fork(reply) => {
                    self.refresh_node().await;
                    drop(reply.send(self.core.fork()));
                }
                Wake::Lost(Some(lost)) => self.step(Event::PortGone(lost.endpoint)).await,
                // Notifications were missed, so list all ports to find the lost ones.
                Wake::Lost(None) => self.kernel.begin(weft_control::KernelWork::ListPorts),
                Wake::Ended(sandbox) => self.end_sandbox(sandbox).await,
                Wake::Tick => {
                    if !listening {
                        listening = self.listen();
                    }
                    self.report_paths().await;
                    self.step(Event::Tick).await;
                }
            }
        }
    }

    /// Waits for the next input.
    async fn next_wake(
        &mut self,
        lost: &mut broadcast::Receiver<PortLost>,
        tick: &mut Interval,
        stop: &CancellationToken,
    ) -> Wake {
        // Every `select!` branch is cancel-safe, and no branch handler awaits.
        tokio::select! {
            () = stop.cancelled() => Wake::Stop,
            Some(written) = self.write_results.recv() => Wake::Event(Event::Disk(written)),
            Some(result) = self.results.recv() => Wake::Event(Event::Kernel(result)),
            request = self.requests.recv() => match request {
                Some((request, reply)) => Wake::Request(request, reply),
                None => Wake::Stop,
            },
            Some(reply) = self.forks.recv() => Wake::Fork(reply),
            changed = self.view.changed() => match changed {
                Ok(()) => Wake::Event(Event::View(Arc::clone(&self.view.borrow_and_update()))),
                Err(_) => Wake::Stop,
            },
            Ok(()) = self.inputs.node.changed() => {
                Wake::Event(Event::Node(self.inputs.node.borrow_and_update().clone()))
            }
            Ok(()) = self.inputs.verdicts.changed() => {
                let verdicts = Arc::clone(&self.inputs.verdicts.borrow_and_update());
                Wake::Event(Event::CheckResults(verdicts))
            }
            Ok(()) = self.data_plane.changed() => {
                let status = Arc::clone(&self.data_plane.borrow_and_update());
                Wake::Event(Event::DataPlane(status))
            }
            lost = lost.recv() => Wake::Lost(lost.ok()),
            Some(sandbox) = self.inputs.ended.recv() => Wake::Ended(sandbox),
            _ = tick.tick() => Wake::Tick,
        }
    }

    async fn begin_request(&mut self, request: Request, reply: Reply) {
        if matches!(request, Request::CreateNetwork(_)) {
            self.refresh_node().await;
        }
        let id = self.next_request_id();
        self.replies.insert(id, reply);
        self.step(Event::Request(id, request)).await;
    }

    /// Reports the ports of an exited sandbox as gone, without waiting for the kernel to do so.
    async fn end_sandbox(&mut self, sandbox: SandboxId) {
        let state = Arc::clone(&self.snapshots.latest().state);
        let endpoints = state.endpoints.by_id.values().map(|local| &local.endpoint);
        for endpoint in endpoints.filter(|endpoint| endpoint.sandbox == sandbox) {
            self.step(Event::PortGone(endpoint.id)).await;
        }
    }

    async fn report_paths(&mut self) {
        let snapshot = self.snapshots.latest();
        let uptime = self.started.elapsed();
        if let Some(paths) = self.paths.poll(&self.outputs.plane, &snapshot, uptime) {
            self.step(Event::Paths(paths)).await;
        }
    }

    /// Passes the host's current routes to the core, which checks new subnets against them. The
    /// watcher's last poll is not enough, because it may include the route of a bridge that was
    /// just deleted to make way for the new network.
    async fn refresh_node(&mut self) {
        let (reply, observed) = oneshot::channel();
        if let Some(underlay) = &self.underlay
            && underlay.send(reply).await.is_ok()
            && let Ok(Node { routes, addresses, .. }) = observed.await
        {
            let node = Node { routes, addresses, ..self.inputs.node.borrow_and_update().clone() };
            self.step(Event::Node(node)).await;
        }
    }

    fn next_request_id(&mut self) -> RequestId {
        self.next_request += 1;
        RequestId(self.next_request)
    }

    /// Cancels the requests whose callers have stopped waiting for a response.
    async fn cancel_abandoned(&mut self) {
        let closed = self.replies.iter().filter(|(_, reply)| reply.is_closed());
        let closed: Vec<RequestId> = closed.map(|(id, _)| *id).collect();
        for id in closed {
            self.replies.remove(&id);
            self.step(Event::Cancelled(id)).await;
        }
    }

    async fn step(&mut self, event: Event) {
        let now = Now { uptime: self.started.elapsed(), unix: clock::unix_seconds() };
        let effects = self.core.step(now, event);
        self.execute_all(effects).await;
    }

    async fn execute_all(&mut self, effects: Vec<Effect>) {
        let mut follow_ups = Vec::new();
        for effect in effects {
            follow_ups.extend(self.execute(effect).await);
        }
        for event in follow_ups {
            Box::pin(self.step(event)).await;
        }
    }

    /// Executes one effect. Returns an event for the core if the outcome is known immediately.
    async fn execute(&mut self, effect: Effect) -> Option<Event> {
        match effect {
            Effect::Persist(state) => {
                let file = self.outputs.file.clone();
                let written = self.write_result_sender.clone();
                self.tracker.spawn(async move {
                    let outcome = off_worker(move || file.write(&state)).await;
                    let _ = written.send(outcome.map_err(|error| Chain(&error).to_string())).await;
                });
            }
            Effect::Publish(changes) => {
                let keys: Vec<Key> = changes.iter().map(|(key, _)| *key).collect();
                let result = self.outputs.gossip.publish(changes).await;
                let outcomes = keys.into_iter().map(|key| (key, outcome_for(key, &result)));
                return Some(Event::Published(outcomes.collect()));
            }
            Effect::Program(desired) => drop(self.outputs.desired.send_replace(Some(desired))),
            Effect::Resolve(directory) => {
                // Wait until DNS serves the names, because a response to an attach may follow, and its
                // client expects the name to resolve.
                self.outputs.served.mark_unchanged();
                self.outputs.directory.send_replace(directory);
                // Ignore the error, which occurs only during shutdown.
                let _ = self.outputs.served.changed().await;
            }
            Effect::Show(snapshot) => {
                self.outputs.listeners.retain(&snapshot.state.endpoints.networks());
                self.snapshots.publish(&snapshot);
            }
            Effect::Kernel(work) => self.kernel.begin(work),
            Effect::Answer(id, answer) => {
                let reply = self.replies.remove(&id)?;
                let undelivered = reply.send(answer).err();
                // Release a reserved address if the caller has stopped waiting for it.
                if let Some(Ok(Answer::Reservation(reservation))) = undelivered {
                    let release = Request::Release(reservation.id);
                    return Some(Event::Request(self.next_request_id(), release));
                }
            }
        }
        None
    }

    /// Starts DNS listeners on the gateways of all networks with local endpoints. This also
    /// replaces sockets that were lost when a network's namespace was deleted externally.
    ///
    /// Returns `true` if all listeners were already running.
    fn listen(&self) -> bool {
        let snapshot = self.snapshots.latest();
        let plane = Arc::clone(&self.data_plane.borrow());
        let is_programmed = |id: &NetworkId| {
            plane.networks.get(id).is_some_and(|network| network.in_force.forwarding.is_some())
        };
        let failed = self.outputs.listeners.faults();

        let mut were_all_running = true;
        for id in snapshot.state.endpoints.networks().into_iter().filter(is_programmed) {
            let Some(network) = snapshot.cluster.network(id) else { continue };
            let gateways = gateway_ips(network);
            // Retry after a failure even if the sockets are serving, as they are when the namespace
            // was only remounted. The retry clears the recorded failure.
            let is_up =
                !failed.contains_key(&id) && self.outputs.listeners.is_serving(id, &gateways);
            if !network.driver.has_gateway() || is_up {
                continue;
            }

            were_all_running = false;
            let listeners = self.outputs.listeners.clone();
            let name = network.name.clone();
            self.tracker.spawn(async move { listeners.keep_listening(id, &name, &gateways).await });
        }
        were_all_running
    }
}

/// Extracts the outcome for one key from the result of publishing a batch.
fn outcome_for(key: Key, batch: &Result<(), PublishError>) -> Result<(), String> {
    match batch {
        Ok(()) => Ok(()),
        Err(PublishError::Refused(refused)) => {
            let error = refused.0.iter().find(|error| error.key() == key);
            error.map_or(Ok(()), |error| Err(error.to_string()))
        }
        Err(error) => Err(error.to_string()),
    }
}
