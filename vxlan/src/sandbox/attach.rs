//! Attaches a sandbox to a network with a veth pair. A failed attach is rolled back.

use std::{
    collections::BTreeMap,
    fs, io,
    net::IpAddr,
    os::fd::AsRawFd,
    thread,
    time::{Duration, Instant},
};

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::{
    RouteNetlinkMessage,
    link::{InfoBridgePort, LinkAttribute},
};
use nix::errno::Errno;
use weft_model::{Chain, EndpointId, MacAddr};

use crate::{
    AttachError, AttachSpec, NetlinkError, OverlayNetwork, Sandbox, exposed_name,
    host::underlay,
    sys::{
        link::{self, Link},
        namespace::Namespace,
        netlink::{AnyNetlink, InNetwork, InSandbox, Netlink, Request, ignore_existing},
        reconcile::KernelError,
    },
    tables::{
        bridge::BRIDGE,
        mtu,
        ports::{self, Label},
    },
};

/// Both ends of an endpoint's link to its network.
#[derive(Debug)]
pub(crate) struct SandboxLink {
    /// The sandbox's namespace, or the host's if the engine moves the interface itself.
    pub(crate) sandbox_ns: Namespace,
    pub(crate) ifname: String,
    pub(crate) host_ifname: String,
    /// Whether this attach created the link.
    pub(crate) new: bool,
    pub(crate) segment: SegmentKind,
}

/// The kind of segment that a sandbox interface connects to.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SegmentKind {
    /// A local bridge, which answers ARP and neighbour solicitations for all endpoints.
    Bridge,
    /// A physical LAN shared with machines that weft does not manage.
    Lan,
}

impl SandboxLink {
    /// Finds or creates the endpoint's veth pair.
    ///
    /// One end is labelled, enslaved to the bridge in `namespace` and brought up. The peer is
    /// created directly in the sandbox. The new port cannot send yet, because the anti-spoofing
    /// rules do not know its addresses.
    pub(crate) fn ensure(
        spec: &AttachSpec,
        network: &OverlayNetwork,
        network_netlink: &mut Netlink<InNetwork>,
        namespace: &Namespace,
        host: &Namespace,
    ) -> Result<Self, AttachError> {
        let sandbox_ns = open_sandbox(spec, host)?;
        let host_ifname = ports::host_name(spec.endpoint);
        let failed = |step| kernel(spec.endpoint, step);
        let mut sandbox_netlink = Netlink::in_sandbox(&sandbox_ns)
            .map_err(failed("open a netlink socket in the sandbox"))?;
        let mut links = sandbox_netlink.links().map_err(failed("list the sandbox's interfaces"))?;
        let segment = SegmentKind::Bridge;

        // Reuse the port of an earlier attach if it leads to the same sandbox.
        match network_netlink.link(&host_ifname) {
            Ok(bridge_end) => {
                if let Some(ifname) = existing_peer_name(spec, &links, &bridge_end) {
                    return Ok(Self { sandbox_ns, ifname, host_ifname, new: false, segment });
                }
                // The endpoint has moved to another sandbox, so the old veth is stale.
                let deleted = network_netlink.delete_link_quickly(namespace, &host_ifname);
                deleted.map_err(failed("replace the port"))?;
            }
            Err(NetlinkError::NoInterface { .. }) => {}
            Err(error) => return Err(failed("look up the port")(error)),
        }

        if spec.sandbox == Sandbox::Host {
            refuse_overlap(spec, &mut sandbox_netlink)?;
        }
        let bridge = network_netlink.index(BRIDGE).map_err(failed("find the bridge"))?;

        // Create the pair. The loop repeats only if an automatically chosen name turns out to be
        // taken.
        loop {
            let ifname = choose_name(spec, &links)?;
            match create(spec, network, network_netlink, bridge, &host_ifname, &sandbox_ns, &ifname)
            {
                Ok(()) => return Ok(Self { sandbox_ns, ifname, host_ifname, new: true, segment }),
                // Retry with another name, because another process took this one after the links
                // were listed.
                Err(error) if error.errno() == Some(Errno::EEXIST) && spec.ifname.is_none() => {
                    links =
                        sandbox_netlink.links().map_err(failed("list the sandbox's interfaces"))?;
                }
                Err(error) => {
                    // Delete the veth pair, which exists if only a later request in the batch
                    // failed.
                    let _ = network_netlink.delete_link(&host_ifname);
                    return Err(match error.errno() {
                        Some(Errno::EXFULL) => AttachError::BridgeFull,
                        _ => failed("create the port")(error),
                    });
                }
            }
        }
    }

