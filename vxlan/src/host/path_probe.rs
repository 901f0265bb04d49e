//! Probes VXLAN reachability and path MTU to the hosts that share unencrypted networks with this
//! host.
//!
//! Probes are ICMPv6 pings and TCP connection attempts on a dedicated network, which uses a kernel
//! VXLAN device and the same UDP port as other unencrypted networks. The remote kernel replies, so
//! probes work while the remote agent is busy or stopped. To probe by hand, run `ip netns exec
//! weft-776566742d70 ping fd77:6566:7402::…`.

mod connections;
mod socket;
mod prober;
mod host_check;
mod schedule;
mod tcp;

use std::{
    collections::{BTreeMap, BTreeSet},
    io, mem,
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::{broadcast, mpsc, watch},
    task::spawn_blocking,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;
use weft_desired::{DesiredPlane, HostRoute, PROBE_NETWORK, PathFault, PathFaults, ProbedHost};
use weft_model::{AgentLiveness, Chain, CollectTree as _, NetworkId, NodeId, VtepAddr};

use self::{
    connections::Connections,
    prober::{Prober, Target},
    socket::{Ping, PingSocket},
};
use crate::{
    NamespaceError, RouteQuery,
    fast_path::SharedPrograms,
    host::underlay::{UnderlayChanges, first_hops},
    status::StatusWriter,
    sys::{
        namespace::{Directory, Namespace, namespace_name},
        netlink::Netlink,
    },
    tables::fdb::used_vteps,
};

/// The task that probes the hosts on the probe network and publishes the results.
pub(crate) struct ProbeTask {
    pub(crate) directory: Directory,
    pub(crate) host: Namespace,
    pub(crate) desired: watch::Receiver<DesiredPlane>,
    pub(crate) liveness: watch::Receiver<BTreeMap<NodeId, AgentLiveness>>,
    /// The peers to probe for the failure detector.
    pub(crate) host_checks: mpsc::Receiver<NodeId>,
    /// Reports the peers from `host_checks` that have answered.
    pub(crate) checked_hosts: broadcast::Sender<NodeId>,
    pub(crate) status: StatusWriter,
    pub(crate) programs: SharedPrograms,
}

/// The hosts to probe, and the cached state of the underlay towards them.
struct Targets {
    hosts: BTreeMap<NodeId, ProbedHost>,
    /// The same hosts, with their first hops and MTUs.
    resolved: BTreeMap<NodeId, Target>,
    /// The routes of the failed paths.
    routes: BTreeMap<NodeId, HostRoute>,
    underlay: Option<UnderlayChanges>,
    next_poll: Instant,
    /// The time at which `resolved` is read again even without a change.
    next_refresh: Instant,
}

/// The probe network's namespace and the sockets in it.
struct Opened {
    namespace: Namespace,
    socket: PingSocket,
    connections: Connections,
}

impl Opened {
    /// Passes the responses to `prober`, and sends the probes that are due.
    async fn exchange(&mut self, prober: &mut Prober) {
        let now = self.receive(prober);
        let due = prober.due_connections(now);
        let takes_shortcut = |peer| prober.takes_shortcut(peer);
        for peer in self.connections.start(&self.namespace, due, takes_shortcut).await {
            prober.connection_ended(peer, false);
        }
        self.connections.retain(|peer| prober.is_connecting(peer));

        // Send the pings last. Only a ping's reply wakes this task, and by then the responses to
        // the earlier TCP probes have arrived too.
        let now = self.receive(prober);
        prober.due(now).into_iter().for_each(|probe| self.socket.send(probe));
        self.socket.receive_requests(prober.has_losses());
    }

    /// Records pending responses and returns the time. Doing this before probes expire keeps an
    /// overloaded host from reporting its peers as unreachable.
    fn receive(&mut self, prober: &mut Prober) -> std::time::Instant {
        let now = Instant::now().into_std();
        while let Some(ping) = self.socket.receive() {
            match ping {
                Ping::Request { from } => prober.request_seen(now, from),
                Ping::Reply { from, sequence } => prober.replied(now, from, sequence),
            }
        }
        for (peer, answered) in self.connections.ended() {
            prober.connection_ended(peer, answered);
        }
        now
    }
}

impl ProbeTask {
    /// Sends probes, collects replies and publishes the results until `stop` is cancelled. The
    /// probes use IPv6, so this returns at once on a kernel without it.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        if !crate::has_ipv6() {
            return;
        }
        let mut prober = Prober::default();
        let mut opened: Option<Opened> = None;
        let mut targets = Targets {
            hosts: BTreeMap::new(),
            resolved: BTreeMap::new(),
            routes: BTreeMap::new(),
            underlay: UnderlayChanges::follow(&self.host).ok(),
            next_poll: Instant::now(),
            next_refresh: Instant::now(),
        };
        let mut published_at = Instant::now();
        // The peers that the failure detector has asked to check since the last iteration.
        let mut silent = Vec::new();

        loop {
            self.follow_targets(&mut targets, &mut opened, &mut prober).await;
            prober.set_liveness(Instant::now().into_std(), &self.liveness.borrow_and_update());
            for node in silent.drain(..) {
                prober.check_host(Instant::now().into_std(), node);
            }

            if let Some(opened) = &mut opened {
                opened.exchange(&mut prober).await;
            }
            for node in prober.take_checked_hosts() {
                // This fails only if there is no subscriber.
                let _ = self.checked_hosts.send(node);
            }

            // Publish at once if all replies are in, and at a limited rate while they arrive.
            if published_at + PUBLISH_INTERVAL <= Instant::now() || !prober.is_waiting() {
                published_at = Instant::now();
                self.publish(&prober, &mut targets).await;
            }

            let next_poll = targets.next_poll;
            let due = prober.deadline().map_or(next_poll, |due| next_poll.min(due.into()));
            let readable = async {
                match &opened {
                    Some(Opened { socket, .. }) => socket.readable().await,
                    None => std::future::pending().await,
                }
            };
            // Every branch is cancel-safe, and no handler awaits.
            tokio::select! {
                () = stop.cancelled() => return,
                changed = self.desired.changed() => if changed.is_err() { return },
                Ok(()) = self.liveness.changed() => {}
                1.. = self.host_checks.recv_many(&mut silent, MAX_HOST_CHECKS) => {}
                () = readable => {}
                () = time::sleep_until(due) => {}
            }
        }
    }

    /// Updates the sockets and the prober's peers, if the hosts have changed or a poll is due.
    async fn follow_targets(
        &mut self,
        targets: &mut Targets,
        opened: &mut Option<Opened>,
        prober: &mut Prober,
    ) {
        let desired = self.desired.borrow_and_update().core.clone();
        let changed = desired.filter(|desired| desired.probed != targets.hosts);
        if changed.is_none() && Instant::now() < targets.next_poll {
            return;
        }

        let has_underlay_changed = targets.underlay.as_ref().is_none_or(UnderlayChanges::have_come);
        if let Some(desired) = &changed {
            targets.hosts.clone_from(&desired.probed);
        }
        targets.next_poll = Instant::now() + POLL_INTERVAL;
        // Discard the cached routes of failed paths, because a change of a routing rule may have
        // gone unnoticed.
        targets.routes.clear();
        if has_underlay_changed || changed.is_some() || targets.next_refresh <= Instant::now() {
            targets.resolved = self.targets(&targets.hosts).await;
            targets.next_refresh = Instant::now() + REFRESH_INTERVAL;
        }

        let is_idle = targets.resolved.is_empty();
        *opened = if is_idle { None } else { self.opened(opened.take()).await };
        if opened.is_none() {
            // The probe network may not have been created yet, so retry soon.
            targets.next_poll = Instant::now() + if is_idle { POLL_INTERVAL } else { RETRY };
        }

        let peers = if opened.is_some() { &targets.resolved } else { &BTreeMap::new() };
        prober.set_targets(Instant::now().into_std(), peers);
        if prober.rotates() {
            let active = self.active_vteps().await;
            prober.set_active(Instant::now().into_std(), &active);
        }
    }

    /// Passes the prober's results to the status and the fast path.
    async fn publish(&self, prober: &Prober, targets: &mut Targets) {
        let faults = self.faults(prober, &targets.hosts, &mut targets.routes).await;
        let paths = prober.paths();
        let forwarding = prober.forwarding();
        self.status.forwarding.send_if_modified(|known| mem::replace(known, forwarding) != *known);
        self.status.lossy.send_replace(prober.lossy());

        let checksummed = prober.checksummed();
        if let Err(error) = self.programs.require_checksums(&checksummed) {
            tracing::warn!(%error, "failed to turn the tunnel shortcut off for a peer");
        }

        self.status.update(|status| {
            status.checksummed = checksummed;
            status.path_faults = Arc::new(faults);
            // Replace the paths only if they differ, because a new `Arc` wakes the subscribers.
            if *status.paths != paths {
                status.paths = Arc::new(paths);
            }
        });
    }

    /// Returns the failed paths, each with its route. `routes` caches the lookups.
    async fn faults(
        &self,
        prober: &Prober,
        hosts: &BTreeMap<NodeId, ProbedHost>,
        routes: &mut BTreeMap<NodeId, HostRoute>,
    ) -> PathFaults {
        let faults = prober.faults();
        let local =
            self.desired.borrow().core.as_ref().and_then(|core| core.host.local.first().copied());
        let unknown = faults.keys().filter(|node| !routes.contains_key(node));
        let queries = unknown.filter_map(|node| {
            let ProbedHost { vtep, port, .. } = *hosts.get(node)?;
            Some((*node, RouteQuery::Udp { from: local?.ip(), to: vtep.ip(), port }))
        });
        let (nodes, queries): (Vec<_>, Vec<_>) = queries.unzip();

        if !nodes.is_empty() {
            let host = self.host.clone();
            // Ignore a failed lookup. The fault is then reported without its route.
            if let Ok(Ok(found)) = spawn_blocking(move || RouteQuery::routes(&host, &queries)).await
            {
                routes.extend(nodes.into_iter().zip(found));
            }
        }

        let fault = |(node, tcp_lost_since)| {
            let route = routes.get(&node).cloned().unwrap_or_default();
            (node, PathFault { tcp_lost_since, route })
        };
        faults.into_iter().map(fault).collect_tree()
    }

    /// Returns the hosts to probe, each with the smaller of the local and remote interface MTUs.
    async fn targets(&self, hosts: &BTreeMap<NodeId, ProbedHost>) -> BTreeMap<NodeId, Target> {
        let vteps: Vec<_> = hosts.values().map(|host| host.vtep).collect();
        let host = self.host.clone();
        let hops = match spawn_blocking(move || first_hops(&host, &vteps)).await {
            Ok(Ok(hops)) => hops,
            Ok(Err(error)) => {
                tracing::warn!(error = %Chain(&error), "failed to read the MTUs of the underlay interfaces");
                BTreeMap::new()
            }
            Err(_) => BTreeMap::new(),
        };

        let target =
            |(&node, &ProbedHost { vtep, port, interface_mtu }): (&NodeId, &ProbedHost)| {
                let hop = hops.get(&vtep).copied();
                let link_mtu = hop.map_or(DEFAULT_MTU, |hop| hop.mtu).min(interface_mtu);
                (node, Target { vtep, port, link_mtu, hop })
            };
        hosts.iter().map(target).collect_tree()
    }

    /// Returns the hosts to which a plain network has recently sent traffic.
    async fn active_vteps(&self) -> BTreeSet<VtepAddr> {
        let desired = self.desired.borrow().core.clone();
        let networks = desired.iter().flat_map(|desired| desired.networks.values());
        let plain = networks
            .filter(|network| network.id != PROBE_NETWORK && network.transport.vni().is_some());
        let plain: Vec<NetworkId> = plain.map(|network| network.id).collect();
        let directory = self.directory.clone();
        // Skip a network that cannot be read. It has no traffic, or another finding reports it.
        let used = move |network| {
            let namespace = directory.open(&namespace_name(network)).ok()?;
            used_vteps(&mut Netlink::in_network(&namespace).ok()?, ACTIVE_WINDOW).ok()
        };
        let vteps =
            spawn_blocking(move || plain.into_iter().filter_map(used).flatten().collect_tree());
        vteps.await.unwrap_or_default()
    }

    /// Returns the open namespace and socket, reopening them if the namespace was recreated.
    async fn opened(&self, opened: Option<Opened>) -> Option<Opened> {
        let current = self.directory.open(&namespace_name(PROBE_NETWORK)).ok()?;
        if let Some(opened) = opened.filter(|opened| opened.namespace.is(&current)) {
            return Some(opened);
        }

        let socket = current.run_async(|| PingSocket::open().map_err(OpenError::from)).await;
        let socket = socket.and_then(|socket| Ok(PingSocket::new(socket)?));
        let error = socket.as_ref().err().map(|error| Chain(error).to_string());
        self.status.update(|status| status.probe_error = error);
        match socket {
            Ok(socket) => {
                Some(Opened { namespace: current, socket, connections: Connections::default() })
            }
            Err(error) => {
                tracing::warn!(error = %Chain(&error), "cannot probe VXLAN paths to other hosts");
                None
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    #[error("failed to open a raw ICMPv6 socket")]
    Socket(#[from] io::Error),
}

/// The capacity of the channels for host checks, which holds one round of the largest cluster.
pub(crate) const MAX_HOST_CHECKS: usize = 1024;
/// Interval between checks for traffic and for underlay changes. Without a change, interface MTUs
/// are reread at the longer interval below.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const REFRESH_INTERVAL: Duration = Duration::from_mins(1);
/// The time for which a host counts as active after traffic was sent to it.
const ACTIVE_WINDOW: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_millis(200);
/// Minimum interval between published results while replies are arriving. Each reply changes the
/// round-trip time.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(200);
/// The MTU in bytes assumed for a host without a known route.
const DEFAULT_MTU: u16 = 1500;
