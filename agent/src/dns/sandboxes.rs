//! Answers names inside sandboxes: at 127.0.0.11, as Docker does. This address is the same whichever
//! networks a sandbox joins and leaves.
//!
//! While no agent runs, queries are dropped rather than refused: the C library asks again, and the next
//! agent answers. So the rules for that stay in the sandbox, and the port is the same each time.
//!
//! A socket keeps its namespace alive. So this end must be found by itself: when no process and no
//! mount leads into a sandbox any more its sockets are closed and its endpoints detached; then the kernel
//! ends it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    panic::resume_unwind,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::{Mutex, Notify, mpsc},
    task::spawn_blocking,
    time,
};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};
use weft_control::state::{EndpointState, LocalEndpoint, LocalState};
use weft_dns::Fallback;
use weft_model::{Chain, Endpoint, NetworkId, SandboxId};
use weft_vxlan::{
    DnsRedirect, KernelError, Namespace, NamespaceError, NetlinkError, Process, hold_dns,
    redirect_dns,
};

use super::{
    ListenError, Listeners,
    hold::Ending,
    netns_paths::{Inode, another_way, inode},
};
use crate::{api::types::Sandbox, control::Snapshots, host::sandbox::Locate as _};

/// Where a sandbox asks.
pub const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// Where queries go in it, if that port is free: a container may have a name server of its own at 53.
const PORT: u16 = 5311;
/// The label that names servers for what is not the cluster's: `10.0.0.53` or `10.0.0.53:5353`, joined
/// by commas.
pub const DNS_LABEL: &str = "weft.dns";
/// How often sandboxes are looked at of which nobody tells when they end.
const LOOK: Duration = Duration::from_millis(500);
/// How often the others are: their process may have gone on to another sandbox.
const REST: Duration = Duration::from_secs(10);
/// Sandboxes that have ended and were not taken note of.
const ENDED: usize = 256;

/// Who asks in a sandbox: its address in one of its networks. The directory knows the others.
type Asker = (NetworkId, IpAddr);

/// The sockets in all sandboxes. Clones share them.
#[derive(Clone)]
pub struct SandboxListeners {
    listeners: Listeners,
    served: Arc<Mutex<BTreeMap<SandboxId, Served>>>,
    /// Redirections that are about to end. A sandbox has one at a time.
    ending: Arc<Mutex<BTreeMap<SandboxId, Ending>>>,
    /// A process that led into a sandbox has ended.
    doubt: Arc<Notify>,
    ended: mpsc::Sender<SandboxId>,
    tracker: TaskTracker,
}

struct Served {
    asker: Asker,
    /// Whether a snapshot has spoken of it: one that does not may be older than the sandbox.
    is_known: bool,
    inode: Inode,
    /// What leads into the sandbox.
    path: PathBuf,
    /// Kept open while the sandbox changes its networks: what is asked meanwhile is answered then.
    sockets: Sockets,
    /// Of who waits for the end of the process that it is, if it is one.
    watch: Option<DropGuard>,
    redirect: DnsRedirect,
}

type Sockets = (UdpSocket, TcpListener);

/// A sandbox to answer names in.
pub(crate) struct Resident {
    sandbox: SandboxId,
    reference: Sandbox,
    /// One of them is asked for; the others may take over.
    askers: Vec<Asker>,
    /// Who is asked for names that are not the cluster's; the host's resolvers if nobody is named.
    resolvers: Vec<SocketAddr>,
    /// Whether it is only about to be connected: then it is served by whoever does so.
    pending: bool,
}

impl Resident {
    /// Nothing for a sandbox that asks elsewhere: the host has its own resolvers, and the engine's
    /// module looks after those that have one of the engine.
    pub(crate) fn of(local: &LocalEndpoint) -> Option<Self> {
        let endpoint = &local.endpoint;
        match local.sandbox {
            Sandbox::Host | Sandbox::Engine(_) => return None,
            Sandbox::Pid(_) | Sandbox::Path(_) => {}
        }
        let ip = endpoint.ips().next()?;
        Some(Self {
            sandbox: endpoint.sandbox.clone(),
            reference: local.sandbox.clone(),
            askers: vec![(endpoint.network, ip)],
            resolvers: resolvers(endpoint),
            pending: local.state != EndpointState::Attached,
        })
    }

    /// Opens the sandbox by the reference that it was attached by, or by whatever leads into it still:
    /// the process may have ended while no agent ran, and left the sandbox to another.
    async fn open(&self) -> Result<Namespace, ServeError> {
        let (reference, sandbox) = (self.reference.clone(), self.sandbox.clone());
        let opened = spawn_blocking(move || match reference.open_if(&sandbox) {
            Ok(Some(namespace)) => Some(namespace),
            _ => Namespace::find(sandbox.parse().ok()?),
        });
        let opened = opened.await.unwrap_or_else(|panic| resume_unwind(panic.into_panic()));
        opened.ok_or(ServeError::Ended)
    }

