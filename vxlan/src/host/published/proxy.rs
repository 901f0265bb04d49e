//! A TCP proxy for published ports that passes the client's address to the backend with PROXY
//! protocol version 2 (HAProxy's `doc/proxy-protocol.txt`, §2.2).
//!
//! The proxy connects to the same target that DNAT would use, so backend selection, health checks
//! and draining work as they do for other ports.

mod relay;
mod slots;

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpSocket, TcpStream},
    runtime::{Builder, Handle, Runtime},
    sync::{Semaphore, watch},
    time,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_desired::{HostPort, HostPublish};
use weft_model::Cidr;

use self::slots::Slots;
use super::{
    allow_from::Containers,
    claims::{BindResults, Claims},
    own_sockets::InUse,
    reservation::{Reservations, bind_with},
};
use crate::{
    status::StatusWriter,
    sys::namespace::{Namespace, NamespaceError},
};

/// The proxy listeners of all proxied ports.
#[derive(Debug)]
pub(crate) struct Proxies {
    namespace: Namespace,
    /// Whether the agent already runs in the host's namespace.
    is_own: bool,
    tracker: TaskTracker,
    stop: CancellationToken,
    shared_slots: Arc<Semaphore>,
    listeners: BTreeMap<HostPort, Listening>,
    claims: Claims,
    status: StatusWriter,
    threads: Threads,
}

/// A separate runtime for proxied connections, so that heavy traffic does not delay the rest of the
/// agent.
#[derive(Debug, Default)]
struct Threads(Option<Runtime>);

/// A handle to one port's listener. Dropping it stops new connections and keeps existing ones open.
#[derive(Debug)]
struct Listening {
    route: watch::Sender<Route>,
    _socket: InUse,
}

/// The destination and the permitted clients of a proxied port.
#[derive(Debug)]
struct Route {
    to: SocketAddr,
    /// `None` permits all clients.
    allow_from: Option<Vec<Cidr>>,
    containers: Arc<Containers>,
}

impl Route {
    fn admits(&self, client: IpAddr, local: IpAddr) -> bool {
        self.containers.admits(self.allow_from.as_ref(), client, local)
    }
}

/// The state shared by all connections of a proxied port.
#[derive(Clone, Debug)]
struct Context {
    namespace: Namespace,
    is_own: bool,
    slots: Slots,
}

impl Proxies {
    pub(crate) fn new(
        namespace: Namespace,
        claims: Claims,
        status: StatusWriter,
        tracker: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        let is_own = Namespace::current().is_ok_and(|current| current.is(&namespace));
        Self {
            namespace,
            is_own,
            tracker,
            stop,
            shared_slots: Slots::shared(),
            listeners: BTreeMap::new(),
            claims,
            status,
            threads: Threads::default(),
        }
    }

    /// Starts, updates and stops listeners to match `wanted`. Returns the ports that could not be
    /// bound.
    pub(crate) async fn follow(
        &mut self,
        wanted: &HostPublish,
        containers: Arc<Containers>,
    ) -> Result<Reservations, NamespaceError> {
        let now = Instant::now();
        self.claims.renew(wanted, now);
        let route = |port: HostPort| Route {
            to: wanted.proxies[&port],
            allow_from: wanted.allow_from.get(&port).cloned(),
            containers: Arc::clone(&containers),
        };

        // Stop the listeners that are no longer wanted, and send the rest their current route.
        self.listeners.retain(|port, _| wanted.proxies.contains_key(port));
        let mut missing = Vec::new();
        for &port in wanted.proxies.keys() {
            match self.listeners.get(&port) {
                Some(listening) => drop(listening.route.send_replace(route(port))),
                None => missing.push(port),
            }
        }
        if missing.is_empty() {
            return Ok(Reservations::default());
        }

        // Bind the missing ports on a thread in the host's namespace. That thread needs to own the
        // claims, so it updates a copy and hands it back.
        let mut claims = self.claims.clone();
        let attempt = move || {
            let tried = claims.attempt(&missing, now, listen);
            Ok::<_, NamespaceError>((claims, tried))
        };
        let (claims, BindResults { attempts, left }) = self.namespace.run_async(attempt).await?;
        self.claims = claims;

        let mut held = Reservations { taken: left, pending: false };
        for (port, opened) in attempts {
            let started = opened.and_then(|socket| {
                self.start(port, route(port), socket).map_err(|error| (None, error))
            });
            if let Err(why) = started {
                held.refuse(port, &why);
            }
        }
        Ok(held)
    }

    /// Returns the ports that have a listener.
    pub(crate) fn open(&self) -> impl Iterator<Item = HostPort> {
        self.listeners.keys().copied()
    }

    fn start(
        &mut self,
        port: HostPort,
        route: Route,
        (listener, in_use): (std::net::TcpListener, InUse),
    ) -> io::Result<()> {
        let threads = self.threads.handle()?;
        let listener = {
            let _inside = threads.enter();
            TcpListener::from_std(listener)?
        };

        let (route, followed) = watch::channel(route);
        let Self { namespace, is_own, shared_slots, tracker, stop, .. } = self;
        let context = Context {
            namespace: namespace.clone(),
            is_own: *is_own,
            slots: Slots::new(port, shared_slots, self.status.clone()),
        };

        let accepting = accept(listener, followed, context, tracker.clone(), stop.clone());
        tracker.spawn_on(accepting, &threads);
        self.listeners.insert(port, Listening { route, _socket: in_use });
        Ok(())
    }
}