    /// Brings the sandbox interface up and adds its addresses and routes. Does nothing if the
    /// engine configures the sandbox.
    pub(crate) fn configure(
        &self,
        spec: &AttachSpec,
        network_netlink: &mut Netlink<InNetwork>,
    ) -> Result<(), AttachError> {
        if spec.sandbox == Sandbox::Engine {
            return Ok(());
        }
        let inside = || Ok(self.configure_inside(spec, network_netlink));
        let endpoint = spec.endpoint;
        self.sandbox_ns.run(inside).map_err(|source| AttachError::Sandbox { endpoint, source })?
    }

    /// Configures the sandbox interface. The calling thread must be in the sandbox's namespace.
    fn configure_inside(
        &self,
        spec: &AttachSpec,
        network_netlink: &mut Netlink<InNetwork>,
    ) -> Result<(), AttachError> {
        let failed = |step| kernel(spec.endpoint, step);
        let mut netlink = Netlink::in_sandbox(&self.sandbox_ns)
            .map_err(failed("open a netlink socket in the sandbox"))?;
        let index = netlink.index(&self.ifname).map_err(failed("find the interface"))?;

        match spec.sandbox {
            Sandbox::Host => {
                self.set(spec, "configure the interface", &host_settings(&self.ifname))?
            }
            _ => netlink.set_up("lo").map_err(failed("bring up the loopback interface"))?,
        }
        netlink.set_up(&self.ifname).map_err(failed("bring up the interface"))?;
        self.await_carrier(network_netlink);
        // Querying the link makes the kernel process the carrier change (Linux 6.8). An IPv6
        // address added before that would temporarily lack its subnet route.
        netlink.link(&self.ifname).map_err(failed("query the interface"))?;

        // Enable IPv6 if it is needed, because container engines disable it in sandboxes to which
        // they assign no IPv6 address.
        if spec.addresses.iter().any(|prefix| prefix.ip.is_ipv6()) {
            let on = [(format!("ipv6/conf/{}/disable_ipv6", self.ifname), "0")];
            self.set(spec, "enable IPv6", &on)?;
        }
        for &prefix in &spec.addresses {
            netlink.add_address(index, prefix).map_err(failed("add the address"))?;
        }
        self.await_addresses(spec, &mut netlink);

        if !spec.gateways.is_empty() {
            let routes = netlink.default_routes().map_err(failed("list the routes"))?;
            for &gateway in &spec.gateways {
                add_default_route(spec, &mut netlink, &routes, index, gateway)?;
            }
        }

        // Do not fail the attach if the announcement fails, because stale entries in the
        // neighbours' ARP caches expire eventually.
        if let Err(error) = self.announce(spec, &mut netlink) {
            let error = Chain(&error);
            tracing::debug!(port = %self.host_ifname, %error, "failed to send gratuitous ARP or neighbour advertisement");
        }
        Ok(())
    }

    /// Waits until the bridge port is in the forwarding state.
    ///
    /// The bridge learns of the carrier from a kernel worker, which may be delayed. Querying the
    /// link flushes that work (Linux 6.8).
    fn await_carrier(&self, network_netlink: &mut Netlink<InNetwork>) {
        // Stop waiting if the port cannot be read. It has been deleted, which later steps report.
        let forwards =
            || network_netlink.link(&self.host_ifname).map_or(true, |link| link.forwards());
        if !poll_until(forwards) {
            tracing::warn!(port = %self.host_ifname, "timed out waiting for the bridge port to start forwarding");
        }
    }

