//! Watches the host's underlay address, routes, DNS servers and MTU, which go into this node's
//! record.

use std::{fs, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use tokio::{sync::watch, time};
use tokio_util::sync::CancellationToken;
use weft_dns::{Resolvers, resolv_conf};
use weft_gossip::ClusterView;
use weft_model::{Chain, Label, Node, NodeState, Sealing, VtepAddr};
use weft_vxlan::{Namespace, Underlay, UnderlayChanges, UnderlayError, VxlanPaths};

use crate::host::{clock, underlay_address::LastAddress};

/// The interval at which the watcher checks for change notifications.
const INTERVAL: Duration = Duration::from_secs(2);
/// The interval at which the underlay is reread even without a change notification.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The task that keeps this node's record and its upstream DNS servers up to date.
pub struct Watcher {
    host: Namespace,
    name: Label,
    address: SocketAddr,
    /// The DNS servers from the configuration. If there are none, `/etc/resolv.conf` is used.
    configured: Resolvers,
    /// The encryption settings that this node advertises.
    sealing: Option<Sealing>,
    /// The metrics address that this node advertises.
    metrics: Option<SocketAddr>,
}

/// The result of one read of the host's network configuration.
#[derive(Clone, Debug)]
pub struct Host {
    pub node: Node,
    pub resolvers: Resolvers,
    /// The underlay address, with its interface and subnet.
    pub address: LastAddress,
}

/// The watcher's inputs other than the host's own configuration.
pub struct Sources {
    /// The cluster members. The underlay MTU is taken from the routes to them.
    pub view: watch::Receiver<Arc<ClusterView>>,
    /// The measured MTUs of the VXLAN paths to peers.
    pub paths: watch::Receiver<Arc<VxlanPaths>>,
}

/// The watcher's outputs.
pub struct Updates {
    pub node: watch::Sender<Node>,
    pub resolvers: watch::Sender<Resolvers>,
    /// Cancelled when a new address has replaced the underlay address.
    pub moved: CancellationToken,
    /// The directory in which the last underlay address is stored.
    pub state_dir: PathBuf,
}

impl Watcher {
    pub fn new(host: Namespace, name: Label, address: SocketAddr, configured: Resolvers) -> Self {
        Self { host, name, address, configured, sealing: None, metrics: None }
    }

    /// Sets the encryption settings that this node advertises.
    pub fn offering(self, sealing: Option<Sealing>) -> Self {
        Self { sealing, ..self }
    }

    /// Advertises the metrics listener at `listen`. A loopback address is not advertised, because
    /// other hosts cannot reach it.
    pub fn measured(self, listen: Option<SocketAddr>) -> Self {
        let reachable = listen.filter(|listen| !listen.ip().is_loopback());
        let metrics = reachable.map(|listen| {
            if listen.ip().is_unspecified() {
                SocketAddr::new(self.address.ip(), listen.port())
            } else {
                listen
            }
        });
        Self { metrics, ..self }
    }

    /// Reads the host's network configuration, using the routes to `peers` for the MTU.
    ///
    /// # Errors
    ///
    /// Fails if no interface has the advertised address.
    pub fn look(&self, peers: &[VtepAddr]) -> Result<Host, UnderlayError> {
        let vtep = VtepAddr::from(self.address.ip());
        let found = Underlay::of(vtep, peers, &self.host)?;
        let mtu = u16::try_from(found.mtu).unwrap_or(u16::MAX);
        let resolvers = self.resolvers();
        Ok(Host {
            address: LastAddress::new(vtep.ip(), &found),
            node: Node {
                name: self.name.clone(),
                vtep,
                address: self.address,
                version: crate::version().into(),
                state: NodeState::Up,
                underlay_mtu: mtu,
                interface_mtu: Some(mtu),
                routes: found.routes,
                resolvers: resolvers
                    .servers
                    .iter()
                    .map(SocketAddr::ip)
                    .filter(|ip| !ip.is_loopback())
                    .collect(),
                sealing: self.sealing.clone(),
                metrics: self.metrics,
                // The core sets the draining flag.
                draining: false,
                capabilities: weft_model::Capabilities::all(),
            },
            resolvers,
        })
    }

    /// Publishes changes to the host's network configuration until `stop` is cancelled.
    pub async fn run(self, mut sources: Sources, updates: Updates, stop: CancellationToken) {
        let Updates { node, resolvers, moved, state_dir } = updates;
        let mut last = LastAddress::load(&state_dir).ok().flatten();
        let mut successor = None;
        let changes = UnderlayChanges::follow(&self.host);
        if let Err(error) = &changes {
            tracing::warn!(error = %Chain(error), "failed to subscribe to underlay changes; polling instead");
        }
        let (mut settled, mut path_mtu) = (None::<time::Instant>, u16::MAX);
        let mut interval = clock::every(INTERVAL);
        while stop.run_until_cancelled(interval.tick()).await.is_some() {
            let changed = changes.as_ref().map_or(true, UnderlayChanges::have_come)
                // If gossip has stopped, treat the cluster view as unchanged.
                | sources.view.has_changed().unwrap_or(false)
                | (narrowest(&sources.paths.borrow()) != path_mtu)
                | (self.resolvers() != *resolvers.borrow());
            if !changed && settled.is_some_and(|at| at.elapsed() < RESYNC_INTERVAL) {
                continue;
            }
            settled = None;
            match self.look(&peers(&sources.view.borrow_and_update())) {
                Ok(Host { node: mut seen, resolvers: found, address }) => {
                    (successor, settled) = (None, Some(time::Instant::now()));
                    path_mtu = narrowest(&sources.paths.borrow());
                    seen.underlay_mtu = seen.underlay_mtu.min(path_mtu);
                    replace(&node, seen);
                    replace(&resolvers, found);
                    if last.as_ref() != Some(&address) {
                        if let Err(error) = address.save(&state_dir) {
                            tracing::warn!(error = %Chain(&error), "failed to persist the underlay address");
                        }
                        last = Some(address);
                    }
                }
                Err(UnderlayError::NoSuchAddress { .. }) => {
                    let found = last.as_ref().and_then(|last| last.successor(&self.host).ok()?);
                    // The address may be moving between interfaces, so wait until two polls find
                    // the same replacement.
                    if let Some(found) = found.filter(|found| successor == Some(*found)) {
                        let old = self.address.ip();
                        tracing::warn!(%old, new = %found, "underlay address changed; restarting the agent");
                        moved.cancel();
                        return;
                    }
                    tracing::warn!(address = %self.address.ip(), replacement = ?found, "underlay address is no longer on any interface");
                    successor = found;
                }
                Err(error) => {
                    tracing::warn!(error = %Chain(&error), "failed to read the underlay configuration");
                }
            }
        }
    }

    fn resolvers(&self) -> Resolvers {
        if !self.configured.servers.is_empty() {
            return self.configured.clone();
        }
        let text = fs::read_to_string(RESOLV_CONF).unwrap_or_default();
        let index_of = |name: &str| nix::net::if_::if_nametoindex(name).ok();
        let found = resolv_conf::parse(&text, index_of).into_resolvers();
        Resolvers { domains: self.configured.domains.clone(), ..found }
    }
}

/// Returns the VTEP addresses of all cluster members.
fn peers(view: &ClusterView) -> Vec<VtepAddr> {
    let nodes = view.members.values().filter_map(|member| member.node.as_ref());
    nodes.map(|node| node.vtep).collect()
}

/// Returns the smallest MTU of the paths that are narrower than the local interface, or `u16::MAX`
/// if there are none.
fn narrowest(paths: &VxlanPaths) -> u16 {
    let narrow = paths.values().filter(|path| path.narrow).map(|path| path.path_mtu);
    narrow.min().unwrap_or(u16::MAX)
}

fn replace<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| {
        let changed = *current != value;
        if changed {
            *current = value;
        }
        changed
    });
}