impl Threads {
    /// Returns a handle to the proxy runtime, starting it on first use.
    fn handle(&mut self) -> io::Result<Handle> {
        let runtime = match self.0.take() {
            Some(runtime) => runtime,
            None => Builder::new_multi_thread().thread_name("proxy").enable_all().build()?,
        };
        Ok(self.0.insert(runtime).handle().clone())
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Accepts connections until the port is unpublished or the agent stops.
async fn accept(
    listener: TcpListener,
    mut route: watch::Receiver<Route>,
    context: Context,
    tracker: TaskTracker,
    stop: CancellationToken,
) {
    loop {
        // Acquire a slot before accepting, so that at the connection limit new clients wait in the
        // listen backlog.
        let next = async { (context.slots.acquire().await, listener.accept().await) };
        let (slot, accepted) = tokio::select! {
            () = stop.cancelled() => return,
            next = next => next,
            () = gone(&mut route) => return,
        };
        let (client, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Pause and retry, because the error is temporary: the client aborted, or the
                // process is out of file descriptors.
                tracing::debug!(%error, "failed to accept connection on proxied port");
                time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        // Reset the connection if it is dropped. A relay that completes restores the normal close.
        let _ = client.set_zero_linger();
        // Check `--allow-from` here too, because the nftables rules may not be installed yet.
        if !client.local_addr().is_ok_and(|local| route.borrow().admits(peer.ip(), local.ip())) {
            continue;
        }

        let to = route.borrow().to;
        let context = context.clone();
        let stop = stop.clone();
        tracker.spawn(async move {
            let relayed = serve(client, peer, to, &context);
            let outcome = tokio::select! {
                () = stop.cancelled() => return,
                outcome = relayed => outcome,
            };
            if let Err(error) = outcome {
                tracing::debug!(%error, "proxied connection failed");
            }
            drop(slot);
        });
    }
}

/// Waits until the port is no longer proxied.
async fn gone(route: &mut watch::Receiver<Route>) {
    while route.changed().await.is_ok() {}
}

/// Connects to the backend, sends the PROXY header, and copies data until both sides close.
async fn serve(
    client: TcpStream,
    peer: SocketAddr,
    to: SocketAddr,
    context: &Context,
) -> io::Result<()> {
    let header = header(peer, client.local_addr()?);
    let connected = async {
        let mut backend = context.socket(to).await?.connect(to).await?;
        backend.write_all(&header).await?;
        Ok::<_, io::Error>(backend)
    };
    let backend = time::timeout(CONNECT_TIMEOUT, connected).await??;
    relay::relay(client, backend).await
}

impl Context {
    /// Creates a TCP socket in the host's namespace.
    async fn socket(&self, to: SocketAddr) -> io::Result<TcpSocket> {
        let new = move || if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
        if self.is_own {
            new()
        } else {
            let made = self.namespace.run_async(move || Ok::<_, NamespaceError>(new())).await;
            made.map_err(io::Error::other)?
        }
    }
}

fn listen(port: &HostPort) -> io::Result<std::net::TcpListener> {
    // Allow binding while a previous agent's connections are in `TIME_WAIT`.
    let socket = bind_with(port, true)?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Encodes the PROXY protocol header for a connection from `client` to `at`.
fn header(client: SocketAddr, at: SocketAddr) -> Vec<u8> {
    let mut header = Vec::from(SIGNATURE);
    header.push(VERSION_2_PROXY);
    match (client.ip(), at.ip()) {
        (IpAddr::V4(client), IpAddr::V4(at)) => {
            // The family is followed by the 16-bit length of both addresses and both ports.
            header.extend([TCP_OVER_IPV4, 0, 12]);
            header.extend([client.octets(), at.octets()].concat());
        }
        (client, at) => {
            let v6 = |ip: IpAddr| match ip {
                IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
                IpAddr::V6(ip) => ip.octets(),
            };
            header.extend([TCP_OVER_IPV6, 0, 36]);
            header.extend([v6(client), v6(at)].concat());
        }
    }

    header.extend(client.port().to_be_bytes());
    header.extend(at.port().to_be_bytes());
    header
}

const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
const VERSION_2_PROXY: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

const BACKLOG: i32 = 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_matches_proxy_protocol_v2() {
        let header =
            |client: &str, at: &str| hex(&header(client.parse().unwrap(), at.parse().unwrap()));
        assert_eq!(
            header("192.0.2.9:50000", "192.0.2.1:80"),
            "0d0a0d0a000d0a515549540a2111000cc0000209c0000201c3500050"
        );
        assert_eq!(
            header("[2001:db8::9]:50000", "[2001:db8::1]:443"),
            "0d0a0d0a000d0a515549540a21210024\
             20010db800000000000000000000000920010db8000000000000000000000001c35001bb"
        );
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}