    /// Waits until the sandbox has local routes for its addresses. For IPv6, a kernel worker adds
    /// them asynchronously.
    fn await_addresses(&self, spec: &AttachSpec, sandbox_ns: &mut Netlink<InSandbox>) {
        for prefix in &spec.addresses {
            if !poll_until(|| sandbox_ns.has_local_route(prefix.ip).unwrap_or(true)) {
                let port = &self.host_ifname;
                tracing::warn!(%port, ip = %prefix.ip, "timed out waiting for the sandbox address to become usable");
            }
        }
    }

    /// Writes sysctls in the sandbox. Their paths are relative to `/proc/sys/net`.
    pub(super) fn set(
        &self,
        spec: &AttachSpec,
        step: &'static str,
        settings: &[(String, &str)],
    ) -> Result<(), AttachError> {
        let written = self.sandbox_ns.run(|| write_settings(settings));
        written.map_err(|source| AttachError::Kernel { step, endpoint: spec.endpoint, source })
    }

    /// Sends gratuitous ARP and unsolicited neighbour advertisements, so that local neighbours
    /// replace stale cache entries for the endpoint's addresses.
    ///
    /// With `arp_notify` and `ndisc_notify` set, the kernel sends them whenever the MAC address is
    /// set, even to its current value.
    fn announce(
        &self,
        spec: &AttachSpec,
        netlink: &mut Netlink<InSandbox>,
    ) -> Result<(), KernelError> {
        self.sandbox_ns.run(|| write_settings(&sandbox_settings(&self.ifname, self.segment)))?;
        let mac = LinkAttribute::Address(spec.mac.octets().to_vec());
        Ok(netlink.change_link(&self.ifname, vec![mac])?)
    }
}

/// Adds a default route via `gateway`, unless `routes` already has one for that address family.
fn add_default_route(
    spec: &AttachSpec,
    netlink: &mut Netlink<InSandbox>,
    routes: &[(IpAddr, u32)],
    index: u32,
    gateway: IpAddr,
) -> Result<(), AttachError> {
    let failed = kernel(spec.endpoint, "add the default route");
    match routes.iter().find(|(ip, _)| ip.is_ipv4() == gateway.is_ipv4()) {
        Some((existing, by)) if *existing == gateway && *by == index => Ok(()),
        Some((existing, _)) => Err(AttachError::DefaultRouteTaken {
            sandbox: spec.sandbox.clone(),
            gateway,
            existing: *existing,
        }),
        // Ignore a conflict with a default route that `routes` lacks, because it has no gateway or
        // was added since.
        None => ignore_existing(netlink.add_default_route(index, gateway, false)).map_err(failed),
    }
}

fn write_settings(settings: &[(String, &str)]) -> Result<(), KernelError> {
    for (path, value) in settings {
        let path = format!("/proc/sys/net/{path}");
        match fs::write(&path, value) {
            // The kernel has no IPv6 support.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(KernelError::Sysctl { path, source }),
            Ok(()) => {}
        }
    }
    Ok(())
}

