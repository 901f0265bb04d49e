//! Starts the data plane, and passes requests to its tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    num::NonZeroU32,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::{Semaphore, broadcast, mpsc, oneshot, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_desired::{
    Admission, Counters, EgressSources, FoundPort, Frontend, PortLost, PortTraffic,
};
use weft_model::{AgentLiveness, EndpointId, Label, NetworkId, NodeId};
use weft_tunnel::Tunnel;

use crate::{
    AttachError, AttachSpec, Attached, Desired, DesiredPlane, Missing, PlaneStatus, Status,
    VxlanPaths,
    admissions::{AdmitError, Registry},
    fast_path::SharedPrograms,
    host::{
        limits,
        path_probe::{MAX_HOST_CHECKS, ProbeTask},
        published::{Claims, HostPorts},
    },
    reconciler::{
        dead_hosts::DeadHosts,
        events::Events,
        flow_reading::FlowReading,
        host_task::{HostKernel, HostTask},
        network::{self, HostResources},
        network_task::{Context, MAX_FIRST_PASSES},
        pass::{Command, DetachError, Queried, QueryError, Reply, refuse},
        supervisor::{Lookup, QUEUE, Supervisor},
        vni_guard::Guard,
    },
    status::StatusWriter,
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
            claims_last: Duration::from_mins(1),
            connection_limit: limits::default_connection_limit(),
        }
    }
}

/// A cloneable handle to the running data plane.
#[derive(Clone, Debug)]
pub struct DataPlane {
    desired: watch::Receiver<Option<Arc<Desired>>>,
    directory: Directory,
    lookups: mpsc::Sender<Lookup>,
    lost: broadcast::Sender<PortLost>,
    last_flows: watch::Sender<Vec<FlowReading>>,
    status: StatusWriter,
    ports: HostPorts,
    admissions: Registry,
    egress_sources: watch::Sender<EgressSources>,
    liveness: watch::Sender<BTreeMap<NodeId, AgentLiveness>>,
    host_checks: mpsc::Sender<NodeId>,
    checked_hosts: broadcast::Sender<NodeId>,
    dead_hosts: watch::Sender<(DeadHosts, u64)>,
}

