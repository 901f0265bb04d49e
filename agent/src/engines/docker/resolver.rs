//! Serves cluster DNS in Docker containers without any Docker configuration. Intercepts queries to
//! Docker's embedded DNS server at 127.0.0.11, and forwards names outside the cluster to that
//! server.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, BufRead, BufReader},
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, UdpSocket},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use socket2::SockRef;
use tokio::time::{self, Instant};
use tokio_util::sync::CancellationToken;
use weft_dns::{Directory, Fallback};
use weft_gossip::identity::off_worker;
use weft_model::{Chain, DnsName, NetworkId, Protocol};
use weft_vxlan::{DnsRedirect, KernelError, Namespace, NamespaceError, redirect_all_dns};

use super::{colliding_names::DockerNames, driver::Driver};
use crate::{
    api::findings::Reporter,
    dns::{
        ListenError, Listeners,
        egress::LISTENER_MARK,
        report_container,
        sandboxes::{ENGINE_DNS_LABEL, upstream_at},
    },
    host::{clock, docker_config::DockerConfig},
    snapshots::Input,
};

/// The address of Docker's embedded DNS server in every sandbox.
const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The poll interval for a sandbox that Docker is still setting up. It is short so that DNS is
/// ready before the container's first process starts.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The time for which a new sandbox is polled at the short interval.
const FAST_POLL_WINDOW: Duration = Duration::from_secs(15);
/// The interval between full resyncs of all sandboxes.
const RESYNC: Duration = Duration::from_secs(5);

/// A sandbox's identity as a DNS client: one of its networks and its address there. The DNS
/// directory knows the sandbox's other networks.
type DnsClient = (NetworkId, IpAddr);

/// Serves DNS in every sandbox on a weft network until `stop`. Afterwards, queries go directly to
/// Docker's DNS server again, except for the names that projects collide on.
pub(super) async fn serve(driver: Arc<Driver>, listeners: Listeners, stop: CancellationToken) {
    let mut changed = driver.changed.subscribe();
    let (served, pending) = Default::default();
    let mut resolvers = Resolvers { driver: &driver, listeners, served, pending };
    let mut resync = clock::every(RESYNC);
    let mut directory = resolvers.listeners.directory().await;
    let mut endpoints = driver.control.follow(Input::Endpoints);
    let mut owned = Arc::clone(&directory.borrow().owned);
    loop {
        resolvers.serve_all(dns_clients(&driver)).await;
        let names = Arc::clone(&directory.borrow());
        resolvers.withhold_colliding_names(&names);
        owned.clone_from(&names.owned);
        drop(names);
        let new_names =
            async { directory.wait_for(|it| !Arc::ptr_eq(&it.owned, &owned)).await.is_ok() };
        let needs_fast_poll = resolvers.needs_fast_poll();
        tokio::select! {
            () = stop.cancelled() => break,
            Ok(()) = changed.changed() => {}
            Ok(()) = endpoints.changed() => {}
            true = new_names => {}
            () = time::sleep(FAST_POLL_INTERVAL), if needs_fast_poll => {}
            _ = resync.tick() => resolvers.drop_closed().await,
        }
    }
}

/// Returns the DNS client identities of each joined sandbox.
fn dns_clients(driver: &Driver) -> BTreeMap<PathBuf, Vec<DnsClient>> {
    let known = driver.registry.current();
    let mut dns_clients: BTreeMap<PathBuf, Vec<DnsClient>> = BTreeMap::new();
    for endpoint in known.endpoints.values() {
        let network = known.network_of(endpoint);
        let (Some(joined), Some(network)) = (&endpoint.joined, network) else { continue };
        if let Some(ip) = endpoint.addresses.first() {
            dns_clients.entry(joined.sandbox.clone()).or_default().push((network, *ip));
        }
    }
    dns_clients
}

struct Resolvers<'a> {
    driver: &'a Driver,
    listeners: Listeners,
    served: BTreeMap<PathBuf, Served>,
    /// Sandboxes in which DNS interception could not be set up yet.
    pending: BTreeMap<PathBuf, PendingSandbox>,
}

struct PendingSandbox {
    since: Instant,
    /// Keeps the failure in `weft status`.
    reported: Option<Reporter>,
}