    /// Its own servers, asked from inside: they may be on its networks.
    fn resolvers_from(&self, sandbox: &Namespace) -> Vec<Fallback> {
        self.resolvers.iter().map(|server| asked_from(sandbox, *server, *server)).collect()
    }

    fn join(&mut self, other: Self) {
        self.askers.extend(other.askers);
        if self.resolvers.is_empty() {
            self.resolvers = other.resolvers;
        }
        self.pending &= other.pending;
    }
}

/// The servers that an endpoint's label names. What is no address is left out.
fn resolvers(endpoint: &Endpoint) -> Vec<SocketAddr> {
    let texts = endpoint.labels.get(DNS_LABEL).into_iter().flat_map(|label| label.split(','));
    texts.filter_map(|text| server_address(text.trim())).collect()
}

/// Reads `IP` or `IP:PORT`.
pub fn server_address(text: &str) -> Option<SocketAddr> {
    let ip = text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, super::DNS_PORT));
    ip.ok().or_else(|| text.parse().ok())
}

/// The sandboxes to serve.
fn residents(state: &LocalState) -> BTreeMap<SandboxId, Resident> {
    let mut residents: BTreeMap<SandboxId, Resident> = BTreeMap::new();
    let here =
        state.endpoints.by_id.values().filter(|local| local.state != EndpointState::Detaching);
    for resident in here.filter_map(Resident::of) {
        match residents.get_mut(&resident.sandbox) {
            Some(known) => known.join(resident),
            None => drop(residents.insert(resident.sandbox.clone(), resident)),
        }
    }
    residents
}

impl SandboxListeners {
    /// Also returns where it tells of sandboxes that nothing leads into any more. The kernel says so, too,
    /// when it has taken them apart: tens of milliseconds later.
    pub fn new(listeners: Listeners, tracker: TaskTracker) -> (Self, mpsc::Receiver<SandboxId>) {
        let (ended, told) = mpsc::channel(ENDED);
        let (served, ending, doubt) = (Arc::default(), Arc::default(), Arc::default());
        (Self { listeners, served, ending, doubt, ended, tracker }, told)
    }

    /// Serves what the state speaks of until `stop`.
    pub async fn keep(self, mut snapshots: Snapshots, stop: CancellationToken) {
        let mut looked = time::Instant::now();
        let mut unserved = BTreeSet::new();
        loop {
            let state = Arc::clone(&snapshots.borrow_and_update().state);
            let residents = residents(&state);
            self.retain(&residents).await;
            self.ending.lock().await.retain(|sandbox, ending| {
                let is_leaving = |local: &LocalEndpoint| {
                    local.endpoint.sandbox == *sandbox && local.state == EndpointState::Detaching
                };
                if !state.endpoints.by_id.values().any(is_leaving) {
                    ending.begin();
                }
                !ending.is_over()
            });
            unserved.retain(|sandbox| residents.contains_key(sandbox));
            for resident in residents.values().filter(|resident| !resident.pending) {
                if unserved.contains(&resident.sandbox) {
                    continue;
                }
                if let Err(error) = self.serve(resident).await {
                    note(&resident.reference, &error);
                    unserved.insert(resident.sandbox.clone());
                }
            }
            let is_watched = |served: &Served| served.watch.is_some();
            let all_watched = self.served.lock().await.values().all(is_watched);
            let pause = if all_watched && unserved.is_empty() { REST } else { LOOK };
            tokio::select! {
                () = stop.cancelled() => return,
                changed = snapshots.changed() => if changed.is_err() { return },
                () = self.doubt.notified() => unserved.extend(self.let_go_of_ended().await),
                () = time::sleep_until(looked + pause), if !residents.is_empty() => {
                    looked = time::Instant::now();
                    let ended = self.let_go_of_ended().await;
                    for resident in residents.values() {
                        if unserved.contains(&resident.sandbox)
                            && self.serve(resident).await.is_ok()
                        {
                            unserved.remove(&resident.sandbox);
                        }
                    }
                    unserved.extend(ended);
                }
            }
        }
    }

