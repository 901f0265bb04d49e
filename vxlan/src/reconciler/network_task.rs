//! The reconciler task of one network. No other task modifies the network's namespace, except to
//! add [`admissions`](crate::admissions).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{
    sync::{Semaphore, broadcast, mpsc, watch},
    task,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;
use weft_desired::{PortLost, SandboxState};
use weft_model::{Chain, EndpointId, NetworkId, recover};
use weft_tunnel::Tunnel;

use crate::{
    admissions::Registry,
    reconciler::{
        events::{Change, Events, Suspects},
        flow_reading::FlowReading,
        network::{HostResources, NetworkKernel},
        pass::{Command, PassInput, PassJob, PassOutput, fail, refuse},
        schedule::Schedule,
        status::{ObservedState, ServicesPass, Wake},
        target::{RereadScope, Target},
        vni_guard::Guard,
    },
    status::StatusWriter,
    sys::{
        namespace::NamespaceError,
        reconcile::{KernelError, Passes},
    },
};

/// The configuration and channels shared by all network tasks.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) resources: HostResources,
    pub(crate) resync: Duration,
    pub(crate) status: StatusWriter,
    pub(crate) lost: broadcast::Sender<PortLost>,
    pub(crate) admissions: Registry,
    /// The flows that were read from each namespace just before its deletion, queued until the
    /// agent takes them.
    pub(crate) last_flows: watch::Sender<Vec<FlowReading>>,
    pub(crate) guard: watch::Receiver<Guard>,
    /// Limits the first passes that run at once to [`MAX_FIRST_PASSES`].
    pub(crate) first_passes: Arc<Semaphore>,
    /// Notifies the supervisor that a network has been removed and its task can stop.
    pub(crate) idle: mpsc::Sender<NetworkId>,
}

impl Context {
    /// Returns the interval between full resyncs of a network. The interval grows with the number
    /// of networks, whose resyncs would otherwise be a third of an idle agent's work.
    fn resync_interval(&self) -> Duration {
        let networks = u32::try_from(self.status.networks()).unwrap_or(u32::MAX);
        self.resync * networks.div_ceil(NETWORKS_PER_RESYNC).clamp(1, MAX_RESYNC_FACTOR)
    }
}

pub(crate) struct NetworkTask {
    pub(crate) id: NetworkId,
    pub(crate) context: Context,
    pub(crate) target: watch::Receiver<Target>,
    pub(crate) commands: mpsc::Receiver<Command>,
}

/// A network's open namespace and its event subscriptions.
struct Opened {
    kernel: NetworkKernel,
    events: Events,
}

/// The deadlines of a network task.
struct Timers {
    passes: Schedule,
    /// The deadline for the next check for orphaned ports.
    orphans: Instant,
    /// The deadline for the next conntrack sweep.
    sweep: Instant,
    /// The target of the last pass, or `None` if that pass failed. The next pass compares its own
    /// target with it to decide whether a conntrack sweep is needed.
    applied: Option<Target>,
}

/// The event that interrupted the task's wait.
enum Event {
    Stopped,
    Pass(Wake, Option<Command>),
    Kernel(Change),
    Due,
}

impl Timers {
    fn new(resync: Duration) -> Self {
        let passes = Schedule::new(resync);
        Self { orphans: passes.next(), sweep: Instant::now(), applied: None, passes }
    }

    /// Returns the earliest deadline.
    fn next(&self) -> Instant {
        self.passes.next().min(self.orphans).min(self.sweep)
    }

    /// Returns the work whose deadline has passed, and reschedules it.
    fn take_due(&mut self, resync: Duration) -> (Wake, RereadScope) {
        let now = Instant::now();
        let (wake, mut scope) = self.passes.take_due(resync);
        if self.orphans <= now {
            self.orphans = now + resync;
            scope.orphans = true;
        }
        scope.connections = self.sweep <= now;
        (wake, scope)
    }

    /// Clears `applied`, which stays unset unless this pass succeeds. Returns whether the change to
    /// `target` can leave stale conntrack entries, which is assumed if the last pass failed.
    fn begin_pass(&mut self, target: &Target) -> bool {
        self.applied.take().is_none_or(|applied| target.needs_sweep_after(&applied))
    }

    /// Brings the next conntrack sweep forward to at most `delay` from now.
    fn sweep_within(&mut self, delay: Duration) {
        self.sweep = self.sweep.min(Instant::now() + delay);
    }
}