struct Served {
    client: DnsClient,
    socket: SocketAddr,
    /// The DNS redirect. Dropping it returns the sandbox's queries to Docker's DNS server.
    redirect: DnsRedirect,
    withheld: BTreeSet<DnsName>,
}

impl Resolvers<'_> {
    async fn serve_all(&mut self, wanted: BTreeMap<PathBuf, Vec<DnsClient>>) {
        let ended: Vec<PathBuf> =
            self.served.keys().filter(|path| !wanted.contains_key(*path)).cloned().collect();
        for path in ended {
            self.stop_serving(&path).await;
        }
        self.pending.retain(|path, _| wanted.contains_key(path));
        for (path, dns_clients) in wanted {
            if self.served.get(&path).is_some_and(|served| dns_clients.contains(&served.client)) {
                continue;
            }
            self.stop_serving(&path).await;
            match self.serve(&path, dns_clients[0]).await {
                Ok(served) => {
                    self.pending.remove(&path);
                    self.served.insert(path, served);
                }
                Err(error) => self.note_failure(path, dns_clients[0], &error),
            }
        }
    }

    /// Keeps Docker's DNS server from answering with another project's container.
    fn withhold_colliding_names(&mut self, directory: &Directory) {
        let snapshot = self.driver.snapshot();
        let known = DockerNames::of(&snapshot.state);
        for served in self.served.values_mut() {
            let names = known.colliding(directory, served.client);
            if served.withheld != names {
                served.redirect.withhold(RESOLVER, names.clone());
                served.withheld = names;
            }
        }
    }

    /// Drops sandboxes whose DNS sockets were closed, so that they are set up again. All sockets of
    /// a network close when its namespace is recreated.
    async fn drop_closed(&mut self) {
        let mut closed = Vec::new();
        for (path, served) in &self.served {
            if !self.listeners.is_answering(served.client.0, served.socket).await {
                closed.push(path.clone());
            }
        }
        self.served.retain(|path, _| !closed.contains(path));
    }

    /// Starts intercepting the DNS queries of one sandbox.
    async fn serve(&self, path: &Path, client: DnsClient) -> Result<Served, ServeError> {
        let namespace = Namespace::open(path)?;
        let inside = namespace.clone();
        let sockets = namespace
            .run_async(move || -> Result<_, ServeError> {
                let socket = SocketAddrV4::new(RESOLVER, 0);
                let udp = UdpSocket::bind(socket)?;
                // The rules that hold queries during a restart recognise the agent's socket by this.
                SockRef::from(&udp).set_mark(LISTENER_MARK)?;
                Ok((udp, TcpListener::bind(socket)?))
            })
            .await?;
        let socket = sockets.0.local_addr()?;
        let (udp, tcp) = (socket.port(), sockets.1.local_addr()?.port());
        let (network, ip) = client;
        // The mark is random, because a container with `CAP_NET_RAW` can set marks too.
        let mark = rand::random_range(1..=u32::MAX);
        let docker = docker_resolver(&inside, (udp, tcp), mark);
        let networks = self.driver.lookup_order().subscribe(path);
        self.listeners.listen_in_engine(client, docker, networks, sockets).await?;
        let redirected = off_worker(move || redirect_all_dns(&inside, RESOLVER, (udp, tcp), mark));
        match redirected.await {
            Ok(redirect) => {
                tracing::debug!(sandbox = %path.display(), address = %ip, "serving DNS in Docker sandbox");
                Ok(Served { client, socket, redirect, withheld: BTreeSet::new() })
            }
            Err(error) => {
                self.listeners.unlisten_in_sandbox(network, ip).await;
                Err(error.into())
            }
        }
    }

    /// Stops intercepting a sandbox's DNS queries, which then go to Docker's DNS server.
    async fn stop_serving(&mut self, path: &Path) {
        let Some(Served { client: (network, ip), redirect, .. }) = self.served.remove(path) else {
            return;
        };
        // Remove the redirect before closing the sockets, so that no query is lost. Removal is slow
        // in the kernel, so it runs on a blocking thread.
        off_worker(move || redirect.end()).await;
        self.listeners.unlisten_in_sandbox(network, ip).await;
    }

    fn note_failure(&mut self, path: PathBuf, client: DnsClient, error: &ServeError) {
        let sandbox = path.display().to_string();
        let new = || PendingSandbox { since: Instant::now(), reported: None };
        let pending = self.pending.entry(path).or_insert_with(new);
        // Failures are expected while Docker is still setting up the sandbox.
        if pending.since.elapsed() > FAST_POLL_WINDOW && pending.reported.is_none() {
            let snapshot = self.driver.snapshot();
            let mut own = snapshot.state.endpoints.of(client.0).map(|local| &local.endpoint);
            let Some(endpoint) = own.find(|it| it.ips().any(|ip| ip == client.1)) else { return };
            pending.reported =
                Some(report_container(&self.listeners.findings, &endpoint.name, error));
            let error = Chain(error);
            tracing::warn!(%sandbox, %error, "failed to serve DNS in Docker sandbox; containers on other hosts will not resolve");
        }
    }

    /// Returns whether any pending sandbox is new enough for fast polling.
    fn needs_fast_poll(&self) -> bool {
        self.pending.values().any(|pending| pending.since.elapsed() < FAST_POLL_WINDOW)
    }
}

