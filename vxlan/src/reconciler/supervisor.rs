use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    num::NonZeroU32,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::{broadcast, mpsc, oneshot, watch},
    time::{self, Instant},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_desired::{
    Admission, Counters, FirewallBlocks, FoundPort, Frontend, PathFaults, PortLost, PortTraffic,
};
use weft_model::{Chain, EndpointId, Label, NetworkId, NodeId};
use weft_seal::Tunnel;

use crate::{
    AttachSpec, Attached, Desired, Flows, Missing, Status, VxlanPaths,
    admissions::{AdmitError, Registry},
    fast_path::SharedPrograms,
    host::{
        limits,
        path_probe::ProbeTask,
        published::{Claims, HostPorts},
    },
    reconciler::{
        events::Events,
        flow_reading::FlowReading,
        host_task::{HostKernel, HostTask},
        network::{self, HostResources},
        network_task::{Context, NetworkTask},
        pass::{Command, Reply, Target},
        status::{AliasStatus, StatusWriter},
        vni_guard::Guard,
    },
    rules::EgressSources,
    sandbox::attach::AttachError,
    sys::{
        namespace::{Directory, Namespace, NamespaceError, namespace_name, visible},
        reconcile::KernelError,
    },
};

/// The configuration of the data plane.
#[derive(Clone, Debug)]
pub struct Config {
    /// The directory where the networks' namespaces are mounted.
    pub runtime_dir: PathBuf,
    /// The host's namespace. Defaults to that of the thread that calls [`DataPlane::start`].
    pub host: Option<Namespace>,
    /// The interval between full resyncs with the kernel. Networks resync less often on a host with
    /// more than eight of them.
    pub resync: Duration,
    /// The tunnel for encrypted networks. Without it, they cannot reach other hosts, and their
    /// table status and [`attach`](DataPlane::attach) report what is missing.
    pub tunnel: Result<Tunnel, Missing>,
    /// The hash seed for backend selection. It must be the same on all hosts, so that they choose
    /// the same backend.
    pub seed: u32,
    /// The delay before publishing a port that another process has just released.
    pub claims_last: Duration,
    /// The maximum number of egress connections of each container address.
    pub connection_limit: NonZeroU32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            runtime_dir: "/run/netns".into(),
            host: None,
            resync: Duration::from_secs(30),
            tunnel: Err(Missing {
                feature: "encryption tunnel",
                remedy: "enable encryption in the agent's configuration",
                reason: "the agent was started with encryption disabled".into(),
            }),
            seed: 0x7765_6674,
            claims_last: Duration::from_secs(60),
            connection_limit: limits::default_connection_limit(),
        }
    }
}

/// A cloneable handle to the running data plane.
#[derive(Clone, Debug)]
pub struct DataPlane {
    directory: Directory,
    lookups: mpsc::Sender<Lookup>,
    lost: broadcast::Sender<PortLost>,
    last_flows: watch::Sender<Vec<FlowReading>>,
    status: StatusWriter,
    ports: HostPorts,
    paths: watch::Receiver<Arc<VxlanPaths>>,
    faults: watch::Receiver<Arc<PathFaults>>,
    probe_error: watch::Receiver<Option<String>>,
    blocks: watch::Receiver<Arc<FirewallBlocks>>,
    egress_sources: watch::Sender<EgressSources>,
    aliases: watch::Receiver<AliasStatus>,
    shortcut_off: watch::Receiver<Option<String>>,
    admissions: Registry,
}