impl NetworkTask {
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut opened = None;
        let mut timers = Timers::new(self.context.resync);
        let scope = RereadScope { all: true, orphans: true, ..RereadScope::default() };
        let mut input = PassInput { command: None, firewall_error: None, wake: Wake::Start, scope };
        let mut broken = self.context.resources.tunnel.as_ref().ok().map(Tunnel::broken);

        loop {
            // Every pass applies the newest desired state.
            if self.target.has_changed().unwrap_or(false) {
                timers.passes.record_desired_change();
            }

            // Wait until the host's firewall rules protect the network's VNI before bringing it up.
            let target = loop {
                let target = self.target.borrow_and_update().clone();
                let Some(network) = &target.network else { break target };
                tokio::select! {
                    () = stop.cancelled() => return,
                    error = Guard::wait_for_rules(&self.context.guard, network.transport.vni()) => {
                        input.firewall_error = error;
                        break target;
                    }
                    // Stop waiting if the target changes, because the host task may skip the older
                    // state.
                    changed = self.target.changed() => match changed {
                        Ok(()) => timers.passes.record_desired_change(),
                        Err(_) => return,
                    },
                }
            };

            opened = Box::pin(self.pass(opened.take(), target, input, &mut timers)).await;
            timers.passes.postpone();

            let Some((wake, scope, command)) =
                self.wait_for_work(&mut opened, &mut broken, &mut timers, &stop).await
            else {
                return;
            };
            input = PassInput { command, firewall_error: None, wake, scope };
        }
    }

    /// Waits for the trigger of the next pass. Returns `None` if the task must stop.
    async fn wait_for_work(
        &mut self,
        opened: &mut Option<Opened>,
        broken: &mut Option<watch::Receiver<BTreeSet<NetworkId>>>,
        timers: &mut Timers,
        stop: &CancellationToken,
    ) -> Option<(Wake, RereadScope, Option<Command>)> {
        loop {
            let due = timers.next();
            // Every branch is cancel-safe, and no handler awaits.
            let event = tokio::select! {
                () = stop.cancelled() => Event::Stopped,
                changed = self.target.changed() => match changed {
                    Ok(()) => {
                        timers.passes.record_desired_change();
                        Event::Pass(Wake::DesiredChanged, None)
                    }
                    Err(_) => Event::Stopped,
                },
                received = self.commands.recv() => match received {
                    Some(command) => Event::Pass(command.wake(), Some(command)),
                    None => Event::Stopped,
                },
                () = tap_lost(broken, self.id) => Event::Kernel(Change::Links),
                change = changes(opened) => Event::Kernel(change),
                () = time::sleep_until(due) => Event::Due,
            };
            match event {
                Event::Stopped => return None,
                Event::Kernel(change) => timers.passes.record_event(change),
                Event::Pass(wake, command) => return Some((wake, RereadScope::default(), command)),
                Event::Due => {
                    let (wake, scope) = timers.take_due(self.context.resync_interval());
                    return Some((wake, scope, None));
                }
            }
        }
    }

    /// Runs one pass, including any command, and publishes the result. Returns the namespace for
    /// the next pass, or `None` if it was deleted or must be opened again.
    async fn pass(
        &self,
        opened: Option<Opened>,
        target: Target,
        mut input: PassInput,
        timers: &mut Timers,
    ) -> Option<Opened> {
        let PassInput { wake, scope, .. } = input;
        let is_desired = target.network.is_some();
        let needs_sweep = timers.begin_pass(&target);

        let Opened { kernel, mut events } =
            self.open_for_pass(opened, is_desired, &mut input.command, timers).await?;
        let job = self.new_job(kernel, &mut events, &target, input);
        let PassOutput { kernel, found, lost, passes, purge, services, next_sweep } =
            self.run_or_abort(job, is_desired, timers).await?;

        self.update_subscriptions(&mut events, &kernel, target.network.as_deref());
        for (endpoint, sandbox) in lost {
            self.report_lost(endpoint, sandbox);
        }

        // Only a network with services needs its conntrack table swept for stale entries.
        if target.services.is_some() {
            self.schedule_sweep(timers, services.as_ref(), scope, next_sweep, needs_sweep);
        } else {
            timers.sweep = Instant::now() + SWEEP_DISABLED;
        }

        let ports = found.ports.clone();
        let has_succeeded = self.publish(timers, &target, wake, found, &passes, services);

        // Delete an undesired network once its last port is gone, or at once on a purge command.
        let is_unused = !is_desired && ports.is_empty();
        if is_unused || purge {
            self.remove_network(Opened { kernel, events }, ports, timers).await;
            return None;
        }

        timers.applied = has_succeeded.then_some(target);
        Some(Opened { kernel, events })
    }

    /// Collects the input for the kernel work of a pass. If the pass is to check the objects that
    /// kernel notifications have named, takes those suspects from `events`.
    fn new_job(
        &self,
        kernel: NetworkKernel,
        events: &mut Events,
        target: &Target,
        input: PassInput,
    ) -> PassJob {
        let suspects =
            if input.scope.suspects { events.take_suspects() } else { Suspects::default() };
        let connection_limit = self.context.resources.connection_limit;
        PassJob { kernel, target: target.clone(), input, suspects, connection_limit }
    }

    /// Does the kernel work of a pass on a blocking thread. If the work panics, reports the error,
    /// schedules a retry and returns `None`.
    async fn run_or_abort(
        &self,
        job: PassJob,
        is_desired: bool,
        timers: &mut Timers,
    ) -> Option<PassOutput> {
        match self.run_blocking(job).await {
            Ok(output) => Some(output),
            Err(panic) => {
                tracing::error!(network = %self.id, %panic, "network reconcile pass panicked");
                self.abort(timers, is_desired, format!("internal error: {panic}"));
                None
            }
        }
    }

    /// Deletes the network's namespace, reports its remaining `ports` as lost, and tells the
    /// supervisor that this task can stop.
    async fn remove_network(
        &self,
        opened: Opened,
        ports: impl IntoIterator<Item = EndpointId>,
        timers: &mut Timers,
    ) {
        drop(opened.events);
        self.destroy(opened.kernel).await;
        for endpoint in ports {
            self.report_lost(endpoint, SandboxState::Ended);
        }
        self.leave(timers).await;
    }

    /// Publishes the results of a pass, and schedules a retry if anything has failed. Returns
    /// whether the whole pass has succeeded.
    fn publish(
        &self,
        timers: &mut Timers,
        target: &Target,
        wake: Wake,
        found: ObservedState,
        passes: &Passes,
        services: Option<ServicesPass>,
    ) -> bool {
        let are_services_applied = services.as_ref().is_none_or(|pass| pass.error.is_none());
        if let Some(pass) = services {
            self.report_services(target, pass, timers.passes.lag());
        }

        let settled = passes.values().all(|pass| pass.errors.is_empty());
        let pass_context = timers.passes.finish(wake, settled, are_services_applied);
        self.context.status.network(self.id, target.network.clone(), found, passes, pass_context);
        settled && are_services_applied
    }

    /// Opens the namespace for a pass. If the network is gone or its namespace cannot be opened,
    /// updates the status, responds to `command` and returns `None`.
    async fn open_for_pass(
        &self,
        opened: Option<Opened>,
        is_desired: bool,
        command: &mut Option<Command>,
        timers: &mut Timers,
    ) -> Option<Opened> {
        match self.opened(opened, is_desired) {
            Ok(Some(opened)) => Some(opened),
            Ok(None) => {
                self.leave(timers).await;
                if let Some(command) = command.take() {
                    refuse(command, self.id);
                }
                None
            }
            Err(error) => {
                let reason = Chain(&error).to_string();
                tracing::warn!(network = %self.id, error = %reason, "failed to open the network's namespace");
                if let Some(command) = command.take() {
                    fail(command, self.id, error);
                }
                self.abort(timers, is_desired, reason);
                None
            }
        }
    }

    /// Logs and publishes the result of a pass over the service tables. `lag` is the time since the
    /// desired state changed, or `None` if that state had already been applied.
    fn report_services(&self, target: &Target, pass: ServicesPass, lag: Option<Duration>) {
        if pass.repaired && pass.applied > 0 && lag.is_none() {
            tracing::warn!(network = %self.id, "restored service tables that another program changed");
        }
        if let Some(error) = &pass.error {
            tracing::warn!(network = %self.id, %error, "failed to apply services");
        }
        self.context.status.services(self.id, target.services.as_ref(), pass, lag);
    }

    /// Schedules the next conntrack sweep of a network with services.
    ///
    /// `pass` is `None` if the services needed no work. `requested_delay` comes from the sweep that
    /// has just run, if any. `needs_sweep` is whether the new target can leave stale entries.
    fn schedule_sweep(
        &self,
        timers: &mut Timers,
        pass: Option<&ServicesPass>,
        scope: RereadScope,
        requested_delay: Option<Duration>,
        needs_sweep: bool,
    ) {
        let now = Instant::now();
        let has_swept = scope.connections;
        let has_target_changed = timers.passes.lag().is_some();

        match pass {
            Some(pass) if pass.error.is_some() => timers.sweep = now + SWEEP_AFTER_FAILURE,
            _ if has_swept => timers.sweep = now + requested_delay.unwrap_or(self.context.resync),
            Some(pass) if needs_sweep || pass.repaired => {
                timers.sweep_within(SWEEP_AFTER_SERVICE_CHANGE);
            }
            // Sweep even though the services are unchanged, because a drained backend may have been
            // removed while it still had open connections.
            None if needs_sweep && has_target_changed => {
                timers.sweep_within(SWEEP_AFTER_NETWORK_CHANGE);
            }
            Some(_) | None => {}
        }
    }

    /// Runs `job` on a blocking thread. Returns the message if it panics, which discards this
    /// network's cached state and does not affect other networks.
    async fn run_blocking(&self, mut job: PassJob) -> Result<PassOutput, String> {
        let ends_recording = job.kernel.is_recording()
            && job.target.network.as_ref().is_some_and(|network| !network.policy.record);
        let last_flows = ends_recording.then(|| self.context.last_flows.clone());
        let _turn = match job.input.wake {
            Wake::Start => self.context.first_passes.acquire().await.ok(),
            _ => None,
        };

        // The pass blocks only on the kernel, and never changes the pool thread's namespace.
        let work = move || {
            if let Some(queue) = &last_flows {
                keep_flows(&mut job.kernel, queue);
            }
            job.run()
        };
        let done = task::spawn_blocking(move || recover(work)).await;
        done.unwrap_or_else(|cancelled| Err(cancelled.to_string()))
    }

    /// Adapts the kernel notifications to the state after a pass, and registers its admissions.
    fn update_subscriptions(
        &self,
        events: &mut Events,
        kernel: &NetworkKernel,
        network: Option<&crate::OverlayNetwork>,
    ) {
        events.follow_floating(network.iter().flat_map(|network| network.floating.keys()));
        if kernel.is_macvlan_network()
            && let Err(error) = events.follow_parents(&self.context.resources.host)
        {
            tracing::warn!(network = %self.id, error = %Chain(&error), "failed to watch for deleted macvlan parent interfaces");
        }

        if let Some(admissions) = &kernel.admissions {
            self.context.admissions.set(self.id, admissions);
            if let Err(error) = events.ignore_sibling(admissions.port) {
                tracing::warn!(network = %self.id, error = %Chain(&error), "failed to filter the notifications of admitted addresses");
            }
        }
    }

    /// Deletes the network's namespace, after a last reading of its flows.
    async fn destroy(&self, mut kernel: NetworkKernel) {
        let directory = self.context.resources.directory.clone();
        let last_flows = self.context.last_flows.clone();
        let destroyed = task::spawn_blocking(move || {
            keep_flows(&mut kernel, &last_flows);
            kernel.destroy(&directory)
        });

        match destroyed.await {
            Ok(Ok(())) => tracing::info!(network = %self.id, "removed the network from this host"),
            Ok(Err(error)) => {
                tracing::warn!(network = %self.id, error = %Chain(&error), "failed to remove the network's namespace");
            }
            Err(_) => tracing::error!(network = %self.id, "network removal panicked"),
        }
    }

    /// Opens the network's namespace, creating it if `wanted`. Returns `None` if it is unwanted and
    /// does not exist.
    fn opened(&self, opened: Option<Opened>, wanted: bool) -> Result<Option<Opened>, KernelError> {
        let name = crate::namespace_name(self.id);
        if let Some(opened) = opened {
            let gone = match self.context.resources.directory.open(&name) {
                Ok(now) if now.is(&opened.kernel.namespace) => return Ok(Some(opened)),
                Ok(_) => false,
                Err(_) => true,
            };
            // The namespace was unmounted (`ip netns del`). The open handle keeps it and its ports
            // alive, so it can be remounted.
            if gone && wanted {
                self.context.resources.directory.mount(&name, &opened.kernel.namespace)?;
                tracing::warn!(network = %self.id, %name, "remounted network namespace that another program deleted");
                return Ok(Some(opened));
            }
            for endpoint in opened.kernel.abandon() {
                self.report_lost(endpoint, SandboxState::Running);
            }
        }

        let kernel = match NetworkKernel::open(self.id, &self.context.resources, wanted) {
            Ok(kernel) => kernel,
            Err(KernelError::Namespace(
                NamespaceError::Missing { .. } | NamespaceError::NotANamespace { .. },
            )) if !wanted => return Ok(None),
            Err(error) => return Err(error),
        };
        let events = Events::open(&kernel.namespace, &kernel.nft.socket)?;
        Ok(Some(Opened { kernel, events }))
    }

    /// Removes the network from the status, and tells the supervisor that this task can stop.
    async fn leave(&self, timers: &mut Timers) {
        timers.passes.reset();
        timers.orphans = timers.passes.next();
        timers.sweep = timers.passes.next();
        self.context.status.remove(self.id);
        // The send fails only during shutdown.
        let _ = self.context.idle.send(self.id).await;
    }

    /// Reports a pass that could not run, and postpones all timed work until the retry.
    fn abort(&self, timers: &mut Timers, desired: bool, reason: String) {
        self.context.status.network_failed(self.id, desired, reason);
        timers.sweep = timers.passes.fail();
    }

    fn report_lost(&self, endpoint: EndpointId, sandbox: SandboxState) {
        match sandbox {
            SandboxState::Ended => {
                tracing::info!(network = %self.id, %endpoint, "port disappeared because its container exited");
            }
            SandboxState::Running => {
                tracing::warn!(network = %self.id, %endpoint, "port was deleted while its container is still running");
            }
        }
        // There may be no subscriber. Callers can detect the loss later with `present_ports`.
        let _ = self.context.lost.send(PortLost { network: self.id, endpoint, sandbox });
    }
}