    /// Serves a sandbox; nothing is done where that is so already.
    ///
    /// # Errors
    ///
    /// It has ended, has a resolver at that address, or refuses.
    pub(crate) async fn serve(&self, resident: &Resident) -> Result<(), ServeError> {
        let mut served = self.served.lock().await;
        let Some(&asker) = resident.askers.first() else { return Ok(()) };
        if let Some(found) = served.get_mut(&resident.sandbox) {
            if resident.askers.contains(&found.asker) {
                return Ok(());
            }
            // It left the network that it was known by.
            let sockets = (found.sockets.0.try_clone()?, found.sockets.1.try_clone()?);
            let before = std::mem::replace(&mut found.asker, asker);
            self.listeners.unlisten_in_sandbox(before.0, before.1).await;
            let resolvers = resident.resolvers_from(&Namespace::open(&found.path)?);
            return Ok(self.listeners.listen_in_sandbox(asker, resolvers, sockets).await?);
        }
        let ending = self.ending.lock().await.remove(&resident.sandbox);
        if let Some(ending) = ending {
            ending.finish().await;
        }
        let namespace = resident.open().await?;
        let path = namespace.path().to_owned();
        let inode = inode(&path).ok_or(ServeError::Ended)?;
        let inside = namespace.clone();
        let opened = namespace.run_async(move || -> Result<_, ServeError> {
            if has_resolver(&fs::read_to_string("/proc/thread-self/net/udp")?) {
                return Err(ServeError::Taken);
            }
            // Without it there is no such address.
            inside.take_up_loopback()?;
            let bind = |port| -> io::Result<Sockets> {
                Ok((UdpSocket::bind((RESOLVER, port))?, TcpListener::bind((RESOLVER, port))?))
            };
            let sockets = bind(PORT).or_else(|_| bind(0))?;
            let (udp, tcp) = (sockets.0.local_addr()?.port(), sockets.1.local_addr()?.port());
            let redirect = redirect_dns(&inside, RESOLVER, udp, tcp)?;
            hold_dns(&inside, RESOLVER)?;
            Ok((redirect, sockets))
        });
        let (redirect, sockets) = opened.await?;
        let kept = (sockets.0.try_clone()?, sockets.1.try_clone()?);
        let resolvers = resident.resolvers_from(&namespace);
        self.listeners.listen_in_sandbox(asker, resolvers, sockets).await?;
        let entry = Served {
            asker,
            is_known: false,
            inode,
            watch: self.watch(&path),
            path,
            sockets: kept,
            redirect,
        };
        served.insert(resident.sandbox.clone(), entry);
        Ok(())
    }

    /// Says that a sandbox which was to be connected is not: it is served as long as the state speaks of it.
    pub(crate) async fn not_connected(&self, sandbox: &SandboxId) {
        if let Some(served) = self.served.lock().await.get_mut(sandbox) {
            served.is_known = true;
        }
    }

    /// Waits for the end of the process that `path` is of, if it is of one.
    fn watch(&self, path: &Path) -> Option<DropGuard> {
        let pid = path.strip_prefix("/proc").ok()?.iter().next()?.to_str()?.parse().ok()?;
        let (stop, doubt) = (CancellationToken::new(), Arc::clone(&self.doubt));
        let stopped = stop.clone();
        self.tracker.spawn(async move {
            // One that cannot be opened has ended already.
            if let Ok(process) = Process::open(pid)
                && stopped.run_until_cancelled(process.ended()).await.is_none()
            {
                return;
            }
            doubt.notify_one();
        });
        Some(stop.drop_guard())
    }

    /// Lets go of sandboxes that are on no such network any more.
    async fn retain(&self, residents: &BTreeMap<SandboxId, Resident>) {
        let mut served = self.served.lock().await;
        let mut left = Vec::new();
        for (sandbox, served) in served.iter_mut() {
            match residents.contains_key(sandbox) {
                true => served.is_known = true,
                false if served.is_known => left.push(sandbox.clone()),
                false => {}
            }
        }
        for sandbox in left {
            if let Some(Served { asker: (network, ip), path, redirect, .. }) =
                served.remove(&sandbox)
            {
                self.ending.lock().await.insert(sandbox, Ending::new(redirect, path));
                self.listeners.unlisten_in_sandbox(network, ip).await;
            }
        }
    }

    /// Closes the sockets in sandboxes that nothing leads into. Tells which: they need not be looked for.
    async fn let_go_of_ended(&self) -> Vec<SandboxId> {
        let mut ended = Vec::new();
        let mut served = self.served.lock().await;
        let doubtful: Vec<_> = served
            .iter()
            .filter(|(_, served)| inode(&served.path) != Some(served.inode))
            .map(|(sandbox, served)| (sandbox.clone(), served.inode))
            .collect();
        for (sandbox, wanted) in doubtful {
            let way = spawn_blocking(move || another_way(wanted)).await;
            let Some(found) = served.get_mut(&sandbox) else { continue };
            match way.ok().flatten() {
                Some(path) => {
                    found.watch = self.watch(&path);
                    found.path = path;
                }
                None => {
                    let (network, ip) = found.asker;
                    served.remove(&sandbox);
                    // Where there is no room the kernel tells soon enough.
                    let _ = self.ended.try_send(sandbox.clone());
                    self.listeners.unlisten_in_sandbox(network, ip).await;
                    ended.push(sandbox);
                }
            }
        }
        ended
    }
}

