//! Watches the host's underlay address, routes, DNS servers and MTU, which go into this node's
//! record.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use ipnet::IpNet;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time,
};
use tokio_util::sync::CancellationToken;
use weft_api::types::FindingId;
use weft_dns::Resolvers;
use weft_gossip::ClusterView;
use weft_host::{
    advertise::Selector,
    underlay_address::{Fallbacks, LastAddress, Origin, Selection, candidates},
};
use weft_model::{Chain, Label, Node, NodeState, Sealing, SharedSettings, VtepAddr, is_public};
use weft_tunnel::{PathStatus, TunnelStatus};
use weft_vxlan::{
    HostAddress, Namespace, Underlay, UnderlayChanges, UnderlayError, VxlanPaths, host_addresses,
};

use crate::{
    findings::{Found, Reporter, found},
    host::{clock, site},
};

/// The interval at which the watcher checks for change notifications.
const INTERVAL: Duration = Duration::from_secs(2);
/// The interval at which the underlay is reread even without a change notification.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of host addresses in the node's record.
const MAX_ADDRESSES: usize = 128;

/// A request for this node's record, with the current routes and addresses.
pub(crate) type Refresh = oneshot::Sender<Node>;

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
    selection: Selection,
    fallbacks: Fallbacks,
    /// The last known details of the underlay address, for use while it is missing from the host.
    last: Option<LastAddress>,
    settings: Option<SharedSettings>,
    /// The tunnel's status, which has the address at which peers see this host.
    tunnel: Option<watch::Receiver<Arc<TunnelStatus>>>,
    /// The ranges of the host's NAT addresses and uplinks.
    reserved: Vec<IpNet>,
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

/// The state that the watcher keeps from one poll to the next.
struct Polls {
    /// The time of the last successful read, or `None` if the next poll must read the host.
    last_read: Option<time::Instant>,
    /// The smallest path MTU at the time of the last successful read.
    path_mtu: u16,
    /// The VTEP addresses of the cluster members.
    vteps: Vec<VtepAddr>,
    /// The new underlay address that the last read found.
    successor: Option<Selection>,
}

impl Polls {
    /// Starts without a successful read, so that the first poll reads the host.
    fn new(vteps: Vec<VtepAddr>) -> Self {
        Self { last_read: None, path_mtu: u16::MAX, vteps, successor: None }
    }

    /// Records that the host has just been read successfully, and the current path MTU.
    fn record_success(&mut self, sources: &Sources) {
        self.last_read = Some(time::Instant::now());
        self.path_mtu = narrowest(&sources.paths.borrow());
    }
}

/// The conclusion from one read of the host.
enum PollOutcome {
    /// The read failed, or found a new underlay address that the next read must confirm.
    Inconclusive,
    /// Two consecutive reads found that this address has replaced the underlay address.
    Moved(IpAddr),
    /// No other address has replaced the underlay address.
    SameAddress(Box<Host>),
}

impl Watcher {
    pub fn new(host: Namespace, name: Label, address: SocketAddr, configured: Resolvers) -> Self {
        let ip = address.ip();
        let choice = Selector::Address(ip);
        let selection =
            Selection { selector: Some(choice), ip, origin: Origin::Chosen(choice), public: None };
        Self {
            host,
            name,
            address,
            configured,
            sealing: None,
            metrics: None,
            selection,
            fallbacks: Fallbacks::default(),
            last: None,
            settings: None,
            tunnel: None,
            reserved: Vec::new(),
        }
    }

    /// Records how the underlay address was selected, and its last known details.
    pub(crate) fn selected(self, selection: Selection, last: Option<LastAddress>) -> Self {
        Self { selection, last, ..self }
    }

    /// Sets the record of fallbacks from earlier underlay addresses, so that the watcher can return
    /// to such an address when it is available again.
    pub(crate) fn after(self, fallbacks: Fallbacks) -> Self {
        Self { fallbacks, ..self }
    }

    /// Advertises the settings that peers compare with their own.
    pub(crate) fn sharing(self, settings: SharedSettings) -> Self {
        Self { settings: Some(settings), ..self }
    }

    /// Advertises the public address that peers report to the tunnel.
    pub(crate) fn observing(self, tunnel: Option<watch::Receiver<Arc<TunnelStatus>>>) -> Self {
        Self { tunnel, ..self }
    }