/// Queues the flows of a namespace that is about to be deleted, or to lose its last policy.
fn keep_flows(kernel: &mut NetworkKernel, queue: &watch::Sender<Vec<FlowReading>>) {
    match kernel.flows(false) {
        Ok(reading) if reading.recorded.flows.is_empty() => {}
        Ok(reading) => queue.send_modify(|queue| {
            if queue.len() < MAX_LAST_READINGS {
                queue.push(FlowReading { is_last: true, ..reading });
            }
        }),
        Err(error) => {
            tracing::warn!(network = %kernel.id, error = %Chain(&error), "failed to read the flows of a network before deleting them");
        }
    }
}

/// Waits until the tunnel reports that the TAP device of `network` has disappeared.
///
/// Cancel-safe. Each report triggers one pass, and any further attempts use the retry backoff.
async fn tap_lost(broken: &mut Option<watch::Receiver<BTreeSet<NetworkId>>>, network: NetworkId) {
    if let Some(broken) = broken {
        while broken.changed().await.is_ok() {
            if broken.borrow_and_update().contains(&network) {
                return;
            }
        }
    }
    std::future::pending().await
}

async fn changes(opened: &mut Option<Opened>) -> Change {
    match opened {
        Some(Opened { events, .. }) => events.changed().await,
        None => std::future::pending().await,
    }
}