impl DataPlane {
    /// Spawns the reconcilers on `tracker`. They run until `stop` is cancelled, and leave their
    /// kernel state in place.
    ///
    /// The reconcilers apply `desired`, and change nothing while it is `None`. Networks left by an
    /// earlier agent are deleted if they are not in the first desired state and have no ports.
    /// Without `fast_path`, all packets pass the nftables rules.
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
        fast_path: bool,
        desired: watch::Receiver<Option<Arc<Desired>>>,
        tracker: &TaskTracker,
        stop: &CancellationToken,
    ) -> Result<Self, StartError> {
        let programs = SharedPrograms::new(fast_path);
        let host = config.host.clone().map_or_else(Namespace::current, Ok)?;
        let status = StatusWriter::default();
        let claims = Claims::new(config.claims_last);

        // Create the handle first. It owns the channels through which it talks to the tasks.
        let (lookups, lookup_queue) = mpsc::channel(QUEUE);
        let (host_checks, requested_checks) = mpsc::channel(MAX_HOST_CHECKS);
        let plane = Self {
            desired,
            directory: Directory::new(config.runtime_dir.clone()),
            lookups,
            lost: broadcast::Sender::new(LOST_CAPACITY),
            last_flows: watch::Sender::default(),
            ports: HostPorts::new(host.clone(), status.clone(), &claims),
            status,
            admissions: Registry::default(),
            egress_sources: watch::Sender::default(),
            liveness: watch::Sender::default(),
            host_checks,
            checked_hosts: broadcast::Sender::new(MAX_HOST_CHECKS),
            dead_hosts: watch::Sender::default(),
        };

        // On this channel, the host's task tells the network tasks which VNIs its rules protect.
        let (guard, guarded) = watch::channel(Guard::default());
        let spawner = Spawner { plane: &plane, config, host, programs, tracker, stop };
        let latest = spawner.spawn_host_task(guard, claims)?;
        spawner.spawn_probe_task(latest.subscribe(), requested_checks);
        spawner.spawn_supervisor(latest, guarded, lookup_queue);
        Ok(plane)
    }

    /// Sets the source addresses for the networks' egress. They are not part of [`Desired`],
    /// because the core does not derive them.
    pub fn set_egress_sources(&self, sources: EgressSources) {
        super::send_if_changed(&self.egress_sources, sources);
    }

    /// Lets `endpoint` connect to the addresses of `admissions`, and returns once the kernel has
    /// them. Skips special addresses and those of hosts and uplinks.
    ///
    /// # Errors
    ///
    /// Fails if the applied state lacks one of the policies for the endpoint, or the write fails.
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
    pub fn admission_resets(&self) -> watch::Receiver<()> {
        self.admissions.renewed.subscribe()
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
        self.query(network, |(kernel, _)| kernel.counters()).await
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
        self.query(network, |(kernel, _)| kernel.connections()).await
    }

    /// Returns the number of packets that each of the network's policies has denied on this host.
    /// For an audit policy, this is the number that it would have denied.
    ///
    /// # Errors
    ///
    /// Fails if the kernel cannot be read.
    pub async fn denied(&self, network: NetworkId) -> Result<BTreeMap<Label, u64>, QueryError> {
        let denied = self.query(network, |(kernel, desired)| {
            desired.map_or_else(|| Ok(BTreeMap::new()), |network| kernel.denied(&network.policy))
        });
        empty_if_absent(denied.await)
    }

    /// Returns the flows that this host has recorded on a network. Dumps up to eight kernel sets of
    /// [`Flows::CAPACITY`](crate::Flows::CAPACITY) elements. With `lists_open`, also dumps the
    /// network's conntrack table and UDP flows.
    ///
    /// # Errors
    ///
    /// Fails if the network does not exist on this host or the kernel cannot be read.
    pub async fn flows(
        &self,
        network: NetworkId,
        lists_open: bool,
    ) -> Result<FlowReading, QueryError> {
        self.query(network, move |(kernel, _)| kernel.flows(lists_open)).await
    }

    /// Returns and clears the flows that were read from networks just before their removal from
    /// this host.
    pub fn take_last_flows(&self) -> Vec<FlowReading> {
        let mut taken = Vec::new();
        self.last_flows.send_if_modified(|queue| {
            taken = std::mem::take(queue);
            false
        });
        taken
    }

    /// Returns a channel that wakes when [`take_last_flows`](Self::take_last_flows) has a reading.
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
        empty_if_absent(self.query(network, |(kernel, _)| kernel.traffic()).await)
    }

    /// Returns the number of frames that an encrypted network's TAP device has dropped, because the
    /// tunnel did not read them in time.
    ///
    /// # Errors
    ///
    /// Fails if the network has no TAP device on this host, or if the kernel cannot be read.
    pub async fn tap_drops(&self, network: NetworkId) -> Result<u64, QueryError> {
        self.query(network, |(kernel, _)| kernel.tap_drops()).await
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
        let response = self.send(spec.network, |reply| Command::Attach(spec, reply));
        response.await.unwrap_or(Err(AttachError::Stopped))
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
        let response = self.send(network, |reply| Command::Detach(endpoint, reply));
        response.await.unwrap_or(Err(DetachError::Stopped))
    }

    /// Deletes a network that is no longer desired, even if it still has ports.
    ///
    /// # Errors
    ///
    /// Fails if the network is still desired. See [`DetachError`] for other errors.
    pub async fn purge(&self, network: NetworkId) -> Result<(), DetachError> {
        self.send(network, Command::Purge).await.unwrap_or(Err(DetachError::Stopped))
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
            let mut ports = BTreeMap::new();
            for (id, mut inside) in network::present_networks(&directory)? {
                ports.insert(id, network::present_endpoints(&mut inside)?);
            }
            Ok(ports)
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
            let mut ports = Vec::new();
            for (id, mut inside) in networks {
                ports.extend(network::found_ports(id, &mut inside, &visible)?);
            }
            Ok(ports)
        })
        .await
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }

    /// Subscribes to ports that disappear without a detach. A receiver that lags should compare its
    /// records with [`present_ports`](Self::present_ports).
    pub fn lost(&self) -> broadcast::Receiver<PortLost> {
        self.lost.subscribe()
    }

    /// Returns the latest status of all parts of the data plane.
    pub fn observed(&self) -> PlaneStatus {
        self.status.latest()
    }

    /// Subscribes to the reconcilers' status: applied state, counters and errors.
    pub fn status(&self) -> watch::Receiver<Arc<Status>> {
        self.status.reconcilers.subscribe()
    }

    /// Subscribes to the VXLAN path probe results for hosts that share an unencrypted network with
    /// this host.
    pub fn paths(&self) -> watch::Receiver<Arc<VxlanPaths>> {
        self.status.paths.subscribe()
    }

    /// Returns the peers whose VXLAN path works, but keeps losing probes.
    pub fn lossy_peers(&self) -> BTreeSet<NodeId> {
        self.status.lossy.borrow().clone()
    }

    /// Sets the failure detector's results, which schedule the path probes. A peer that is missing
    /// counts as unreachable.
    pub fn set_liveness(&self, peers: BTreeMap<NodeId, AgentLiveness>) {
        super::send_if_changed(&self.liveness, peers);
    }

    /// Sends a path probe to `node` now, if the hosts share a plain network. Repeat the call until
    /// the node appears in [`checked_hosts`](Self::checked_hosts).
    pub fn check_host(&self, node: NodeId) {
        // Drop the request if the queue is full, because the caller repeats it.
        let _ = self.host_checks.try_send(node);
    }

    /// Returns whether the desired state has `network`, or is not known yet.
    pub fn may_carry(&self, network: NetworkId) -> bool {
        let desired = self.desired.borrow();
        desired.as_ref().is_none_or(|desired| desired.networks.contains_key(&network))
    }

    /// Subscribes to the peers that answer a probe sent since [`check_host`](Self::check_host).
    pub fn checked_hosts(&self) -> broadcast::Receiver<NodeId> {
        self.checked_hosts.subscribe()
    }

    /// Answers TCP SYNs to the containers of `hosts` with "host unreachable", until the next call.
    /// The kernel lifts the refusal if that call does not come within 9 s.
    pub fn refuse(&self, hosts: DeadHosts) {
        self.dead_hosts.send_modify(|(dead, renewal)| {
            *dead = hosts;
            *renewal += 1;
        });
    }

    /// Subscribes to the peers whose VXLAN path works. A peer that became unreachable counts only
    /// once it has answered a later probe.
    pub fn forwarding(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.status.forwarding.subscribe()
    }

    /// Returns whether the VXLAN path to `node` carries connections. A path counts as working until
    /// probes show that it loses all packets or all TCP.
    pub fn carries_connections(&self, node: NodeId) -> bool {
        !self.observed().path_faults.contains_key(&node)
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

    async fn query<T: Send + 'static>(
        &self,
        network: NetworkId,
        read: impl FnOnce(Queried<'_>) -> Result<T, KernelError> + Send + 'static,
    ) -> Result<T, QueryError> {
        let query = |reply: Reply<T, QueryError>| {
            Command::Query(Box::new(|queried| {
                // The caller may have dropped its receiver.
                let _ = reply.send(queried.and_then(|queried| Ok(read(queried)?)));
            }))
        };
        self.send(network, query).await.unwrap_or(Err(QueryError::Stopped))
    }

    /// Sends a command to a network's task and returns the response, or `None` after a stop.
    async fn send<T>(
        &self,
        network: NetworkId,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Option<T> {
        // Ask the supervisor for the command channel of the network's task.
        let (reply, task) = oneshot::channel();
        self.lookups.send(Lookup { network, reply }).await.ok()?;
        let (reply, response) = oneshot::channel();
        match task.await.ok()? {
            Some(commands) => commands.send(command(reply)).await.ok()?,
            None => refuse(command(reply), network),
        }
        response.await.ok()
    }
}

/// Starts the data plane's tasks, and connects them to the channels of `plane`.
struct Spawner<'a> {
    plane: &'a DataPlane,
    config: Config,
    host: Namespace,
    programs: SharedPrograms,
    tracker: &'a TaskTracker,
    stop: &'a CancellationToken,
}