/// Returns the sysctls for the host's own interface on a network. They stop the host from revealing
/// its other addresses to the network by ARP, and from learning addresses or routes from router
/// advertisements.
fn host_settings(ifname: &str) -> [(String, &'static str); 4] {
    [
        (format!("ipv4/conf/{ifname}/arp_ignore"), "1"),
        (format!("ipv4/conf/{ifname}/arp_announce"), "2"),
        (format!("ipv6/conf/{ifname}/accept_ra"), "0"),
        (format!("ipv6/conf/{ifname}/autoconf"), "0"),
    ]
}

/// Returns the sysctls for a sandbox interface, relative to `/proc/sys/net`.
///
/// On a bridge, ARP requests and neighbour solicitations are retried every 50 ms instead of every
/// second, for the default total of three seconds. Retries are cheap because the local host answers
/// them, and the host may not yet know an endpoint that was just attached elsewhere.
fn sandbox_settings(ifname: &str, segment: SegmentKind) -> Vec<(String, &'static str)> {
    let fast_retries = [
        (format!("ipv4/neigh/{ifname}/retrans_time_ms"), "50"),
        (format!("ipv4/neigh/{ifname}/mcast_solicit"), "60"),
        (format!("ipv6/neigh/{ifname}/retrans_time_ms"), "50"),
        (format!("ipv6/neigh/{ifname}/mcast_solicit"), "60"),
    ];
    let notify = [
        (format!("ipv4/conf/{ifname}/arp_notify"), "1"),
        (format!("ipv6/conf/{ifname}/ndisc_notify"), "1"),
    ];
    match segment {
        SegmentKind::Bridge => fast_retries.into_iter().chain(notify).collect(),
        SegmentKind::Lan => notify.into(),
    }
}

/// Polls `condition` until it holds, and returns `false` on timeout. Polling is needed because no
/// netlink event for these conditions is sent by all kernel versions.
fn poll_until(mut condition: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    let mut pause = Duration::from_micros(100);
    while start.elapsed() < WORKER_TIMEOUT {
        if condition() {
            return true;
        }
        thread::park_timeout(pause);
        pause = WORKER_POLL.min(pause * 2);
    }
    false
}

/// Retries `action` for a limited time while it fails with a transient error.
pub(super) fn retry(
    is_transient: impl Fn(&NetlinkError) -> bool,
    mut action: impl FnMut() -> Result<(), NetlinkError>,
) -> Result<(), NetlinkError> {
    let mut last = Ok(());
    poll_until(|| {
        last = action();
        !last.as_ref().is_err_and(&is_transient)
    });
    last
}

const WORKER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum interval between polls.
const WORKER_POLL: Duration = Duration::from_millis(2);

pub(crate) fn open_sandbox(spec: &AttachSpec, host: &Namespace) -> Result<Namespace, AttachError> {
    let opened = match &spec.sandbox {
        Sandbox::Engine | Sandbox::Host => return Ok(host.clone()),
        Sandbox::Pid(pid) => Namespace::of_process(*pid),
        Sandbox::Path(path) => Namespace::open(path),
    };
    let sandbox_ns =
        opened.map_err(|source| AttachError::Sandbox { endpoint: spec.endpoint, source })?;
    if sandbox_ns.is(host) {
        Err(AttachError::HostSandbox { sandbox: spec.sandbox.clone() })
    } else {
        Ok(sandbox_ns)
    }
}

/// Rejects subnets that overlap an existing host route, which would divert their packets.
fn refuse_overlap(spec: &AttachSpec, host: &mut AnyNetlink) -> Result<(), AttachError> {
    let failed = |step| kernel(spec.endpoint, step);
    let links = host.links().map_err(failed("list the host's interfaces"))?;
    let routes = host.routes().map_err(failed("list the host's routes"))?;

    for prefix in &spec.addresses {
        let Ok(subnet) = IpNet::new(prefix.ip, prefix.len).map(|net| net.trunc()) else { continue };
        // Ignore routes wider than a /8, such as a VPN's 0.0.0.0/1, because they serve as default
        // routes.
        let overlaps =
            |net: &IpNet| net.prefix_len() >= 8 && (net.contains(&subnet) || subnet.contains(net));
        if let Some((route, by)) =
            underlay::foreign_routes(&routes, &links).find(|(net, _)| overlaps(net))
        {
            let ifname = by.map_or_else(|| "no interface".into(), |link| link.name.clone());
            return Err(AttachError::RouteTaken { subnet, route, ifname });
        }
    }
    Ok(())
}

/// Returns the name of the veth peer of `bridge_end`, or `None` if it is in another sandbox.
fn existing_peer_name(
    spec: &AttachSpec,
    sandbox_links: &BTreeMap<String, Link>,
    bridge_end: &Link,
) -> Option<String> {
    match sandbox_links.values().find(|link| is_veth_peer(link, bridge_end, spec.mac)) {
        Some(link) => Some(link.name.clone()),
        // The engine has already moved the peer into the container.
        None if spec.sandbox == Sandbox::Engine => {
            Some(spec.ifname.clone().unwrap_or_else(|| temporary_name(spec.endpoint)))
        }
        None => None,
    }
}

/// Returns whether `link` is the veth peer of `bridge_end`. Also compares the MAC address, because
/// interface indexes can coincide across namespaces.
fn is_veth_peer(link: &Link, bridge_end: &Link, mac: MacAddr) -> bool {
    bridge_end.peer == Some(link.index)
        && link.peer == Some(bridge_end.index)
        && link.mac == mac.octets()
}

/// Chooses the name of the sandbox's interface, by default the first free `ethN`. Fails if a fixed
/// name is invalid or `taken`.
pub(crate) fn choose_name(
    spec: &AttachSpec,
    taken: &BTreeMap<String, Link>,
) -> Result<String, AttachError> {
    let wanted = match (&spec.ifname, &spec.sandbox) {
        (_, Sandbox::Host) => exposed_name(spec.network),
        (Some(name), _) => name.clone(),
        (None, Sandbox::Engine) => temporary_name(spec.endpoint),
        (None, _) => {
            let free = (0u32..).map(|n| format!("eth{n}")).find(|name| !taken.contains_key(name));
            return Ok(free.expect("some ethN name is free"));
        }
    };

    let is_forbidden = |c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control();
    if matches!(wanted.as_str(), "" | "." | "..")
        || wanted.len() > 15
        || wanted.contains(is_forbidden)
    {
        Err(AttachError::InvalidIfname { ifname: wanted })
    } else if taken.contains_key(&wanted) {
        Err(AttachError::IfnameTaken { sandbox: spec.sandbox.clone(), ifname: wanted })
    } else {
        Ok(wanted)
    }
}

/// Returns the temporary name of the veth peer, used until the engine renames it.
///
/// An interface that the agent recreates in a Docker container keeps this name, because Docker does
/// not report its own. A guessed `ethN` could be the name that Docker uses for another network.
pub(crate) fn temporary_name(endpoint: EndpointId) -> String {
    format!("wfp{}", endpoint.short())
}

/// Creates the veth pair and enslaves one end to `bridge`, in one netlink batch.
fn create(
    spec: &AttachSpec,
    network: &OverlayNetwork,
    network_netlink: &mut Netlink<InNetwork>,
    bridge: u32,
    host_ifname: &str,
    sandbox_ns: &Namespace,
    ifname: &str,
) -> Result<(), NetlinkError> {
    let mtu = spec.mtu.unwrap_or(network.mtu).into();
    let mut peer = link::named(ifname);
    peer.attributes.extend([
        LinkAttribute::Address(spec.mac.octets().to_vec()),
        LinkAttribute::NetNsFd(sandbox_ns.file().as_raw_fd()),
    ]);
    peer.attributes.extend(mtu::sandbox_end(mtu, network.transport));
    let mut pair = link::veth(host_ifname, peer);
    pair.attributes.extend([LinkAttribute::Mtu(mtu), LinkAttribute::Controller(bridge)]);

    let mut settings = link::named(host_ifname);
    if mtu >= link::MIN_MTU_V6.into() {
        settings.attributes.extend(link::no_address_generation());
    }
    settings.attributes.extend([
        LinkAttribute::IfAlias(Label::of(spec).to_string()),
        link::port_settings(vec![InfoBridgePort::Learning(false)]),
    ]);

    let request =
        |message, flags| Request { message: RouteNetlinkMessage::NewLink(message), flags };
    let results = network_netlink.batch(&[
        request(pair, NLM_F_CREATE | NLM_F_EXCL),
        request(settings, 0),
        request(link::up(host_ifname), 0),
    ]);
    // If creating the pair fails, the later requests fail too, so the first error is the cause.
    results.into_iter().collect()
}

pub(crate) fn kernel(
    endpoint: EndpointId,
    step: &'static str,
) -> impl FnOnce(NetlinkError) -> AttachError {
    move |source| AttachError::Kernel { step, endpoint, source: source.into() }
}