impl DataPlane {
    /// Spawns the reconcilers on `tracker`. They run until `stop` is cancelled, and leave their
    /// kernel state in place.
    ///
    /// The reconcilers apply `desired`, and change nothing while it is `None`. Networks left by an
    /// earlier agent are deleted if they are not in the first desired state and have no ports.
    ///
    /// # Errors
    ///
    /// Fails if the host's namespace or its netlink sockets cannot be opened.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    pub fn start(
        config: Config,
        desired: watch::Receiver<Option<Arc<Desired>>>,
        tracker: &TaskTracker,
        stop: &CancellationToken,
    ) -> Result<Self, StartError> {
        Self::start_with_fast_path(config, true, desired, tracker, stop)
    }

    /// Like [`start`](Self::start). Without `fast_path`, all packets pass the nftables rules.
    #[doc(hidden)]
    pub fn start_with_fast_path(
        config: Config,
        fast_path: bool,
        desired: watch::Receiver<Option<Arc<Desired>>>,
        tracker: &TaskTracker,
        stop: &CancellationToken,
    ) -> Result<Self, StartError> {
        let programs = SharedPrograms::new(fast_path);
        let host = match config.host {
            Some(host) => host,
            None => Namespace::current()?,
        };
        let directory = Directory::new(config.runtime_dir);
        let status = StatusWriter::new();
        let (lost, _) = broadcast::channel(LOST_CAPACITY);
        let last_flows = watch::Sender::new(Vec::new());
        let (lookups, lookup_queue) = mpsc::channel(QUEUE);
        let (idle, idle_queue) = mpsc::channel(QUEUE);
        let (guard, guarded) = watch::channel(Guard::default());

        let claims = Claims::new(config.claims_last);
        let ports = HostPorts::new(host.clone(), status.clone(), &claims);
        let kernel = HostKernel::open(
            host.clone(),
            directory.clone(),
            guard,
            claims.clone(),
            programs.clone(),
        )?;
        let shortcut_off = kernel.shortcut.off.subscribe();
        let aliases = kernel.aliases.subscribe();
        let events = Events::open(&host, &kernel.nft.socket)?;
        let blocks = kernel.blocks.subscribe();
        let egress_sources = watch::Sender::new(EgressSources::new());
        let host_task = HostTask {
            kernel,
            desired: desired.clone(),
            egress_sources: egress_sources.subscribe(),
            status: status.clone(),
            resync: config.resync,
            tracker: tracker.clone(),
            claims,
        };
        tracker.spawn(host_task.run(events, stop.child_token()));
        let (found, paths) = watch::channel(Arc::default());
        let (error, probe_error) = watch::channel(None);
        let (found_faults, faults) = watch::channel(Arc::default());
        let probes = ProbeTask {
            directory: directory.clone(),
            host: host.clone(),
            desired: desired.clone(),
            paths: found,
            faults: found_faults,
            error,
        };
        tracker.spawn(probes.run(stop.child_token()));
        let admissions = Registry::default();
        let supervisor = Supervisor {
            context: Context {
                resources: HostResources {
                    directory: directory.clone(),
                    host: host.clone(),
                    tunnel: config.tunnel,
                    seed: config.seed,
                    connection_limit: config.connection_limit,
                    programs,
                },
                resync: config.resync,
                status: status.clone(),
                lost: lost.clone(),
                admissions: admissions.clone(),
                last_flows: last_flows.clone(),
                guard: guarded,
                idle,
            },
            desired,
            tracker: tracker.clone(),
            stop: stop.child_token(),
            networks: BTreeMap::new(),
            scan: Instant::now(),
        };
        tracker.spawn(supervisor.run(lookup_queue, idle_queue));
        Ok(Self {
            directory,
            lookups,
            lost,
            last_flows,
            status,
            ports,
            paths,
            faults,
            probe_error,
            blocks,
            egress_sources,
            aliases,
            shortcut_off,
            admissions,
        })
    }

    /// Lets `endpoint` connect to the addresses of `admissions`, and returns once the kernel has
    /// them. Skips special addresses and those of hosts and uplinks.
    ///
    /// # Errors
    ///
    /// Fails if the applied state lacks one of the policies for the endpoint, or the write fails.
    #[doc(hidden)]
    pub async fn admit(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
        admissions: Vec<Admission>,
    ) -> Result<(), AdmitError> {
        let table = self.admissions.get(network).ok_or(AdmitError::NotApplied)?;
        table.admit(endpoint, admissions).await
    }

    /// Subscribes to the events after which earlier admissions may be missing, such as the
    /// replacement of a network's namespace.
    #[doc(hidden)]
    pub fn admission_resets(&self) -> watch::Receiver<()> {
        self.admissions.renewed.subscribe()
    }

    /// Sets the source addresses of networks' egress traffic, at most one for each network and
    /// address family. Other egress traffic is masqueraded.
    #[doc(hidden)]
    pub fn set_egress_sources(&self, sources: BTreeSet<(NetworkId, IpAddr)>) {
        self.egress_sources.send_if_modified(|known| {
            let is_changed = *known != sources;
            *known = sources;
            is_changed
        });
    }

    #[doc(hidden)]
    pub fn aliases(&self) -> AliasStatus {
        self.aliases.borrow().clone()
    }

    /// Returns the reason that all VXLAN packets pass the host's IP stack, if they do.
    #[doc(hidden)]
    pub fn tunnel_shortcut_off(&self) -> Option<String> {
        self.shortcut_off.borrow().clone()
    }

    /// Returns a handle for checking whether host ports are free to publish.
    pub fn host_ports(&self) -> HostPorts {
        self.ports.clone()
    }

    /// Returns this host's traffic counters for each frontend of a network, counted since the
    /// frontend was installed.
    ///
    /// # Errors
    ///
    /// Fails if the network does not exist on this host or the kernel cannot be read.
    pub async fn counters(
        &self,
        network: NetworkId,
    ) -> Result<BTreeMap<Frontend, Counters>, QueryError> {
        self.query(network, Command::Counters).await
    }

    /// Counts the established connections of local clients, by frontend and backend. Dumps the
    /// network's conntrack table, which takes about 2 µs per entry.
    ///
    /// # Errors
    ///
    /// See [`counters`](Self::counters).
    pub async fn connections(
        &self,
        network: NetworkId,
    ) -> Result<BTreeMap<Frontend, BTreeMap<SocketAddr, u64>>, QueryError> {
        self.query(network, Command::Connections).await
    }

    /// Returns the number of packets that each of the network's policies has denied on this host.
    /// For an audit policy, this is the number that it would have denied.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot be read.
    pub async fn denied(&self, network: NetworkId) -> Result<BTreeMap<Label, u64>, QueryError> {
        match self.query(network, Command::Denied).await {
            Err(QueryError::NotServed { .. }) => Ok(BTreeMap::new()),
            response => response,
        }
    }

    /// Returns the flows that this host has recorded on a network. Dumps up to eight kernel sets of
    /// [`Flows::CAPACITY`] elements.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot be read.
    pub async fn flows(&self, network: NetworkId) -> Result<Flows, QueryError> {
        match self.read_flows(network, false).await {
            Err(QueryError::NotServed { .. }) => Ok(Flows::default()),
            response => response.map(|reading| reading.recorded),
        }
    }

    /// Like [`flows`](Self::flows). With `lists_open`, also dumps the network's conntrack table and
    /// UDP flows. Fails if the network does not exist on this host.
    #[doc(hidden)]
    pub async fn read_flows(
        &self,
        network: NetworkId,
        lists_open: bool,
    ) -> Result<FlowReading, QueryError> {
        self.query(network, |reply| Command::Flows(lists_open, reply)).await
    }

    /// Takes the last readings of the networks that have been removed from this host.
    #[doc(hidden)]
    pub fn take_last_flows(&self) -> Vec<FlowReading> {
        let mut taken = Vec::new();
        self.last_flows.send_if_modified(|queue| {
            taken = std::mem::take(queue);
            false
        });
        taken
    }

    /// Returns a channel that wakes when [`take_last_flows`](Self::take_last_flows) has a reading.
    #[doc(hidden)]
    pub fn last_flows(&self) -> watch::Receiver<Vec<FlowReading>> {
        self.last_flows.subscribe()
    }

    /// Returns the traffic counters of each local endpoint on a network. Macvlan networks have
    /// none.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot be read.
    pub async fn traffic(
        &self,
        network: NetworkId,
    ) -> Result<BTreeMap<EndpointId, PortTraffic>, QueryError> {
        match self.query(network, Command::Traffic).await {
            Err(QueryError::NotServed { .. }) => Ok(BTreeMap::new()),
            response => response,
        }
    }

    async fn query<T>(
        &self,
        network: NetworkId,
        command: impl FnOnce(Reply<T, QueryError>) -> Command,
    ) -> Result<T, QueryError> {
        let commands = self.commands(network).await.map_err(|_| QueryError::Stopped)?;
        let Some(commands) = commands else { return Err(QueryError::NotServed { network }) };
        let (reply, response) = oneshot::channel();
        commands.send(command(reply)).await.map_err(|_| QueryError::Stopped)?;
        response.await.map_err(|_| QueryError::Stopped)?
    }

    /// Attaches a sandbox to a network, creating the network's links if needed. Idempotent, and
    /// rolled back on failure.
    ///
    /// The network must already be in the desired state, but the port need not be.
    ///
    /// # Errors
    ///
    /// See [`AttachError`].
    pub async fn attach(&self, spec: AttachSpec) -> Result<Attached, AttachError> {
        let network = spec.network;
        let Some(commands) = self.commands(network).await.map_err(|_| AttachError::Stopped)? else {
            return Err(AttachError::UnknownNetwork { network });
        };
        let (reply, response) = oneshot::channel();
        let sent = commands.send(Command::Attach(spec, reply)).await;
        sent.map_err(|_| AttachError::Stopped)?;
        response.await.map_err(|_| AttachError::Stopped)?
    }

    /// Deletes an endpoint's port. Succeeds if the port or its network does not exist.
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

    /// Deletes a network that is no longer desired, even if it still has ports.
    ///
    /// # Errors
    ///
    /// Fails if the network is still desired. See [`DetachError`] for other errors.
    pub async fn purge(&self, network: NetworkId) -> Result<(), DetachError> {
        self.command(network, Command::Purge).await
    }

    /// Returns the ports that exist in the kernel, including undesired ports and those created by
    /// an earlier agent.
    ///
    /// # Errors
    ///
    /// Fails if the runtime directory or a namespace in it cannot be read.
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

    /// Returns the ports that exist in the kernel, with their addresses and sandboxes. Opens every
    /// visible network namespace on the host.
    ///
    /// # Errors
    ///
    /// See [`present_ports`](Self::present_ports).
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

    /// Subscribes to ports that disappear without a detach. A receiver that lags should compare its
    /// records with [`present_ports`](Self::present_ports).
    pub fn lost(&self) -> broadcast::Receiver<PortLost> {
        self.lost.subscribe()
    }

    /// Subscribes to the reconcilers' status: applied state, counters and errors.
    pub fn status(&self) -> watch::Receiver<Arc<Status>> {
        self.status.subscribe()
    }

    /// Subscribes to the VXLAN path probe results for hosts that share an unencrypted network with
    /// this host.
    pub fn paths(&self) -> watch::Receiver<Arc<VxlanPaths>> {
        self.paths.clone()
    }

    /// Returns the peers whose VXLAN path carries no connections, with the evidence.
    #[doc(hidden)]
    pub fn path_faults(&self) -> Arc<PathFaults> {
        Arc::clone(&self.faults.borrow())
    }

    /// Returns the reason why the VXLAN paths cannot be probed.
    #[doc(hidden)]
    pub fn probe_error(&self) -> Option<String> {
        self.probe_error.borrow().clone()
    }

    /// Returns whether the VXLAN path to `node` carries connections. A path counts as working until
    /// probes show that it loses all packets or all TCP.
    #[doc(hidden)]
    pub fn carries_connections(&self, node: NodeId) -> bool {
        !self.faults.borrow().contains_key(&node)
    }

    /// Returns the egress and published ports that the host's own firewall drops entirely.
    #[doc(hidden)]
    pub fn firewall_blocks(&self) -> Arc<FirewallBlocks> {
        Arc::clone(&self.blocks.borrow())
    }

    /// Opens a network's namespace, for example to create sockets in it.
    ///
    /// # Errors
    ///
    /// Fails if the network has no namespace on this host yet.
    pub fn namespace(&self, network: NetworkId) -> Result<Namespace, NamespaceError> {
        self.directory.open(&namespace_name(network))
    }

    /// Runs `f` in a network's namespace. Sockets that `f` creates stay in that namespace.
    ///
    /// An open socket keeps the namespace alive after the network is removed.
    ///
    /// # Errors
    ///
    /// Returns the error of `f`, or fails if the network has no namespace on this host yet.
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
        let (reply, response) = oneshot::channel();
        commands.send(command(reply)).await.map_err(|_| DetachError::Stopped)?;
        response.await.map_err(|_| DetachError::Stopped)?
    }

    async fn commands(
        &self,
        network: NetworkId,
    ) -> Result<Option<mpsc::Sender<Command>>, oneshot::error::RecvError> {
        let (reply, response) = oneshot::channel();
        // If the send fails, the reply channel closes and reports the error.
        let _ = self.lookups.send(Lookup { network, reply }).await;
        response.await
    }
}