/// A server that is asked from inside a sandbox.
pub(crate) fn asked_from(sandbox: &Namespace, udp: SocketAddr, tcp: SocketAddr) -> Fallback {
    let (for_udp, for_tcp) = (sandbox.clone(), sandbox.clone());
    let to_udp = move || -> Result<_, ServeError> {
        let any = if udp.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(any)?;
        socket.connect(udp)?;
        Ok(socket)
    };
    let to_tcp = move || -> Result<_, ServeError> { Ok(TcpStream::connect(tcp)?) };
    Fallback {
        udp: Arc::new(move || {
            let namespace = for_udp.clone();
            Box::pin(async move { namespace.run_async(to_udp).await.map_err(io::Error::other) })
        }),
        tcp: Arc::new(move || {
            let namespace = for_tcp.clone();
            Box::pin(async move { namespace.run_async(to_tcp).await.map_err(io::Error::other) })
        }),
    }
}

/// Says that a sandbox is not served. That one has ended others will tell.
pub(crate) fn note(sandbox: &Sandbox, error: &ServeError) {
    let ended = matches!(error, ServeError::Ended);
    let error = Chain(error);
    match ended {
        true => tracing::debug!(?sandbox, %error, "names are not answered"),
        false => tracing::warn!(?sandbox, %error, "names are not answered in the sandbox"),
    }
}

/// Whether somebody, Docker mostly, answers at the resolver's address, by a table of `/proc/net`.
fn has_resolver(table: &str) -> bool {
    // Addresses are printed as the number that they are in memory.
    let resolver = format!("{:08X}:", u32::from_ne_bytes(RESOLVER.octets()));
    table.lines().skip(1).any(|line| {
        line.split_whitespace().nth(1).is_some_and(|local| local.starts_with(&resolver))
    })
}

/// Why names are not answered in a sandbox.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServeError {
    #[error("it has ended")]
    Ended,
    #[error("it has a resolver at {RESOLVER} already")]
    Taken,
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    #[error("cannot open a socket in it")]
    Socket(#[from] io::Error),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("cannot take up its loopback interface")]
    Loopback(#[from] NetlinkError),
    #[error("cannot redirect its queries")]
    Redirect(#[from] KernelError),
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_control::fixture::{network, state_with};

    #[test]
    fn every_sandbox_is_served_but_the_hosts_and_those_of_engines() {
        let (app, db) = (network(1, "app"), network(2, "db"));
        let mut state = state_with(&app, "web", "10.1.0.8");
        for (network, ip) in [(&app, "10.1.0.9"), (&db, "10.2.0.8"), (&db, "10.2.0.9")] {
            state.endpoints.by_id.extend(state_with(network, "web", ip).endpoints.by_id);
        }
        let sandboxes = [
            Sandbox::Pid(7),
            Sandbox::Host,
            Sandbox::Path("/a".into()),
            Sandbox::Engine("/b".into()),
        ];
        for (index, (local, sandbox)) in
            state.endpoints.by_id.values_mut().zip(sandboxes).enumerate()
        {
            local.endpoint.sandbox = index.to_string();
            local.sandbox = sandbox;
        }
        let served: Vec<_> = residents(&state).into_keys().collect();
        assert_eq!(served, ["0", "2"]);
    }

    #[test]
    fn a_label_names_the_servers_for_other_names() {
        let state = state_with(&network(1, "app"), "web", "10.1.0.8");
        let mut endpoint = state.endpoints.by_id.values().next().unwrap().endpoint.clone();
        assert_eq!(resolvers(&endpoint), []);
        let text = "10.0.0.53, [fd00::53]:5353,nonsense,fd00::1";
        endpoint.labels.insert(DNS_LABEL.into(), text.into());
        let expected = ["10.0.0.53:53", "[fd00::53]:5353", "[fd00::1]:53"];
        assert_eq!(resolvers(&endpoint), expected.map(|text| text.parse().unwrap()));
    }

    #[test]
    fn another_resolver_is_found_by_its_address() {
        let head = "  sl  local_address rem_address   st\n";
        assert!(has_resolver(&format!("{head}  412: 0B00007F:9C41 00000000:0000 07\n")));
        assert!(!has_resolver(&format!("{head}  412: 0100007F:0035 00000000:0000 07\n")));
        assert!(!has_resolver(head));
    }
}
