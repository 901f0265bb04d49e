//! The reconciler task of one network. No other task modifies the network's namespace.

use std::{collections::BTreeSet, time::Duration};

use tokio::{
    sync::{broadcast, mpsc, watch},
    task,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;
use weft_desired::{PortLost, SandboxState};
use weft_model::{Chain, EndpointId, NetworkId};
use weft_seal::Tunnel;

use crate::{
    Missing,
    reconciler::{
        events::{Change, Events},
        network::NetworkKernel,
        pass::{Command, Done, Look, Target, Work, fail, refuse},
        status::{Found, Occasion, StatusWriter, Wake},
        vni_guard::Guard,
    },
    sys::{
        namespace::{Directory, Namespace, NamespaceError},
        reconcile::KernelError,
    },
};

/// The configuration and channels shared by all network tasks.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) directory: Directory,
    pub(crate) host: Namespace,
    pub(crate) resync: Duration,
    pub(crate) status: StatusWriter,
    pub(crate) lost: broadcast::Sender<PortLost>,
    pub(crate) guard: watch::Receiver<Guard>,
    /// Notifies the supervisor that a network has been removed and its task can stop.
    pub(crate) idle: mpsc::Sender<NetworkId>,
    pub(crate) tunnel: Result<Tunnel, Missing>,
    /// The cluster-wide hash seed for backend selection.
    pub(crate) seed: u32,
}

