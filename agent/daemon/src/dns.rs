//! The DNS listeners of this host.
//!
//! The core publishes a directory of names, which `weft-dns` serves. This module opens the sockets
//! for that server: [`Listeners`] on the gateway addresses in each network's namespace, and
//! [`sandboxes`] at 127.0.0.11 inside each container. `egress` applies egress policies to the queries
//! for external names, and `lookups` records their answers.

pub(crate) mod egress;
pub mod history;
pub(crate) mod lookups;
pub mod sandboxes;
mod hold;
mod netns_paths;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr, TcpListener, UdpSocket},
    sync::{Arc, PoisonError},
};

use tokio::sync::{Mutex, watch};
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};
use weft_api::types::FindingId;
use weft_dns::{Counters, EngineNetwork, Fallback, Gate, QueryFailure, Server};
use weft_inspect::RESOLVER;
use weft_model::{Chain, CollectTree as _, Label, NetworkId};
use weft_shell::command;
use weft_storage::off_worker;
use weft_vxlan::{DNS_HEARTBEAT_PORT, DataPlane, Namespace};

use self::lookups::Lookups;
use crate::findings::{Findings, Found, Reporter, Subject, found};

pub(crate) const DNS_PORT: u16 = 53;

/// The DNS listeners of all networks. Clones share the same listeners.
#[derive(Clone)]
pub struct Listeners {
    plane: DataPlane,
    server: Arc<Mutex<Server>>,
    /// The networks that have listeners. Readable without waiting for the `server` lock.
    served: Arc<std::sync::Mutex<BTreeMap<NetworkId, Served>>>,
    /// The last error of each network whose listener failed to start.
    faults: Arc<std::sync::Mutex<BTreeMap<NetworkId, (String, Reporter)>>>,
    counters: Counters,
    lookups: Lookups,
    pub(crate) findings: Findings,
    /// Tracks the tasks that are still opening their initial listeners. Each holds a token.
    opening: TaskTracker,
    tracker: TaskTracker,
}

/// The namespace and gateway addresses on which a network's DNS listeners are bound.
struct Served {
    namespace: Namespace,
    gateways: Vec<IpAddr>,
}

impl Listeners {
    pub(crate) fn new(
        plane: DataPlane,
        server: Server,
        tracker: TaskTracker,
        findings: Findings,
    ) -> Self {
        // Close the tracker now, because `wait` never returns on an open tracker.
        let opening = TaskTracker::new();
        opening.close();

        Self {
            plane,
            counters: server.counters().clone(),
            server: Arc::new(Mutex::new(server)),
            served: Arc::default(),
            faults: Arc::default(),
            lookups: Lookups::default(),
            findings,
            opening,
            tracker,
        }
    }

    /// Returns a token that keeps [`opened`](Self::opened) waiting until the token is dropped.
    pub(crate) fn opening(&self) -> TaskTrackerToken {
        self.opening.token()
    }

    /// Waits until the containers that were running at startup have their listeners.
    pub(crate) async fn opened(&self) {
        self.opening.wait().await;
    }

    /// Renews the keepalive of each Docker container. Its queries then go to the agent for another
    /// 10 s, after which they would fall back to Docker's DNS server.
    pub(crate) async fn renew_keepalives(&self) {
        self.server.lock().await.send_heartbeats((RESOLVER, DNS_HEARTBEAT_PORT).into());
    }

    /// Returns the external names that this host's containers have queried.
    pub(crate) fn lookups(&self) -> &Lookups {
        &self.lookups
    }

    pub(crate) async fn expected(&self) -> weft_dns::Expected {
        self.server.lock().await.expected()
    }

    pub(crate) async fn set_gate(&self, gate: Arc<dyn Gate>) {
        self.server.lock().await.set_gate(gate);
    }

    /// Returns the data plane, which owns the namespaces that the sockets are bound in.
    pub fn plane(&self) -> &DataPlane {
        &self.plane
    }