/// A request to the supervisor for the command channel of a network's task.
#[derive(Debug)]
struct Lookup {
    network: NetworkId,
    reply: oneshot::Sender<Option<mpsc::Sender<Command>>>,
}

/// The task that starts and stops the network tasks.
struct Supervisor {
    context: Context,
    desired: watch::Receiver<Option<Arc<Desired>>>,
    tracker: TaskTracker,
    stop: CancellationToken,
    networks: BTreeMap<NetworkId, NetworkHandle>,
    /// The deadline for the next scan for leftover namespaces.
    scan: Instant,
}

struct NetworkHandle {
    target: watch::Sender<Target>,
    commands: mpsc::Sender<Command>,
}

enum SupervisorEvent {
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
        let mut event = SupervisorEvent::Desired;
        loop {
            // Distribute first, so that a lookup sees every state published before it.
            self.distribute();
            // A lookup must also see the networks left by a previous agent.
            if self.desired.borrow().is_some() && self.scan <= Instant::now() {
                self.scan_leftovers().await;
            }
            match event {
                SupervisorEvent::Desired | SupervisorEvent::Scan => {}
                SupervisorEvent::Lookup(Lookup { network, reply }) => {
                    let commands = self.networks.get(&network).map(|n| n.commands.clone());
                    let _ = reply.send(commands);
                }
                SupervisorEvent::Idle(network) => self.stop_if_idle(network),
            }
            event = tokio::select! {
                () = self.stop.cancelled() => return,
                changed = self.desired.changed() => match changed {
                    Ok(()) => SupervisorEvent::Desired,
                    Err(_) => return,
                },
                () = time::sleep_until(self.scan), if self.desired.borrow().is_some() => SupervisorEvent::Scan,
                Some(lookup) = lookups.recv() => SupervisorEvent::Lookup(lookup),
                Some(network) = idle.recv() => SupervisorEvent::Idle(network),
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
            self.set_target(id, target(id));
        }
    }

