use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::{broadcast, mpsc, oneshot, watch},
    time::{self, Instant},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_desired::{Counters, FoundPort, Frontend, PortLost, PortTraffic};
use weft_model::{Chain, EndpointId, Label, NetworkId};
use weft_seal::Tunnel;

use crate::{
    AttachSpec, Attached, Desired, Missing, Status, VxlanPaths,
    host::{
        path_probe::ProbeTask,
        published::{Claims, HostPorts},
    },
    reconciler::{
        events::Events,
        host_task::{HostKernel, HostTask},
        network,
        network_task::{Context, NetworkTask},
        pass::{Command, Reply, Target},
        status::StatusWriter,
        vni_guard::Guard,
    },
    sandbox::attach::AttachError,
    sys::{
        namespace::{Directory, Namespace, NamespaceError, namespace_name, visible},
        reconcile::KernelError,
    },
};

/// Where the data plane works.
#[derive(Clone, Debug)]
pub struct Config {
    /// Where the networks' namespaces are mounted.
    pub runtime_dir: PathBuf,
    /// The host's namespace; that of the thread which calls [`DataPlane::start`] when absent.
    pub host: Option<Namespace>,
    /// How often everything is read again, notifications or not; networks less often where there are more
    /// than eight.
    pub resync: Duration,
    /// What carries encrypted networks. Without it none of them leaves this host: their tables and
    /// [`attach`](DataPlane::attach) say what is missing.
    pub tunnel: Result<Tunnel, Missing>,
    /// By which backends of services are chosen: the cluster's, so that all hosts choose alike.
    pub seed: u32,
    /// How long a port that a program of the host had is left to it after its end, before it is
    /// published.
    pub claims_last: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            runtime_dir: "/run/netns".into(),
            host: None,
            resync: Duration::from_secs(30),
            tunnel: Err(Missing {
                feature: "the sealed tunnel",
                remedy: "switch encryption on",
                reason: "this agent was started without it".into(),
            }),
            seed: 0x7765_6674,
            claims_last: Duration::from_secs(60),
        }
    }
}

/// The running data plane. Clones are handles to the same one.
#[derive(Clone, Debug)]
pub struct DataPlane {
    directory: Directory,
    lookups: mpsc::Sender<Lookup>,
    lost: broadcast::Sender<PortLost>,
    status: StatusWriter,
    ports: HostPorts,
    paths: watch::Receiver<Arc<VxlanPaths>>,
}