impl Context {
    /// Returns the interval between full resyncs of a network. The interval grows with the number
    /// of networks, whose resyncs would otherwise be a third of an idle agent's work.
    fn resync_interval(&self) -> Duration {
        let networks = u32::try_from(self.status.networks()).unwrap_or(u32::MAX);
        self.resync * networks.div_ceil(NETWORKS_PER_RESYNC).clamp(1, MOST_RESYNCS)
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

/// The trigger and scope of one reconcile pass.
struct PassInput {
    command: Option<Command>,
    /// The error from loading the host's firewall rules, if any. Attaches are refused while it is
    /// set.
    unguarded: Option<String>,
    wake: Wake,
    look: Look,
}

/// The timers and retry state that a network task keeps between passes.
struct Memory {
    settled: bool,
    /// The time of the last desired state change, until that state has been applied.
    changed: Option<Instant>,
    /// The number of consecutive failed passes.
    failures: u32,
    purge: bool,
    noticed: Option<Noticed>,
    /// The deadline for the next full resync.
    resync: Instant,
    /// The deadline for the next check for orphaned ports.
    strays: Instant,
    /// The deadline for the next conntrack sweep.
    sweep: Instant,
}

/// Kernel events that are waiting for a debounced pass.
#[derive(Clone, Copy)]
struct Noticed {
    look: Look,
    since: Instant,
    due: Instant,
}

/// The event that interrupted the task's wait.
enum Event {
    Stopped,
    Pass(Wake, Option<Command>),
    Noticed(Change),
    Due,
}

impl Memory {
    fn new(resync: Duration) -> Self {
        let now = Instant::now();
        Self {
            settled: false,
            changed: Some(now),
            failures: 0,
            purge: false,
            noticed: None,
            resync: now + resync,
            strays: now + resync,
            sweep: now,
        }
    }

    /// Records a kernel event. Events come in bursts, so they are debounced into one pass.
    fn notice(&mut self, change: Change) {
        let since = Instant::now();
        let first = Noticed { look: Look::default(), since, due: since + DEBOUNCE };
        let look = &mut self.noticed.get_or_insert(first).look;
        look.links |= change == Change::Links;
        look.services |= change == Change::Services;
    }

    /// Delays the pending reread during a burst of attaches, which trigger netlink events
    /// themselves. Each attach would otherwise wait for all tables to be read.
    fn postpone(&mut self) {
        if let Some(Noticed { since, due, .. }) = &mut self.noticed {
            *due = (Instant::now() + DEBOUNCE).min(*since + LONGEST_DEBOUNCE);
        }
    }

    /// Returns the earliest deadline.
    fn next(&self) -> Instant {
        let noticed = self.noticed.map(|noticed| noticed.due);
        let others = [self.resync, self.strays, self.sweep];
        noticed.into_iter().chain(others).min().expect("three deadlines are always set")
    }

    /// Returns the work whose deadline has passed, and reschedules it.
    fn take_due(&mut self, resync: Duration) -> (Wake, Look) {
        let now = Instant::now();
        let mut wake = Wake::KernelChanged;
        let mut look = match self.noticed.take_if(|noticed| noticed.due <= now) {
            Some(noticed) => noticed.look,
            None => Look::default(),
        };
        if self.resync <= now {
            self.resync = now + resync;
            (wake, look.all) = (Wake::Resync, true);
        }
        if self.strays <= now {
            (self.strays, look.strays) = (now + resync, true);
        }
        look.connections = self.sweep <= now;
        (wake, look)
    }
}

impl NetworkTask {
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut opened = None;
        let mut memory = Memory::new(self.context.resync);
        let look = Look { all: true, strays: true, ..Look::default() };
        let mut input = PassInput { command: None, unguarded: None, wake: Wake::Start, look };
        let mut broken = self.context.tunnel.as_ref().ok().map(Tunnel::broken);
        loop {
            // Every pass applies the newest desired state. If that has changed, the pass's changes
            // are not drift repairs.
            if self.target.has_changed().unwrap_or(false) {
                memory.changed = Some(Instant::now());
                if matches!(input.wake, Wake::KernelChanged | Wake::Resync) {
                    input.wake = Wake::DesiredChanged;
                }
            }
            // Wait until the host's firewall rules protect the network's VNI before bringing it up.
            let target = loop {
                let target = self.target.borrow_and_update().clone();
                let Some(network) = &target.network else { break target };
                tokio::select! {
                    () = stop.cancelled() => return,
                    fault = Guard::fault(&self.context.guard, network.transport.vni()) => {
                        input.unguarded = fault;
                        break target;
                    }
                    // Stop waiting if the target changes, because the host task may skip the older
                    // state.
                    changed = self.target.changed() => match changed {
                        Ok(()) => memory.changed = Some(Instant::now()),
                        Err(_) => return,
                    },
                }
            };
            opened = self.pass(opened, target, input, &mut memory).await;
            memory.postpone();

            let (wake, command) = loop {
                let due = memory.next();
                // Every branch is cancel-safe, and no handler awaits.
                let event = tokio::select! {
                    () = stop.cancelled() => Event::Stopped,
                    changed = self.target.changed() => match changed {
                        Ok(()) => {
                            memory.changed = Some(Instant::now());
                            Event::Pass(Wake::DesiredChanged, None)
                        }
                        Err(_) => Event::Stopped,
                    },
                    received = self.commands.recv() => match received {
                        Some(command) => Event::Pass(Wake::Command, Some(command)),
                        None => Event::Stopped,
                    },
                    () = breaks(&mut broken, self.id) => Event::Noticed(Change::Links),
                    change = changes(&mut opened) => Event::Noticed(change),
                    () = time::sleep_until(due) => Event::Due,
                };
                match event {
                    Event::Stopped => return,
                    Event::Noticed(change) => memory.notice(change),
                    Event::Pass(wake, command) => break ((wake, Look::default()), command),
                    Event::Due => break (memory.take_due(self.context.resync_interval()), None),
                }
            };
            let (wake, look) = wake;
            input = PassInput { command, unguarded: None, wake, look };
        }
    }

    /// Runs one pass, including any command, and publishes the result.
    async fn pass(
        &self,
        opened: Option<Opened>,
        target: Target,
        input: PassInput,
        memory: &mut Memory,
    ) -> Option<Opened> {
        let PassInput { command, unguarded, wake, look } = input;
        let opened = match self.opened(opened, target.network.is_some()) {
            Ok(Some(opened)) => opened,
            Ok(None) => {
                self.leave(memory).await;
                if let Some(command) = command {
                    refuse(command, self.id);
                }
                return None;
            }
            Err(error) => {
                let reason = Chain(&error).to_string();
                tracing::warn!(network = %self.id, error = %reason, "failed to open the network's namespace");
                if let Some(command) = command {
                    fail(command, self.id, error);
                }
                self.fail(memory);
                return None;
            }
        };
        let Opened { kernel, mut events } = opened;
        let (network, services) = (target.network.clone(), target.services.clone());
        let work = Work { kernel, target, command, unguarded, look };
        // The pass blocks only on the kernel, and never changes the pool thread's namespace.
        let Ok(done) = task::spawn_blocking(move || work.carry_out()).await else {
            tracing::error!(network = %self.id, "network reconcile pass panicked");
            self.fail(memory);
            return None;
        };
        let Done { kernel, ports, lost, passes, purge, carriage, services: made, again, seen } =
            done;
        events.follow_floating(network.iter().flat_map(|network| network.floating.keys()));
        if kernel.is_on_parent()
            && let Err(error) = events.follow_parents(&self.context.host)
        {
            tracing::warn!(network = %self.id, error = %Chain(&error), "failed to watch for deleted macvlan parent interfaces");
        }
        for (endpoint, sandbox) in lost {
            self.tell_lost(endpoint, sandbox);
        }

        let since = memory.changed.map(|changed| changed.elapsed());
        let now = Instant::now();
        let swept = look.connections && services.is_some();
        match &made {
            _ if services.is_none() => memory.sweep = now + FOREVER,
            Some(pass) if pass.error.is_some() => memory.sweep = now + AGAIN,
            _ if swept => memory.sweep = now + again.unwrap_or(self.context.resync),
            Some(_) => memory.sweep = memory.sweep.min(now + SOON),
            // A drained backend may have been removed while it still had open connections.
            None if since.is_some() => memory.sweep = memory.sweep.min(now + LATER),
            None => {}
        }
        let mut served = true;
        if let Some(pass) = made {
            if pass.repaired && pass.applied > 0 && since.is_none() {
                tracing::warn!(network = %self.id, "restored service tables that another program changed");
            }
            if let Some(error) = &pass.error {
                served = false;
                tracing::warn!(network = %self.id, %error, "failed to apply services");
            }
            self.context.status.services(self.id, services.as_ref(), pass, since);
        }

        let settled = passes.values().all(|pass| pass.errors.is_empty());
        let occasion = Occasion { wake, settled: memory.settled, since };
        memory.settled = settled;
        match settled && served {
            true => (memory.changed, memory.failures) = (None, 0),
            false => self.fail(memory),
        }
        memory.purge |= purge;
        let empty = ports.is_empty();
        let desired = network.is_some();
        let flow_cache_off = kernel.flow_cache.off();
        let found = Found { carriage, ports: ports.clone(), seen, flow_cache_off };
        self.context.status.network(self.id, network, found, &passes, occasion);

        if (!desired && empty) || memory.purge {
            memory.purge = false;
            let directory = self.context.directory.clone();
            drop(events);
            let destroyed = task::spawn_blocking(move || kernel.destroy(&directory)).await;
            match destroyed {
                Ok(Ok(())) => {
                    tracing::info!(network = %self.id, "removed the network from this host")
                }
                Ok(Err(error)) => {
                    tracing::warn!(network = %self.id, error = %Chain(&error), "failed to remove the network's namespace");
                }
                Err(_) => tracing::error!(network = %self.id, "network removal panicked"),
            }
            for endpoint in ports {
                self.tell_lost(endpoint, SandboxState::Ended);
            }
            self.leave(memory).await;
            return None;
        }
        Some(Opened { kernel, events })
    }

    /// Opens the network's namespace, creating it if `wanted`. Returns `None` if it is unwanted and
    /// does not exist.
    fn opened(&self, opened: Option<Opened>, wanted: bool) -> Result<Option<Opened>, KernelError> {
        let name = crate::namespace_name(self.id);
        if let Some(opened) = opened {
            let gone = match self.context.directory.open(&name) {
                Ok(now) if now.is(&opened.kernel.namespace) => return Ok(Some(opened)),
                Ok(_) => false,
                Err(_) => true,
            };
            // The namespace was unmounted (`ip netns del`). The open handle keeps it and its ports
            // alive, so it can be remounted.
            if gone && wanted {
                self.context.directory.mount(&name, &opened.kernel.namespace)?;
                tracing::warn!(network = %self.id, %name, "remounted network namespace that another program deleted");
                return Ok(Some(opened));
            }
            for endpoint in opened.kernel.abandon() {
                self.tell_lost(endpoint, SandboxState::Running);
            }
        }
        let kernel = match NetworkKernel::open(self.id, &self.context, wanted) {
            Ok(kernel) => kernel,
            Err(KernelError::Namespace(
                NamespaceError::Missing { .. } | NamespaceError::NotANamespace { .. },
            )) if !wanted => return Ok(None),
            Err(error) => return Err(error),
        };
        let events = Events::open(&kernel.namespace, &kernel.nft.socket)?;
        Ok(Some(Opened { kernel, events }))
    }

    async fn leave(&self, memory: &mut Memory) {
        *memory = Memory { changed: memory.changed, ..Memory::new(self.context.resync) };
        memory.sweep = memory.resync;
        self.context.status.remove(self.id);
        // The send fails only during shutdown.
        let _ = self.context.idle.send(self.id).await;
    }

    /// Schedules a full resync after a failure, with exponential backoff.
    fn fail(&self, memory: &mut Memory) {
        memory.failures += 1;
        let pause = RETRY * 2u32.pow(memory.failures.min(8) - 1);
        memory.resync = Instant::now() + self.context.resync.min(pause);
    }

    fn tell_lost(&self, endpoint: EndpointId, sandbox: SandboxState) {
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

/// Waits until the tunnel reports that the TAP device of `network` has disappeared.
///
/// Cancel-safe. Each report triggers one pass, and any further attempts use the retry backoff.
async fn breaks(broken: &mut Option<watch::Receiver<BTreeSet<NetworkId>>>, network: NetworkId) {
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

const NETWORKS_PER_RESYNC: u32 = 8;
/// Maximum multiplier of the resync interval. The default interval then becomes two minutes, which
/// is how long the rules remember foreign source addresses.
const MOST_RESYNCS: u32 = 4;
const DEBOUNCE: Duration = Duration::from_millis(20);
const LONGEST_DEBOUNCE: Duration = Duration::from_millis(200);
const RETRY: Duration = Duration::from_secs(1);
/// Delay from a service change to the conntrack sweep, so that a following change is applied first.
const SOON: Duration = Duration::from_millis(10);
/// Delay from a network change to the conntrack sweep. Longer, because network changes can be
/// frequent.
const LATER: Duration = Duration::from_secs(1);
/// Delay from a failure to the next conntrack sweep, so that the tables are retried first.
const AGAIN: Duration = Duration::from_secs(2);
/// The conntrack sweep delay for a network without services, which is effectively infinite.
const FOREVER: Duration = Duration::from_secs(365 * 24 * 3600);
