//! The task of one network: it alone changes what is in the network's namespace.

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

/// What every network's task needs.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) directory: Directory,
    pub(crate) host: Namespace,
    pub(crate) resync: Duration,
    pub(crate) status: StatusWriter,
    pub(crate) lost: broadcast::Sender<PortLost>,
    pub(crate) guard: watch::Receiver<Guard>,
    /// Tells the supervisor that a network's task has nothing left to look after.
    pub(crate) idle: mpsc::Sender<NetworkId>,
    pub(crate) tunnel: Result<Tunnel, Missing>,
    /// By which backends of services are chosen; the same on all hosts.
    pub(crate) seed: u32,
}

impl Context {
    /// How long until a network is read again without a reason: longer on a host with many, where that
    /// would be a third of what an idle agent does.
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

/// The open namespace and its notifications.
struct Opened {
    kernel: NetworkKernel,
    events: Events,
}

/// Why a pass is made, and what it has to do besides.
struct PassInput {
    command: Option<Command>,
    /// Why the host's rules do not protect the network, if they do not: it takes no ports then.
    unguarded: Option<String>,
    wake: Wake,
    look: Look,
}

/// What the task remembers between passes.
struct Memory {
    settled: bool,
    /// When the desired state changed that has not been reached yet.
    changed: Option<Instant>,
    /// Passes in a row that left something to do.
    failures: u32,
    purge: bool,
    noticed: Option<Noticed>,
    /// When everything is read again.
    resync: Instant,
    /// When ports that nobody wants are looked for.
    strays: Instant,
    /// When connections are looked at.
    sweep: Instant,
}

/// What the kernel has told of since the last look.
#[derive(Clone, Copy)]
struct Noticed {
    look: Look,
    since: Instant,
    due: Instant,
}

/// What ends a wait.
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

    /// A change seldom comes alone; what comes with it needs no pass of its own.
    fn notice(&mut self, change: Change) {
        let since = Instant::now();
        let first = Noticed { look: Look::default(), since, due: since + DEBOUNCE };
        let look = &mut self.noticed.get_or_insert(first).look;
        look.links |= change == Change::Links;
        look.services |= change == Change::Services;
    }

    /// Puts the look off while work keeps coming: the kernel tells of our own changes, too, and each of
    /// a row of attaches would wait for all tables to be read.
    fn postpone(&mut self) {
        if let Some(Noticed { since, due, .. }) = &mut self.noticed {
            *due = (Instant::now() + DEBOUNCE).min(*since + LONGEST_DEBOUNCE);
        }
    }

    /// When something is due, whatever happens.
    fn next(&self) -> Instant {
        let noticed = self.noticed.map(|noticed| noticed.due);
        let others = [self.resync, self.strays, self.sweep];
        noticed.into_iter().chain(others).min().expect("there are three")
    }