impl Spawner<'_> {
    /// Starts the task that applies the host's firewall rules and published ports. Returns the
    /// channel from which it takes the desired state, and which the supervisor keeps up to date.
    fn spawn_host_task(
        &self,
        guard: watch::Sender<Guard>,
        claims: Claims,
    ) -> Result<watch::Sender<DesiredPlane>, StartError> {
        let kernel = HostKernel::open(
            self.host.clone(),
            self.plane.directory.clone(),
            guard,
            self.plane.status.clone(),
            claims.clone(),
            self.programs.clone(),
        )?;
        let events = Events::open(&self.host, &kernel.nft.socket)?;

        let latest = watch::Sender::new(DesiredPlane::from(self.plane.desired.borrow().clone()));
        let task = HostTask {
            kernel,
            desired: latest.subscribe(),
            status: self.plane.status.clone(),
            resync: self.config.resync,
            tracker: self.tracker.clone(),
            claims,
        };
        self.tracker.spawn(task.run(events, self.stop.child_token()));
        Ok(latest)
    }

    /// Starts the task that measures the VXLAN paths to the peers.
    fn spawn_probe_task(
        &self,
        desired: watch::Receiver<DesiredPlane>,
        host_checks: mpsc::Receiver<NodeId>,
    ) {
        let task = ProbeTask {
            host_checks,
            checked_hosts: self.plane.checked_hosts.clone(),
            liveness: self.plane.liveness.subscribe(),
            directory: self.plane.directory.clone(),
            host: self.host.clone(),
            desired,
            status: self.plane.status.clone(),
            programs: self.programs.clone(),
        };
        self.tracker.spawn(task.run(self.stop.child_token()));
    }

    /// Starts the supervisor, which runs one task for each network. On `lookups`, it receives the
    /// handle's requests for a network's task.
    fn spawn_supervisor(
        self,
        latest: watch::Sender<DesiredPlane>,
        guard: watch::Receiver<Guard>,
        lookups: mpsc::Receiver<Lookup>,
    ) {
        let Self { plane, config, host, programs, tracker, stop } = self;
        // On this channel, a network's task reports that its network is gone.
        let (idle, idle_queue) = mpsc::channel(QUEUE);

        let resources = HostResources {
            directory: plane.directory.clone(),
            host,
            tunnel: config.tunnel,
            seed: config.seed,
            connection_limit: config.connection_limit,
            programs,
        };
        let context = Context {
            resources,
            resync: config.resync,
            status: plane.status.clone(),
            lost: plane.lost.clone(),
            admissions: plane.admissions.clone(),
            last_flows: plane.last_flows.clone(),
            guard,
            first_passes: Arc::new(Semaphore::new(MAX_FIRST_PASSES)),
            idle,
        };
        let supervisor = Supervisor {
            context,
            desired: plane.desired.clone(),
            egress_sources: plane.egress_sources.subscribe(),
            latest,
            dead_hosts: plane.dead_hosts.subscribe(),
            tracker: tracker.clone(),
            stop: stop.child_token(),
            networks: BTreeMap::new(),
            scan: Instant::now(),
        };
        tracker.spawn(supervisor.run(lookups, idle_queue));
    }
}

fn empty_if_absent<T: Default>(response: Result<T, QueryError>) -> Result<T, QueryError> {
    match response {
        Err(QueryError::NotServed { .. }) => Ok(T::default()),
        response => response,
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

const LOST_CAPACITY: usize = 1024;