/// The number of networks that may run their first pass at once. Without a limit, a restart could
/// occupy hundreds of threads and starve gossip and DNS, so that peers would appear to have failed.
pub(crate) const MAX_FIRST_PASSES: usize = 4;
/// The maximum number of final flow readings that are queued for the agent. Further readings are
/// dropped.
const MAX_LAST_READINGS: usize = 256;
const NETWORKS_PER_RESYNC: u32 = 8;
/// The largest multiplier of the resync interval. It stretches the default interval to two minutes.
/// With more, a resync could miss a spoofed source address, which the rules remember for that long.
const MAX_RESYNC_FACTOR: u32 = 4;
/// The delay from a service change to the conntrack sweep. If a second change follows at once, it
/// is applied before the sweep runs.
const SWEEP_AFTER_SERVICE_CHANGE: Duration = Duration::from_millis(10);
/// Delay from a network change to the conntrack sweep. Longer, because network changes can be
/// frequent.
const SWEEP_AFTER_NETWORK_CHANGE: Duration = Duration::from_secs(1);
/// Delay from a failure to the next conntrack sweep, so that the tables are retried first.
const SWEEP_AFTER_FAILURE: Duration = Duration::from_secs(2);
/// The conntrack sweep delay for a network without services, which is effectively infinite.
const SWEEP_DISABLED: Duration = Duration::from_hours(365 * 24);