    /// What is due now.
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
            // The pass follows the newest state, whatever woke it; its changes are no repairs then.
            if self.target.has_changed().unwrap_or(false) {
                memory.changed = Some(Instant::now());
                if matches!(input.wake, Wake::KernelChanged | Wake::Resync) {
                    input.wake = Wake::DesiredChanged;
                }
            }
            // Nor is a network brought up whose VNI the host's rules do not know of yet.
            let target = loop {
                let target = self.target.borrow_and_update().clone();
                let Some(network) = &target.network else { break target };
                tokio::select! {
                    () = stop.cancelled() => return,
                    fault = Guard::fault(&self.context.guard, network.transport.vni()) => {
                        input.unguarded = fault;
                        break target;
                    }
                    // The host's task may have seen the newer state only.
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
                // Every arm is cancel-safe and none awaits in its body.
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

    /// Makes one pass, with the command if there is one, and writes down what came of it.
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
        // Blocking, but only for as long as the kernel takes; nothing here changes the namespace
        // of the pool's thread.
        let Ok(done) = task::spawn_blocking(move || work.carry_out()).await else {
            tracing::error!(network = %self.id, "a pass over the network's tables panicked");
            self.fail(memory);
            return None;
        };
        let Done { kernel, ports, lost, passes, purge, carriage, services: made, again, seen } =
            done;
        events.follow_floating(network.iter().flat_map(|network| network.floating.keys()));
        if kernel.is_on_parent()
            && let Err(error) = events.follow_parents(&self.context.host)
        {
            tracing::warn!(network = %self.id, error = %Chain(&error), "the end of parents is not noticed");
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
            // An endpoint may have gone that nobody was led to any more, but for old connections.
            None if since.is_some() => memory.sweep = memory.sweep.min(now + LATER),
            None => {}
        }
        let mut served = true;
        if let Some(pass) = made {
            if pass.repaired && pass.applied > 0 && since.is_none() {
                tracing::warn!(network = %self.id, "put back tables of services that somebody had changed");
            }
            if let Some(error) = &pass.error {
                served = false;
                tracing::warn!(network = %self.id, %error, "failed to bring services into force");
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
                Err(_) => tracing::error!(network = %self.id, "the removal of a network panicked"),
            }
            for endpoint in ports {
                self.tell_lost(endpoint, SandboxState::Ended);
            }
            self.leave(memory).await;
            return None;
        }
        Some(Opened { kernel, events })
    }

    /// The namespace, opened or made; none if it is not wanted and not there.
    fn opened(&self, opened: Option<Opened>, wanted: bool) -> Result<Option<Opened>, KernelError> {
        let name = crate::namespace_name(self.id);
        if let Some(opened) = opened {
            let gone = match self.context.directory.open(&name) {
                Ok(now) if now.is(&opened.kernel.namespace) => return Ok(Some(opened)),
                Ok(_) => false,
                Err(_) => true,
            };
            // Somebody has unmounted it under our feet (`ip netns del`). As long as it is open it lives,
            // and its ports with it.
            if gone && wanted {
                self.context.directory.mount(&name, &opened.kernel.namespace)?;
                tracing::warn!(network = %self.id, %name, "put back the network's namespace, which somebody had deleted");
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
        // The supervisor is gone only when all is.
        let _ = self.context.idle.send(self.id).await;
    }

    /// Has everything looked at soon after a failure, later if it stays.
    fn fail(&self, memory: &mut Memory) {
        memory.failures += 1;
        let pause = RETRY * 2u32.pow(memory.failures.min(8) - 1);
        memory.resync = Instant::now() + self.context.resync.min(pause);
    }

    fn tell_lost(&self, endpoint: EndpointId, sandbox: SandboxState) {
        match sandbox {
            SandboxState::Ended => {
                tracing::info!(network = %self.id, %endpoint, "a port has gone with its sandbox");
            }
            SandboxState::Running => {
                tracing::warn!(network = %self.id, %endpoint, "a port has gone, and its sandbox is still there");
            }
        }
        // Nobody may be listening; `present_ports` tells the same later.
        let _ = self.context.lost.send(PortLost { network: self.id, endpoint, sandbox });
    }
}

/// Waits until `network` is newly among the networks whose TAP has vanished under the tunnel.
///
/// Cancel-safe. What it reports is looked into once: the next pass is due after a pause then.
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
/// Two minutes: for so long the rules remember who has sent from a foreign address.
const MOST_RESYNCS: u32 = 4;
const DEBOUNCE: Duration = Duration::from_millis(20);
const LONGEST_DEBOUNCE: Duration = Duration::from_millis(200);
const RETRY: Duration = Duration::from_secs(1);
/// After a change of services, until connections are looked at; a further change comes first.
const SOON: Duration = Duration::from_millis(10);
/// The same after a change of the network: there may be many of those.
const LATER: Duration = Duration::from_secs(1);
/// Until connections are looked at after a failure: the tables are tried again before.
const AGAIN: Duration = Duration::from_secs(2);
/// Where there are no services.
const FOREVER: Duration = Duration::from_secs(365 * 24 * 3600);