impl DataPlane {
    /// Starts the reconcilers on `tracker`, until `stop`. What they have made stays.
    ///
    /// They follow `desired`. As long as it is `None`, the desired state is not known yet and
    /// nothing is changed. Networks that an earlier agent left and the first desired state does not
    /// name are removed then, unless they hold ports.
    ///
    /// # Errors
    ///
    /// The host's namespace cannot be opened or listened to.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn start(
        config: Config,
        desired: watch::Receiver<Option<Arc<Desired>>>,
        tracker: &TaskTracker,
        stop: &CancellationToken,
    ) -> Result<Self, StartError> {
        let host = match config.host {
            Some(host) => host,
            None => Namespace::current()?,
        };
        let directory = Directory::new(config.runtime_dir);
        let status = StatusWriter::new();
        let (lost, _) = broadcast::channel(LOST_CAPACITY);
        let (lookups, lookup_queue) = mpsc::channel(QUEUE);
        let (idle, idle_queue) = mpsc::channel(QUEUE);
        let (guard, guarded) = watch::channel(Guard::default());

        let claims = Claims::new(config.claims_last);
        let kernel = HostKernel::open(host.clone(), directory.clone(), guard, claims.clone())?;
        let events = Events::open(&host, &kernel.nft.socket)?;
        let host_task = HostTask {
            kernel,
            desired: desired.clone(),
            status: status.clone(),
            resync: config.resync,
            tracker: tracker.clone(),
            claims,
        };
        tracker.spawn(host_task.run(events, stop.child_token()));
        let (found, paths) = watch::channel(Arc::default());
        let probes = ProbeTask {
            directory: directory.clone(),
            host: host.clone(),
            desired: desired.clone(),
            paths: found,
        };
        tracker.spawn(probes.run(stop.child_token()));
        let supervisor = Supervisor {
            context: Context {
                directory: directory.clone(),
                host: host.clone(),
                resync: config.resync,
                status: status.clone(),
                lost: lost.clone(),
                guard: guarded,
                idle,
                tunnel: config.tunnel,
                seed: config.seed,
            },
            desired,
            tracker: tracker.clone(),
            stop: stop.child_token(),
            networks: BTreeMap::new(),
            scan: Instant::now(),
        };
        tracker.spawn(supervisor.run(lookup_queue, idle_queue));
        let ports = HostPorts::new(host, status.clone());
        Ok(Self { directory, lookups, lost, status, ports, paths })
    }

    /// The ports of the host, for whoever wants to publish one.
    pub fn host_ports(&self) -> HostPorts {
        self.ports.clone()
    }

    /// What the traffic of a network's frontends has come to since they are there, on this host.
    ///
    /// # Errors
    ///
    /// The network has no services on this host, or the kernel cannot be read.
    pub async fn counters(
        &self,
        network: NetworkId,
    ) -> Result<BTreeMap<Frontend, Counters>, QueryError> {
        self.ask(network, Command::Counters).await
    }

    /// The connections that clients of this host have now, by frontend and backend. Reads all that
    /// the network's namespace tracks: about 2 µs each.
    ///
    /// # Errors
    ///
    /// As [`counters`](Self::counters).
    pub async fn connections(
        &self,
        network: NetworkId,
    ) -> Result<BTreeMap<Frontend, BTreeMap<SocketAddr, u64>>, QueryError> {
        self.ask(network, Command::Connections).await
    }

    /// How many packets of connections to this host's endpoints each policy of a network has refused.
    ///
    /// # Errors
    ///
    /// The kernel cannot be read.
    pub async fn denied(&self, network: NetworkId) -> Result<BTreeMap<Label, u64>, QueryError> {
        match self.ask(network, Command::Denied).await {
            Err(QueryError::NotServed { .. }) => Ok(BTreeMap::new()),
            answer => answer,
        }
    }

    /// What each of this host's containers has received and sent in a network, unless it is a macvlan
    /// network.
    ///
    /// # Errors
    ///
    /// The kernel cannot be read.
    pub async fn traffic(
        &self,
        network: NetworkId,
    ) -> Result<BTreeMap<EndpointId, PortTraffic>, QueryError> {
        match self.ask(network, Command::Traffic).await {
            Err(QueryError::NotServed { .. }) => Ok(BTreeMap::new()),
            answer => answer,
        }
    }

    async fn ask<T>(
        &self,
        network: NetworkId,
        command: impl FnOnce(Reply<T, QueryError>) -> Command,
    ) -> Result<T, QueryError> {
        let commands = self.commands(network).await.map_err(|_| QueryError::Stopped)?;
        let Some(commands) = commands else { return Err(QueryError::NotServed { network }) };
        let (reply, answer) = oneshot::channel();
        commands.send(command(reply)).await.map_err(|_| QueryError::Stopped)?;
        answer.await.map_err(|_| QueryError::Stopped)?
    }

    /// Connects a sandbox to a network, whose links it makes first if need be. Repeating it is
    /// harmless; a failure leaves nothing behind.
    ///
    /// The network must be in the desired state already; the port need not be.
    ///
    /// # Errors
    ///
    /// See [`AttachError`].
    pub async fn attach(&self, spec: AttachSpec) -> Result<Attached, AttachError> {
        let network = spec.network;
        let Some(commands) = self.commands(network).await.map_err(|_| AttachError::Stopped)? else {
            return Err(AttachError::UnknownNetwork { network });
        };
        let (reply, answer) = oneshot::channel();
        let sent = commands.send(Command::Attach(spec, reply)).await;
        sent.map_err(|_| AttachError::Stopped)?;
        answer.await.map_err(|_| AttachError::Stopped)?
    }

    /// Removes a port. Succeeds if it, or its network, has gone already.
    ///
    /// # Errors
    ///
    /// See [`DetachError`].
    pub async fn detach(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<(), DetachError> {
        self.command(network, |reply| Command::Detach(endpoint, reply)).await
    }

    /// Removes a network that is not desired although it still holds ports.
    ///
    /// # Errors
    ///
    /// It is desired, or see [`DetachError`].
    pub async fn purge(&self, network: NetworkId) -> Result<(), DetachError> {
        self.command(network, Command::Purge).await
    }

    /// The ports that the kernel holds, whoever made them and whether or not they are desired.
    ///
    /// # Errors
    ///
    /// The runtime directory or a namespace in it cannot be read.
    pub async fn present_ports(
        &self,
    ) -> Result<BTreeMap<NetworkId, BTreeSet<EndpointId>>, KernelError> {
        let directory = self.directory.clone();
        tokio::task::spawn_blocking(move || {
            let mut found = BTreeMap::new();
            for (id, mut inside) in network::present_networks(&directory)? {
                found.insert(id, network::present_endpoints(&mut inside)?);
            }
            Ok(found)
        })
        .await
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }

    /// The same ports with their addresses and sandboxes. Opens every namespace that the host shows.
    ///
    /// # Errors
    ///
    /// As [`present_ports`](Self::present_ports).
    pub async fn found_ports(&self) -> Result<Vec<FoundPort>, KernelError> {
        let directory = self.directory.clone();
        tokio::task::spawn_blocking(move || {
            let networks = network::present_networks(&directory)?;
            let visible: Vec<_> = if networks.is_empty() { vec![] } else { visible().collect() };
            let mut found = Vec::new();
            for (id, mut inside) in networks {
                found.extend(network::found_ports(id, &mut inside, &visible)?);
            }
            Ok(found)
        })
        .await
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }

    /// Ports that vanish from now on. A listener that lags has missed some and should compare
    /// [`present_ports`](Self::present_ports) with its records.
    pub fn lost(&self) -> broadcast::Receiver<PortLost> {
        self.lost.subscribe()
    }

    /// What the reconcilers have done, and what they could not do.
    pub fn status(&self) -> watch::Receiver<Arc<Status>> {
        self.status.subscribe()
    }

    /// How VXLAN packets pass to the hosts that this one shares plain networks with.
    pub fn paths(&self) -> watch::Receiver<Arc<VxlanPaths>> {
        self.paths.clone()
    }

    /// The namespace of a network, for sockets that shall live in it.
    ///
    /// # Errors
    ///
    /// The network has none on this host (yet).
    pub fn namespace(&self, network: NetworkId) -> Result<Namespace, NamespaceError> {
        self.directory.open(&namespace_name(network))
    }

    /// Runs `f` in a network's namespace: sockets that it makes stay there.
    ///
    /// They keep the namespace in memory after the network's removal, until they are closed.
    ///
    /// # Errors
    ///
    /// The network has no namespace on this host (yet), or what `f` returns.
    pub async fn socket_in<T, E>(
        &self,
        network: NetworkId,
        f: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<NamespaceError> + Send + 'static,
    {
        self.namespace(network)?.run_async(f).await
    }

    async fn command(
        &self,
        network: NetworkId,
        command: impl FnOnce(oneshot::Sender<Result<(), DetachError>>) -> Command,
    ) -> Result<(), DetachError> {
        let Some(commands) = self.commands(network).await.map_err(|_| DetachError::Stopped)? else {
            return Ok(());
        };
        let (reply, answer) = oneshot::channel();
        commands.send(command(reply)).await.map_err(|_| DetachError::Stopped)?;
        answer.await.map_err(|_| DetachError::Stopped)?
    }

    async fn commands(
        &self,
        network: NetworkId,
    ) -> Result<Option<mpsc::Sender<Command>>, oneshot::error::RecvError> {
        let (reply, answer) = oneshot::channel();
        // If it fails, so does the answer.
        let _ = self.lookups.send(Lookup { network, reply }).await;
        answer.await
    }
}

/// Asks the supervisor for the task of a network.
#[derive(Debug)]
struct Lookup {
    network: NetworkId,
    reply: oneshot::Sender<Option<mpsc::Sender<Command>>>,
}

/// Starts and ends the networks' tasks.
struct Supervisor {
    context: Context,
    desired: watch::Receiver<Option<Arc<Desired>>>,
    tracker: TaskTracker,
    stop: CancellationToken,
    networks: BTreeMap<NetworkId, NetworkHandle>,
    /// When to look for namespaces that nobody wants.
    scan: Instant,
}

struct NetworkHandle {
    target: watch::Sender<Target>,
    commands: mpsc::Sender<Command>,
}

enum Turn {
    Desired,
    Lookup(Lookup),
    Idle(NetworkId),
    Scan,
}

impl Supervisor {
    async fn run(
        mut self,
        mut lookups: mpsc::Receiver<Lookup>,
        mut idle: mpsc::Receiver<NetworkId>,
    ) {
        let mut turn = Turn::Desired;
        loop {
            // A lookup must see a state that was published before it.
            self.distribute();
            // So must it see what a predecessor left.
            if self.desired.borrow().is_some() && self.scan <= Instant::now() {
                self.look_for_leftovers().await;
            }
            match turn {
                Turn::Desired | Turn::Scan => {}
                Turn::Lookup(Lookup { network, reply }) => {
                    let commands = self.networks.get(&network).map(|n| n.commands.clone());
                    let _ = reply.send(commands);
                }
                Turn::Idle(network) => self.dismiss(network),
            }
            turn = tokio::select! {
                () = self.stop.cancelled() => return,
                changed = self.desired.changed() => match changed {
                    Ok(()) => Turn::Desired,
                    Err(_) => return,
                },
                () = time::sleep_until(self.scan), if self.desired.borrow().is_some() => Turn::Scan,
                Some(lookup) = lookups.recv() => Turn::Lookup(lookup),
                Some(network) = idle.recv() => Turn::Idle(network),
            };
        }
    }

    fn distribute(&mut self) {
        let Some(desired) = self.desired.borrow_and_update().clone() else { return };
        let pools = Arc::new(desired.host.uplink_pools.clone());
        let target = |id: NetworkId| Target {
            network: desired.networks.get(&id).cloned(),
            pools: Arc::clone(&pools),
            services: desired.services.networks.get(&id).cloned(),
            keep_unknown: desired.keep_unknown,
        };
        let dropped = self.networks.keys().filter(|id| !desired.networks.contains_key(id));
        let all: Vec<_> = desired.networks.keys().chain(dropped).copied().collect();
        for id in all {
            self.aim(id, target(id));
        }
    }

    fn aim(&mut self, id: NetworkId, target: Target) {
        let Self { networks, context, tracker, stop, .. } = self;
        let handle = networks.entry(id).or_insert_with(|| {
            let (sender, receiver) = watch::channel(target.clone());
            let (commands, queue) = mpsc::channel(QUEUE);
            let task =
                NetworkTask { id, context: context.clone(), target: receiver, commands: queue };
            tracker.spawn(task.run(stop.child_token()));
            NetworkHandle { target: sender, commands }
        });
        handle.target.send_if_modified(|current| {
            let changed = *current != target;
            *current = target;
            changed
        });
    }

    /// Starts a task for each namespace that is there without being desired: a predecessor left it, or
    /// was killed while it made or removed it. It goes with its last port, and the ports go if nobody
    /// wants them. One that has no bridge yet, or no more, belongs to no network and goes at once.
    async fn look_for_leftovers(&mut self) {
        self.scan = Instant::now() + self.context.resync;
        let known: BTreeSet<_> = self.networks.keys().map(|id| namespace_name(*id)).collect();
        let directory = self.context.directory.clone();
        let found =
            tokio::task::spawn_blocking(move || network::leftovers(&directory, &known)).await;
        match found {
            Ok(Ok(found)) => {
                let pools = Arc::default();
                let keep_unknown =
                    self.desired.borrow().as_ref().is_some_and(|desired| desired.keep_unknown);
                for id in found {
                    let target = Target {
                        network: None,
                        pools: Arc::clone(&pools),
                        services: None,
                        keep_unknown,
                    };
                    self.aim(id, target);
                }
            }
            Ok(Err(error)) => {
                tracing::warn!(error = %Chain(&error), "failed to look for leftover networks");
            }
            Err(_) => tracing::error!("the search for leftover networks panicked"),
        }
    }

    /// Lets go of a task that has nothing left to look after.
    fn dismiss(&mut self, id: NetworkId) {
        if self.networks.get(&id).is_some_and(|handle| handle.target.borrow().network.is_none()) {
            // Its channels close, and it ends.
            self.networks.remove(&id);
        }
    }
}

/// Why the data plane did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("failed to open the host's network namespace")]
    Namespace(#[from] NamespaceError),
    #[error("failed to look into the host's network namespace")]
    Kernel(#[from] KernelError),
}

/// Why a question about a network's services has no answer.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("network {network} is not served on this host")]
    NotServed { network: NetworkId },
    #[error("failed to read the tables of services")]
    Kernel(#[from] KernelError),
    #[error("the data plane has stopped")]
    Stopped,
}

/// Why a port or a network could not be removed.
#[derive(Debug, thiserror::Error)]
pub enum DetachError {
    #[error("failed to remove the port of endpoint {endpoint} from network {network}")]
    Kernel { network: NetworkId, endpoint: EndpointId, source: KernelError },
    #[error("failed to open the namespace of network {network}")]
    Open { network: NetworkId, source: KernelError },
    #[error("network {network} is in use on this host: remove its definition first")]
    StillDesired { network: NetworkId },
    #[error("the data plane has stopped")]
    Stopped,
}

const QUEUE: usize = 64;
const LOST_CAPACITY: usize = 1024;