    /// Serves DNS for `network` on its gateway addresses. Idempotent.
    ///
    /// If the network's namespace has been recreated, the sockets in the old namespace are closed
    /// first.
    ///
    /// # Errors
    ///
    /// Fails if a socket cannot be bound or served. Sockets that are already open stay open.
    pub async fn listen(&self, network: NetworkId, gateways: &[IpAddr]) -> Result<(), ListenError> {
        // Hold the lock throughout, because two endpoints of one network may be attached
        // concurrently.
        let mut server = self.server.lock().await;
        let usable = gateways.iter().copied().filter(|ip| ip.is_ipv4() || weft_vxlan::has_ipv6());
        let gateways = &*usable.collect::<Vec<_>>();
        if self.is_serving(network, gateways) {
            return Ok(());
        }

        let namespace = self.plane.namespace(network)?;
        let has_same_namespace =
            self.served_mut().get(&network).is_some_and(|served| served.namespace.is(&namespace));
        if !has_same_namespace {
            self.served_mut().remove(&network);
            server.unlisten(network).await;
        }

        for &gateway in gateways {
            let is_bound = self
                .served_mut()
                .get(&network)
                .is_some_and(|served| served.gateways.contains(&gateway));
            if is_bound {
                continue;
            }
            let (udp, tcp) = bind_gateway(&namespace, network, gateway).await?;
            server
                .listen(network, udp, tcp)
                .map_err(|source| ListenError::Serve { network, source })?;

            let mut served = self.served_mut();
            let entry = served
                .entry(network)
                .or_insert_with(|| Served { namespace: namespace.clone(), gateways: Vec::new() });
            entry.gateways.push(gateway);
        }
        self.faults.lock().unwrap_or_else(PoisonError::into_inner).remove(&network);

        self.spawn_hold_rules(namespace, gateways.to_vec());
        Ok(())
    }

    /// Installs, in the background, the firewall rules that drop queries to `gateways` while no
    /// agent is running. Clients then retry their queries instead of failing.
    fn spawn_hold_rules(&self, namespace: Namespace, gateways: Vec<IpAddr>) {
        let opening = self.opening.clone();
        self.tracker.spawn(async move {
            // Loading the rules starts a process, which would slow down the agent's startup. Wait
            // until all initial listeners are open.
            opening.wait().await;
            off_worker(move || hold::prepare_gateways(&namespace, &gateways)).await;
        });
    }

    /// Calls [`listen`](Self::listen) and records a failure. A repeated error is logged only once.
    /// The network appears as `name` in the log and the finding.
    pub(crate) async fn keep_listening(
        &self,
        network: NetworkId,
        name: &Label,
        gateways: &[IpAddr],
    ) {
        let outcome = self.listen(network, gateways).await;
        let mut faults = self.faults.lock().unwrap_or_else(PoisonError::into_inner);
        let Err(error) = outcome else {
            faults.remove(&network);
            return;
        };

        let error = Chain(&error).to_string();
        let reporter = self.findings.report(network_failure(network, name, &error));
        let previous = faults.insert(network, (error.clone(), reporter));
        let is_repeated = previous.is_some_and(|(previous_error, _)| previous_error == error);
        if !is_repeated {
            tracing::warn!(network = %name, %error, "failed to start the network's DNS listener");
        }
    }

    /// Returns the networks whose DNS listener failed to start, each with the error.
    pub fn faults(&self) -> BTreeMap<NetworkId, String> {
        let faults = self.faults.lock().unwrap_or_else(PoisonError::into_inner);
        faults.iter().map(|(network, (error, _))| (*network, error.clone())).collect_tree()
    }

    pub(crate) fn query_failures(&self) -> Vec<QueryFailure> {
        self.counters.failures()
    }

    /// Returns the cluster names that clients have recently failed to resolve.
    pub(crate) fn unresolved(&self) -> Vec<(weft_dns::ClientKey, String)> {
        self.counters.unresolved()
    }

    /// Returns the recently queried short names whose answer was affected by another project that
    /// uses the same name.
    pub(crate) fn collisions(&self) -> Vec<(weft_dns::ClientKey, weft_dns::Collision, Label)> {
        self.counters.collisions()
    }

    /// Subscribes to the names that the server answers from.
    pub(crate) async fn directory(&self) -> watch::Receiver<Arc<weft_dns::Directory>> {
        self.server.lock().await.directory()
    }

    /// Serves DNS for one sandbox on sockets inside its namespace.
    ///
    /// The sandbox is identified by its address on one of its networks. Queries for external names
    /// go to `resolvers`, or to the host's DNS servers if `resolvers` is empty.
    ///
    /// # Errors
    ///
    /// Fails if the DNS server cannot use the sockets.
    pub async fn listen_in_sandbox(
        &self,
        (network, address): (NetworkId, IpAddr),
        resolvers: Vec<Fallback>,
        (udp, tcp): (UdpSocket, TcpListener),
    ) -> Result<(), ListenError> {
        let mut server = self.server.lock().await;
        server
            .listen_in_sandbox(network, address, resolvers, udp, tcp)
            .map_err(|source| ListenError::Serve { network, source })?;
        Ok(())
    }