    /// Advertises ranges as routes, so that no node creates a network that overlaps them.
    pub(crate) fn reserving(self, reserved: Vec<IpNet>) -> Self {
        Self { reserved, ..self }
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
    /// Fails if the host does not have the underlay address and never had it.
    pub fn look(&self, peers: &[VtepAddr]) -> Result<Host, UnderlayError> {
        self.read(peers, &host_addresses(&self.host)?)
    }

    /// Builds this node's record from the host's `addresses` and routes. While the underlay address
    /// is missing, uses its last known interface and MTU.
    fn read(&self, peers: &[VtepAddr], addresses: &[HostAddress]) -> Result<Host, UnderlayError> {
        let vtep = VtepAddr::from(self.address.ip());
        let assigned = addresses.iter().find(|address| address.ip == vtep.ip());
        let (underlay, address) = match assigned {
            Some(assigned) => self.present_underlay(assigned, peers, addresses)?,
            None => self.missing_underlay()?,
        };
        let pinned_interface = match assigned {
            Some(assigned) => self.selection.pinned_interface(assigned),
            None if address.origin == Some(Origin::Detected) => None,
            // The operator's chosen address is missing. Confine VXLAN traffic to that address's
            // last interface, in case another route to the peers appears before the address
            // returns.
            None => address.interface.parse().ok(),
        };
        let listed = self.listed_addresses(underlay.addresses, assigned);

        let mtu = u16::try_from(underlay.mtu).unwrap_or(u16::MAX);
        let resolvers = self.resolvers();
        Ok(Host {
            address,
            node: Node {
                name: self.name.clone(),
                vtep,
                address: self.address,
                version: weft_api::version().into(),
                state: NodeState::Up,
                underlay_mtu: mtu,
                // Publish the MTU only if the kernel has IPv6. Publishing it makes peers send path
                // probes, which use IPv6.
                interface_mtu: weft_vxlan::has_ipv6().then_some(mtu),
                routes: site::routes(
                    &self.host,
                    [underlay.routes, self.reserved.clone()].concat(),
                )?,
                addresses: listed,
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
                protocol: Some(Node::PROTOCOL),
                // `membership::node_record` sets the role.
                issuer: None,
                public_addresses: self.public_addresses(),
                has_public_peer: self.has_public_peer(),
                pinned_interface,
                settings: self.settings.clone(),
            },
            resolvers,
        })
    }

    /// Describes the underlay while the host has the underlay address, which is `assigned`.
    fn present_underlay(
        &self,
        assigned: &HostAddress,
        peers: &[VtepAddr],
        addresses: &[HostAddress],
    ) -> Result<(Underlay, LastAddress), UnderlayError> {
        let underlay = Underlay::of(VtepAddr::from(self.address.ip()), peers, &self.host)?;
        let address = LastAddress::of(assigned, self.selection.origin, addresses);
        let mtu = Some(underlay.mtu);
        Ok((underlay, LastAddress { mtu, ..address }))
    }

    /// Describes the underlay from the last known details of the address, which the host lacks now.
    /// Fails if the host never had the address.
    fn missing_underlay(&self) -> Result<(Underlay, LastAddress), UnderlayError> {
        let vtep = VtepAddr::from(self.address.ip());
        let Some(last) = self.last.as_ref().filter(|last| last.ip == vtep.ip()) else {
            return Err(UnderlayError::NoSuchAddress { vtep });
        };
        let underlay = Underlay::absent(&last.interface, last.subnet, &self.host)?;
        Ok((Underlay { mtu: last.mtu.unwrap_or(underlay.mtu), ..underlay }, last.clone()))
    }

    /// Returns the addresses for this node's record: up to `MAX_ADDRESSES` of those `on_host`, the
    /// underlay address if it is `assigned`, and the configured public address.
    fn listed_addresses(
        &self,
        on_host: impl IntoIterator<Item = IpAddr>,
        assigned: Option<&HostAddress>,
    ) -> Vec<IpAddr> {
        let mut listed: Vec<_> = on_host.into_iter().take(MAX_ADDRESSES).collect();
        // Add the underlay address even beyond the limit, because `weft status` reports it as
        // missing if it is not in this list.
        listed.extend(assigned.map(|assigned| assigned.ip));
        listed.extend(self.selection.public);
        listed.sort();
        listed.dedup();
        listed
    }

    /// Publishes changes to the host's network configuration until `stop` is cancelled, or until
    /// the underlay address changes, which makes the agent restart.
    ///
    /// The task wakes at every `INTERVAL`, but reads the host only if a read is due. Between polls,
    /// it responds to the requests in `refreshes`.
    pub(crate) async fn run(
        mut self,
        mut sources: Sources,
        mut refreshes: mpsc::Receiver<Refresh>,
        updates: Updates,
        findings: Reporter,
        stop: CancellationToken,
    ) {
        let file = LastAddress::file(&updates.state_dir);
        self.last = self.last.take().or_else(|| file.load_or_relearn());
        let changes = UnderlayChanges::follow(&self.host);
        if let Err(error) = &changes {
            tracing::warn!(error = %Chain(error), "failed to subscribe to underlay changes; polling instead");
        }

        let mut polls = Polls::new(peers(&sources.view.borrow_and_update()));
        let mut interval = clock::every(INTERVAL);
        loop {
            let refresh = tokio::select! {
                () = stop.cancelled() => break,
                _ = interval.tick() => None,
                Some(reply) = refreshes.recv() => Some(reply),
            };

            // Force another read if the kernel has reported a change, or if it cannot report any.
            let may_have_changed = changes.as_ref().map_or(true, UnderlayChanges::have_come);
            if may_have_changed {
                polls.last_read = None;
            }

            // A refresh request needs only the current routes.
            if let Some(reply) = refresh {
                let _ = reply.send(self.refresh_routes(&polls, &updates.node));
                continue;
            }

            self.forget_fallbacks_on_peers(&sources, &updates);
            if !self.is_read_due(&mut polls, &mut sources, &updates) {
                continue;
            }

            match self.poll_and_confirm(&mut polls, &findings) {
                PollOutcome::Inconclusive => {}
                PollOutcome::Moved(new) => {
                    let old = self.address.ip();
                    tracing::warn!(%old, %new, "underlay address changed; restarting the agent");
                    updates.moved.cancel();
                    return;
                }
                PollOutcome::SameAddress(host) => {
                    let Host { node, resolvers, address } = *host;
                    polls.record_success(&sources);
                    publish_node(&updates.node, node, polls.path_mtu);
                    replace(&updates.resolvers, resolvers);
                    file.write_later(address.clone());
                    self.last = Some(address);
                }
            }
        }
        file.flush().await;
    }

    /// Reads the host and decides whether its underlay address has changed. A change counts only
    /// once two consecutive reads agree, because the address may just be moving between interfaces.
    fn poll_and_confirm(&self, polls: &mut Polls, findings: &Reporter) -> PollOutcome {
        // Make the next poll read the host again, unless the caller records this read as a success.
        polls.last_read = None;
        let Some((successor, host)) = self.poll(&polls.vteps, findings) else {
            return PollOutcome::Inconclusive;
        };

        let is_confirmed = polls.successor == successor;
        polls.successor = successor;
        match successor {
            None => PollOutcome::SameAddress(Box::new(host)),
            Some(next) if is_confirmed => PollOutcome::Moved(next.ip),
            Some(_) => PollOutcome::Inconclusive,
        }
    }

    /// Forgets each former underlay address that a peer has taken over, so that this host does not
    /// try to return to it.
    fn forget_fallbacks_on_peers(&mut self, sources: &Sources, updates: &Updates) {
        let has_changed =
            self.fallbacks.forget(|ip| is_on_peer(&sources.view.borrow(), &self.name, ip));
        if has_changed {
            Fallbacks::file(&updates.state_dir).write_later(self.fallbacks.clone());
        }
    }

    /// Publishes the current routes and addresses if they may have changed, and returns the record.
    fn refresh_routes(&self, polls: &Polls, node: &watch::Sender<Node>) -> Node {
        // Keep the old record if the read fails or the underlay address is missing. The next poll
        // handles both cases.
        if polls.last_read.is_none()
            && let Ok(Host { node: seen, .. }) = self.look(&polls.vteps)
            && has_underlay_address(&seen)
        {
            let last = node.borrow().clone();
            replace(node, Node { routes: seen.routes, addresses: seen.addresses, ..last });
        }
        node.borrow().clone()
    }

    /// Returns whether the host must be read again, because an input has changed or the last read
    /// is old. Also stores the members' current VTEP addresses in `polls`.
    fn is_read_due(&self, polls: &mut Polls, sources: &mut Sources, updates: &Updates) -> bool {
        // If gossip has stopped, treat the cluster view as unchanged.
        if sources.view.has_changed().unwrap_or(false) {
            let vteps = peers(&sources.view.borrow_and_update());
            if vteps != polls.vteps {
                polls.vteps = vteps;
                return true;
            }
        }

        let is_stale = polls.last_read.is_none_or(|at| at.elapsed() >= RESYNC_INTERVAL);
        narrowest(&sources.paths.borrow()) != polls.path_mtu
            || self.public_addresses() != updates.node.borrow().public_addresses
            || self.has_public_peer() != updates.node.borrow().has_public_peer
            || self.resolvers() != *updates.resolvers.borrow()
            || is_stale
    }

    /// Reads the host. Returns the new underlay address, if it has changed, and the host's
    /// configuration. If the read fails, reports that to `findings` and returns `None`.
    fn poll(&self, vteps: &[VtepAddr], findings: &Reporter) -> Option<(Option<Selection>, Host)> {
        let read = host_addresses(&self.host)
            .and_then(|addresses| Ok((self.successor(), self.read(vteps, &addresses)?)));
        findings.set(read.as_ref().err().map(unreadable));
        if let Err(error) = &read {
            tracing::warn!(error = %Chain(error), "failed to read the underlay configuration");
        }
        read.ok()
    }

    /// Selects the underlay address again from the host's current addresses. Returns `None` if the
    /// selection is unchanged or fails.
    fn successor(&self) -> Option<Selection> {
        let Selection { selector, ip, .. } = self.selection;
        let candidates = candidates(selector, &self.host).ok()?;
        let detect = || match &self.last {
            Some(last) if !candidates.contains(ip) => {
                last.successor(&self.host)?.ok_or(UnderlayError::NoAddress)
            }
            Some(_) | None => Ok(ip),
        };
        let selection = self.fallbacks.select(self.last.as_ref(), &candidates, detect).ok()?;
        (selection != self.selection).then_some(selection)
    }

    /// Returns this host's public addresses: first the configured address, then the address at
    /// which peers see the host.
    fn public_addresses(&self) -> Vec<IpAddr> {
        let observed = self.tunnel.as_ref().and_then(|status| status.borrow().observed);
        let mut addresses: Vec<_> = self.selection.public.into_iter().chain(observed).collect();
        addresses.dedup();
        addresses
    }

    /// Returns whether the tunnel has found a peer behind a NAT with a public address.
    fn has_public_peer(&self) -> bool {
        let Some(status) = &self.tunnel else { return false };
        status.borrow().peers.values().any(|peer| match peer.path {
            PathStatus::Observed(address) => is_public(address.ip()),
            // The peer's own record has the address of a direct path.
            PathStatus::Direct(_) | PathStatus::Relay { .. } | PathStatus::Down => false,
        })
    }

    fn resolvers(&self) -> Resolvers {
        self.configured.clone().with_host_defaults()
    }
}

/// Publishes the record `seen`, with an underlay MTU of at most `path_mtu`.
fn publish_node(node: &watch::Sender<Node>, mut seen: Node, path_mtu: u16) {
    if has_underlay_address(&node.borrow()) && !has_underlay_address(&seen) {
        tracing::warn!(address = %seen.vtep, "underlay address is no longer on any interface; waiting for it");
    }
    seen.underlay_mtu = seen.underlay_mtu.min(path_mtu);
    replace(node, seen);
}

fn unreadable(error: &UnderlayError) -> Found {
    found(
        FindingId::KernelTable,
        "underlay of this host",
        format!("cannot read this host's addresses and routes: {}", Chain(error)),
        "the agent keeps retrying; run `weft check`",
    )
}

/// Returns whether the host that `node` describes currently has its underlay address.
pub(crate) fn has_underlay_address(node: &Node) -> bool {
    node.addresses.contains(&node.vtep.ip())
}

/// Returns whether another host has `ip` in addition to its own underlay address.
fn is_on_peer(view: &ClusterView, own_name: &Label, ip: IpAddr) -> bool {
    let mut nodes = view.running().filter_map(|member| member.node.as_ref());
    nodes.any(|node| node.name != *own_name && node.vtep.ip() != ip && node.addresses.contains(&ip))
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