    fn set_target(&mut self, id: NetworkId, target: Target) {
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

    /// Starts a task for each undesired namespace, which a previous agent left behind or was killed
    /// while creating or deleting.
    ///
    /// The task deletes orphaned ports, and deletes the namespace once it has no ports. A namespace
    /// without a bridge belongs to no network and is deleted immediately.
    async fn scan_leftovers(&mut self) {
        self.scan = Instant::now() + self.context.resync;
        let known: BTreeSet<_> = self.networks.keys().map(|id| namespace_name(*id)).collect();
        let directory = self.context.resources.directory.clone();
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
                    self.set_target(id, target);
                }
            }
            Ok(Err(error)) => {
                tracing::warn!(error = %Chain(&error), "failed to scan for leftover network namespaces");
            }
            Err(_) => tracing::error!("scan for leftover network namespaces panicked"),
        }
    }

    /// Stops an idle task, unless its network has become desired again.
    fn stop_if_idle(&mut self, id: NetworkId) {
        if self.networks.get(&id).is_some_and(|handle| handle.target.borrow().network.is_none()) {
            // Dropping the handle closes the task's channels, which stops the task.
            self.networks.remove(&id);
        }
    }
}

/// An error starting the data plane.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("failed to open the host's network namespace")]
    Namespace(#[from] NamespaceError),
    #[error("failed to open netlink sockets in the host's network namespace")]
    Kernel(#[from] KernelError),
}

/// An error reading a network's counters or connections.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("network {network} is not active on this host")]
    NotServed { network: NetworkId },
    #[error("failed to read the network's counters from the kernel")]
    Kernel(#[from] KernelError),
    #[error("the data plane has stopped")]
    Stopped,
}

/// An error deleting a port or a network.
#[derive(Debug, thiserror::Error)]
pub enum DetachError {
    #[error("failed to remove the port of endpoint {endpoint} from network {network}")]
    Kernel { network: NetworkId, endpoint: EndpointId, source: KernelError },
    #[error("failed to open the namespace of network {network}")]
    Open { network: NetworkId, source: KernelError },
    #[error("network {network} is still configured on this host: remove the network first")]
    StillDesired { network: NetworkId },
    #[error("the data plane has stopped")]
    Stopped,
}

const QUEUE: usize = 64;
const LOST_CAPACITY: usize = 1024;