/// Returns Docker's embedded DNS server in `sandbox`, where weft listens on the ports `udp` and
/// `tcp`. Docker's ports are looked up for each query, because they change when the daemon restarts
/// with live restore.
fn docker_resolver(sandbox: &Namespace, (udp, tcp): (u16, u16), mark: u32) -> Fallback {
    upstream_at(sandbox, mark, move |protocol| {
        let (table, state, own) = match protocol {
            Protocol::Udp => ("/proc/thread-self/net/udp", UNCONNECTED, udp),
            Protocol::Tcp => ("/proc/thread-self/net/tcp", LISTEN, tcp),
        };
        let port = port_of(BufReader::new(File::open(table)?), state, own);
        let port = port.ok_or_else(|| io::Error::other("Docker's DNS server is not listening"))?;
        Ok((RESOLVER, port).into())
    })
}

/// Returns the label with the servers to which Docker forwards a container's queries, unless they
/// are the host's. The agent queries them in Docker's place under an egress policy.
pub(super) async fn servers_label(
    of_container: &[String],
) -> Result<Option<(String, String)>, String> {
    let servers = if of_container.is_empty() {
        off_worker(DockerConfig::read).await?.dns.join(",")
    } else {
        of_container.join(",")
    };
    Ok((!servers.is_empty()).then(|| (ENGINE_DNS_LABEL.to_owned(), servers)))
}

/// A socket state in `/proc/net` (include/net/tcp_states.h).
const UNCONNECTED: &str = "07";
const LISTEN: &str = "0A";

/// Returns the local port of a socket bound to 127.0.0.11 in a `/proc/net` table, other than `own`.
fn port_of(table: impl BufRead, state: &str, own: u16) -> Option<u16> {
    // The kernel prints the address as a native-endian integer.
    let resolver = format!("{:08X}:", u32::from_ne_bytes(RESOLVER.octets()));
    table.lines().map_while(Result::ok).skip(1).find_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let (local, _remote, found) = (fields.next()?, fields.next()?, fields.next()?);
        let port = local.strip_prefix(&resolver).filter(|_| found == state)?;
        u16::from_str_radix(port, 16).ok().filter(|port| *port != own)
    })
}

/// An error from setting up DNS in a Docker sandbox.
#[derive(Debug, thiserror::Error)]
enum ServeError {
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    #[error("cannot open a DNS socket in the sandbox")]
    Socket(#[from] io::Error),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("cannot redirect the sandbox's DNS queries")]
    Redirect(#[from] KernelError),
}

#[cfg(test)]
mod tests {
    use super::*;

    const UDP: &str = "\
   sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
  340: 0100007F:0035 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 1 2 0 0
  412: 0B00007F:9C41 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 2 2 0 0
";

    #[test]
    fn docker_dns_port_is_found() {
        assert_eq!(port_of(UDP.as_bytes(), UNCONNECTED, 1), Some(0x9C41));
        assert_eq!(port_of(UDP.as_bytes(), UNCONNECTED, 0x9C41), None);
        assert_eq!(port_of(UDP.as_bytes(), LISTEN, 1), None);
    }
}