    /// Like [`Self::listen_in_sandbox`], for a sandbox whose container engine has its own DNS
    /// server. See [`Server::listen_in_engine`].
    pub(crate) async fn listen_in_engine(
        &self,
        client: (NetworkId, IpAddr),
        resolver: Fallback,
        networks: watch::Receiver<Arc<[EngineNetwork]>>,
        sockets: (UdpSocket, TcpListener),
    ) -> Result<(), ListenError> {
        let listened =
            self.server.lock().await.listen_in_engine(client, resolver, networks, sockets);
        listened.map(drop).map_err(|source| ListenError::Serve { network: client.0, source })
    }

    /// Returns whether the DNS server is listening on `socket` for `network`.
    pub async fn is_answering(&self, network: NetworkId, socket: SocketAddr) -> bool {
        self.server.lock().await.listening().any(|listening| listening == (network, socket))
    }

    /// Stops serving DNS for the sandbox that has `address` on `network`.
    pub async fn unlisten_in_sandbox(&self, network: NetworkId, address: IpAddr) {
        self.server.lock().await.unlisten_in_sandbox(network, address).await;
    }

    /// Returns whether DNS is served on all `gateways` in the current namespace of `network`.
    pub fn is_serving(&self, network: NetworkId, gateways: &[IpAddr]) -> bool {
        let Ok(namespace) = self.plane.namespace(network) else { return false };
        self.served_mut().get(&network).is_some_and(|served| {
            served.namespace.is(&namespace)
                && gateways.iter().all(|ip| served.gateways.contains(ip))
        })
    }

    /// Stops serving DNS for networks that are not in `active`.
    pub fn retain(&self, active: &BTreeSet<NetworkId>) {
        let mut faults = self.faults.lock().unwrap_or_else(PoisonError::into_inner);
        faults.retain(|network, _| active.contains(network));
        drop(faults);

        let mut served = self.served_mut();
        let ended: Vec<NetworkId> =
            served.keys().filter(|network| !active.contains(network)).copied().collect();
        for network in ended {
            served.remove(&network);
            let listeners = self.clone();
            self.tracker.spawn(async move {
                let mut server = listeners.server.lock().await;
                // The network may have become active again in the meantime. Keep its new sockets in
                // that case.
                if !listeners.served_mut().contains_key(&network) {
                    server.unlisten(network).await;
                }
            });
        }
    }

    pub async fn counters(&self) -> weft_dns::Snapshot {
        self.server.lock().await.counters().snapshot()
    }

    fn served_mut(&self) -> std::sync::MutexGuard<'_, BTreeMap<NetworkId, Served>> {
        self.served.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Opens the DNS sockets on `gateway` in the network's namespace.
async fn bind_gateway(
    namespace: &Namespace,
    network: NetworkId,
    gateway: IpAddr,
) -> Result<(UdpSocket, TcpListener), ListenError> {
    let address = SocketAddr::from((gateway, DNS_PORT));
    let failed = move |source| ListenError::Socket { network, address, source };
    namespace
        .run_async(move || {
            let udp = UdpSocket::bind(address).map_err(failed)?;
            let tcp = TcpListener::bind(address).map_err(failed)?;
            Ok((udp, tcp))
        })
        .await
}

fn network_failure(network: NetworkId, name: &Label, error: &str) -> Found {
    found(
        FindingId::NamesUnanswered,
        Subject::network(name),
        format!("DNS for network {name} is down on this host: {error}"),
        format!(
            "the agent keeps retrying; if the problem persists, run `{}` to see which process \
             uses port 53",
            command!("ip netns exec {} ss -lunp", weft_vxlan::namespace_name(network))
        ),
    )
}

/// Reports that the DNS listener in container `name` cannot start, until the result is dropped.
pub(crate) fn report_container(
    findings: &Findings,
    name: impl std::fmt::Display,
    error: &(dyn std::error::Error + 'static),
) -> Reporter {
    findings.report(found(
        FindingId::NamesUnanswered,
        format!("container {name}"),
        format!("cluster DNS is down in container {name}: {}", Chain(error)),
        "the agent keeps retrying; restart the container if the problem persists",
    ))
}

#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("cannot bind the DNS listener of network {} to {address}", network.short())]
    Socket { network: NetworkId, address: SocketAddr, source: io::Error },
    #[error("cannot start a DNS listener")]
    Namespace(#[from] weft_vxlan::NamespaceError),
    #[error("cannot serve DNS for network {}", network.short())]
    Serve { network: NetworkId, source: weft_dns::ListenError },
}
