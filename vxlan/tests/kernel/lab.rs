use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use nix::mount::{MntFlags, umount2};
use tokio::{runtime::Builder, sync::watch};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};
use weft_desired::UplinkPools;
use weft_model::{EndpointId, MacAddr, NetworkId, NodeId, Vni, VtepAddr};
use weft_vxlan::{
    AddressPair, AttachSpec, Attached, Config, Connection, DataPlane, Desired, HostRules,
    IngressRoutes, Namespace, NetworkPolicy, OverlayNetwork, Port, Prefix, RemoteEndpoint, Sandbox,
    Table, Transport, Uplink, namespace_name,
};

pub(crate) use crate::isolation::{at, attempt, eventually, run};
use crate::{
    isolation::{self, run_isolated},
    tunnels::{self, LabTunnel},
};

/// Runs `test` in its own network and mount namespaces.
pub(crate) fn in_lab(test: impl AsyncFnOnce(&Lab) + Send + 'static) {
    run_isolated(Builder::new_current_thread(), async move |dir| test(&Lab { dir }).await);
}

/// A test topology of hosts and sandboxes, built from network namespaces.
///
/// ```text
///   sandboxes ── br0 ─ vx0 ┄┄┄ host 1 ─ eth0 ──┐        ┌── eth0 ─ host 2 ┄┄┄ vx0 ─ br0 ── sandboxes
///               weft-…                         └─ wire ─┘                        weft-…
/// ```
pub(crate) struct Lab {
    dir: PathBuf,
}

/// The address family of the underlay.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Underlay {
    V4,
    V6,
}

impl Underlay {
    pub(crate) fn vtep(self, host: u8) -> VtepAddr {
        match self {
            Self::V4 => IpAddr::from([192, 0, 2, host]).into(),
            Self::V6 => IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host.into())).into(),
        }
    }

    pub(crate) fn overhead(self) -> u16 {
        match self {
            Self::V4 => 50,
            Self::V6 => 70,
        }
    }
}

impl Lab {
    /// Creates an empty network namespace, mounted under the lab's directory.
    pub(crate) fn namespace(&self, name: &str) -> Namespace {
        isolation::namespace(&self.dir, name)
    }

    /// Destroys a namespace, like a container exit.
    pub(crate) fn kill(&self, namespace: Namespace) {
        let path = namespace.path().to_owned();
        drop(namespace);
        umount2(&path, MntFlags::MNT_DETACH).unwrap();
        fs::remove_file(&path).unwrap();
    }

    /// Creates the switch that connects the hosts.
    pub(crate) fn wire(&self) -> Namespace {
        wire(&self.dir)
    }

    /// Creates host number `n` on `wire` and starts its data plane.
    pub(crate) fn host(&self, n: u8, wire: &Namespace) -> Host {
        self.host_with(n, wire, None)
    }

    /// Like [`host`](Self::host), but also starts an encryption tunnel if `sealed` is set.
    pub(crate) fn host_with(&self, n: u8, wire: &Namespace, sealed: Option<Underlay>) -> Host {
        let namespace = join(&self.dir, &format!("host{n}"), n, wire);
        Host::start(StoppedHost { sealed, ..StoppedHost::new(n, namespace, &self.dir) })
    }

    pub(crate) fn two_hosts(&self) -> (Namespace, Host, Host) {
        let wire = self.wire();
        let (one, two) = (self.host(1, &wire), self.host(2, &wire));
        (wire, one, two)
    }
}

/// Creates a switch.
pub(crate) fn wire(dir: &Path) -> Namespace {
    let wire = isolation::namespace(dir, "wire");
    run(&wire, "ip link add wire0 type bridge; ip link set wire0 up");
    wire
}

/// Creates a machine on `wire`, whose addresses end in `n`.
pub(crate) fn join(dir: &Path, name: &str, n: u8, wire: &Namespace) -> Namespace {
    let namespace = isolation::namespace(dir, name);
    run(wire, &format!("ip link add h{n} type veth peer name eth0 netns {}", at(&namespace)));
    run(wire, &format!("ip link set h{n} master wire0 up"));
    run(&namespace, &format!("ip addr add 192.0.2.{n}/24 dev eth0"));
    run(&namespace, &format!("ip addr add 2001:db8::{n}/64 dev eth0 nodad"));
    run(&namespace, "ip link set eth0 up");
    namespace
}

/// A host with a running data plane.
pub(crate) struct Host {
    pub(crate) n: u8,
    pub(crate) namespace: Namespace,
    pub(crate) runtime_dir: PathBuf,
    pub(crate) desired: watch::Sender<Option<Arc<Desired>>>,
    pub(crate) plane: DataPlane,
    pub(crate) tunnel: Option<LabTunnel>,
    settings: Settings,
    tracker: TaskTracker,
    /// Stops the tasks and tunnel threads when dropped.
    stop: DropGuard,
}

/// The state that survives a host's agent, from which a new agent can start.
pub(crate) struct StoppedHost {
    pub(crate) n: u8,
    pub(crate) namespace: Namespace,
    pub(crate) runtime_dir: PathBuf,
    /// The agent's last desired state.
    pub(crate) desired: Option<Desired>,
    /// The underlay of the encryption tunnel, if there was one.
    pub(crate) sealed: Option<Underlay>,
    /// The resync interval of the next agent.
    pub(crate) resync: Duration,
    pub(crate) settings: Settings,
}

/// The settings of a data plane that last across its restarts.
#[derive(Clone, Copy)]
pub(crate) struct Settings {
    pub(crate) has_fast_path: bool,
    pub(crate) claims_last: Duration,
}

impl StoppedHost {
    /// Returns host number `n`, on which no agent has run.
    pub(crate) fn new(n: u8, namespace: Namespace, dir: &Path) -> Self {
        let (runtime_dir, desired) = (dir.join(format!("run{n}")), Some(Desired::default()));
        let settings = Settings { has_fast_path: true, claims_last: Config::default().claims_last };
        Self { n, namespace, runtime_dir, desired, sealed: None, resync: NEVER, settings }
    }
}

/// A resync interval longer than any test, so that repairs must be triggered by notifications.
const NEVER: Duration = Duration::from_mins(10);

impl Host {
    pub(crate) fn start(stopped: StoppedHost) -> Self {
        let StoppedHost { n, namespace, runtime_dir, desired, sealed, resync, settings } = stopped;
        let (desired, followed) = watch::channel(desired.map(Arc::new));
        let (tracker, stop) = (TaskTracker::new(), CancellationToken::new());
        let tunnel =
            sealed.map(|underlay| LabTunnel::start(n, underlay, &namespace, &tracker, &stop));
        let config = Config {
            runtime_dir: runtime_dir.clone(),
            host: Some(namespace.clone()),
            resync,
            claims_last: settings.claims_last,
            tunnel: match &tunnel {
                Some(tunnel) => Ok(tunnel.handle.clone()),
                None => Config::default().tunnel,
            },
            ..Config::default()
        };
        let plane =
            DataPlane::start(config, settings.has_fast_path, followed, &tracker, &stop).unwrap();
        let stop = stop.drop_guard();
        Self { n, namespace, runtime_dir, desired, plane, tunnel, settings, tracker, stop }
    }

    /// Stops the agent without any cleanup, like a crash.
    pub(crate) async fn crash(self) -> StoppedHost {
        let stopped = self.successor();
        let Self { n, namespace, plane, tunnel, tracker, stop, .. } = self;
        drop((tunnel, plane, stop));
        tracker.close();
        tracker.wait().await;
        if let Some(underlay) = stopped.sealed {
            // An abandoned blocking pass may briefly keep the tunnel's ports open.
            tunnels::ports_are_free(&namespace, underlay.vtep(n).ip()).await;
        }
        stopped
    }

    /// Returns the state from which the next agent starts.
    pub(crate) fn successor(&self) -> StoppedHost {
        StoppedHost {
            n: self.n,
            namespace: self.namespace.clone(),
            runtime_dir: self.runtime_dir.clone(),
            desired: self.desired.borrow().clone().map(Arc::unwrap_or_clone),
            sealed: self.tunnel.as_ref().map(|tunnel| tunnel.underlay),
            resync: NEVER,
            settings: self.settings,
        }
    }

    /// Waits until the kernel forwards `network` as desired.
    pub(crate) async fn forwards(&self, network: NetworkId) {
        let wanted = self.desired.borrow().clone().unwrap();
        eventually("the data plane settles", async || {
            let status = self.plane.status().borrow().clone();
            let reached =
                status.networks.get(&network).and_then(|it| it.in_force.forwarding.as_ref());
            if reached == wanted.networks.get(&network) {
                Ok(())
            } else {
                Err(format!("{status:#?}"))
            }
        })
        .await;
    }

    /// Restarts the agent with the same desired state.
    pub(crate) async fn restart(self) -> Self {
        Self::start(self.crash().await)
    }

    /// Restarts the agent, changing one network's desired state while it is down.
    pub(crate) async fn restart_with(
        self,
        network: NetworkId,
        change: impl FnOnce(&mut OverlayNetwork),
    ) -> Self {
        let mut stopped = self.crash().await;
        let networks = &mut stopped.desired.as_mut().unwrap().networks;
        change(Arc::make_mut(networks.get_mut(&network).unwrap()));
        Self::start(stopped)
    }

    /// Changes the desired state.
    pub(crate) fn desire(&self, change: impl FnOnce(&mut Desired)) {
        self.desired.send_modify(|desired| {
            let mut next = desired.take().map_or_default(Arc::unwrap_or_clone);
            change(&mut next);
            *desired = Some(Arc::new(next));
        });
    }

    /// Changes one network of the desired state.
    pub(crate) fn desire_network(&self, id: NetworkId, change: impl FnOnce(&mut OverlayNetwork)) {
        self.desire(|desired| change(Arc::make_mut(desired.networks.get_mut(&id).unwrap())));
    }

    /// Sets the policy of `net`, and waits until the kernel has the network's desired rules.
    pub(crate) async fn enforce(&self, net: &Net, policy: NetworkPolicy) {
        self.desire_network(net.id(), |network| network.policy = policy);
        let wanted = Arc::clone(&self.desired.borrow().as_ref().unwrap().networks[&net.id()]);
        eventually("the policy is applied", async || {
            let status = self.plane.status().borrow().clone();
            let network = status.networks.get(&net.id()).ok_or("no status")?;
            let is_applied = network.in_force.protection.as_ref() == Some(&wanted);
            if is_applied { Ok(()) } else { Err(format!("{:#?}", network.tables)) }
        })
        .await;
    }

    /// Adds `network` to the desired state, with host rules that accept its peers.
    pub(crate) fn carry(&self, network: &Net, underlay: Underlay) {
        let overlay = network.on(self.n, underlay);
        self.desire(|desired| {
            desired.networks.insert(overlay.id, Arc::new(overlay));
            desired.host = HostRules {
                local: [underlay.vtep(self.n)].into(),
                vteps: network.hosts().filter(|n| *n != self.n).map(|n| underlay.vtep(n)).collect(),
                sealed_ports: self.tunnel.iter().flat_map(LabTunnel::ports).collect(),
                uplink_pools: uplink_pools(),
                ..HostRules::default()
            };
        });
    }

    pub(crate) fn network_namespace(&self, network: NetworkId) -> Namespace {
        Namespace::open(self.runtime_dir.join(namespace_name(network))).unwrap()
    }

    pub(crate) async fn attach(&self, spec: AttachSpec) -> Attached {
        self.plane.attach(spec).await.unwrap_or_else(|error| panic!("{error:?}"))
    }

    /// Waits until all tables of `network` are reconciled and the host's rules accept its peers.
    pub(crate) async fn settled(&self, network: NetworkId) {
        let status = self.plane.status();
        let local = self.desired.borrow().as_ref().unwrap().host.local.clone();
        eventually(&format!("host {} accepts its peers", self.n), async || {
            let rules = attempt(&self.namespace, "nft list table inet weft")?;
            if local.iter().all(|vtep| rules.contains(&vtep.to_string())) {
                Ok(())
            } else {
                Err(rules)
            }
        })
        .await;
        eventually(&format!("{network} settles on host {}", self.n), async || {
            let status = status.borrow().clone();
            let tables = status.networks.get(&network).map(|network| network.tables.clone());
            match tables {
                Some(tables)
                    if tables.contains_key(&Table::Uplink)
                        && tables
                            .values()
                            .chain(status.host.values())
                            .all(|t| t.error.is_none())
                        && status.host.contains_key(&Table::Rules) =>
                {
                    Ok(())
                }
                _ => Err(format!("{status:#?}")),
            }
        })
        .await;
    }

    /// Returns the number of operations applied to all tables since the agent started.
    pub(crate) fn operations(&self) -> u64 {
        let status = self.plane.status().borrow().clone();
        let tables = status.networks.values().flat_map(|network| network.tables.values());
        tables.chain(status.host.values()).map(|table| table.applied).sum()
    }
}

/// Creates the table for users' rules, as releases up to 0.9.0 did in a network's namespace.
pub(crate) fn add_user_table(namespace: &Namespace) {
    let chain = "chain forward { type filter hook forward priority -10; }";
    run(namespace, &format!("nft 'table inet weft-user {{ {chain}; }}'"));
}

/// A test network. Network `n` has VNI 4096 + `n`, and all networks use the same subnets.
#[derive(Clone, Debug)]
pub(crate) struct Net {
    n: u8,
    /// The host number of each container, by container number.
    pub(crate) containers: BTreeMap<u8, u8>,
    pub(crate) internal: bool,
    pub(crate) multicast: bool,
    pub(crate) encrypted: bool,
    /// Whether the network is local to one host.
    pub(crate) local: bool,
    /// Whether external clients can enter through any host.
    pub(crate) ingress: bool,
}

impl Net {
    pub(crate) fn new(n: u8, containers: &[(u8, u8)]) -> Self {
        Self {
            n,
            containers: containers.iter().copied().collect(),
            internal: true,
            multicast: false,
            encrypted: false,
            local: false,
            ingress: false,
        }
    }

    /// Returns the numbers of the hosts that have the network.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = u8> {
        let hosts: BTreeSet<_> = self.containers.values().copied().chain([1, 2]).collect();
        hosts.into_iter()
    }

    /// Creates a host-local network with egress.
    pub(crate) fn local(n: u8, containers: &[(u8, u8)]) -> Self {
        Self { local: true, internal: false, ..Self::new(n, containers) }
    }

    /// Returns a policy that denies connections from the containers in `from` to `container`,
    /// except to TCP port `allowed`.
    pub(crate) fn denying(
        &self,
        from: &[u8],
        container: u8,
        allowed: Option<u16>,
    ) -> NetworkPolicy {
        let group = 2;
        let connection = |to, port| Connection { group, to, port };
        let port = |port: u16| {
            let port = port.try_into().unwrap();
            weft_model::PolicyPort { protocol: weft_model::Protocol::Tcp, port }
        };
        let to = self.ips(container);
        let allowed = allowed.map(port);
        NetworkPolicy {
            groups: from.iter().flat_map(|from| self.ips(*from)).map(|ip| (ip, group)).collect(),
            denied: to.map(|to| (connection(to, None), "deny-1".parse().unwrap())).into(),
            allowed: allowed
                .into_iter()
                .flat_map(|port| to.map(|to| connection(to, Some(port))))
                .collect(),
            ..NetworkPolicy::default()
        }
    }

    /// Creates an encrypted network.
    pub(crate) fn sealed(n: u8, containers: &[(u8, u8)]) -> Self {
        Self { encrypted: true, ..Self::new(n, containers) }
    }

    pub(crate) fn id(&self) -> NetworkId {
        NetworkId::from([self.n; 16])
    }

    pub(crate) fn ips(&self, container: u8) -> [IpAddr; 2] {
        [
            IpAddr::from([10, 1, 0, container]),
            IpAddr::V6(Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, container.into())),
        ]
    }

    pub(crate) fn mac(&self, container: u8) -> MacAddr {
        MacAddr::for_address(self.id(), self.ips(container)[0])
    }

    pub(crate) fn endpoint(&self, container: u8) -> EndpointId {
        let mut bytes = [self.n; 16];
        bytes[0] = container;
        EndpointId::from(bytes)
    }

    /// Returns the network's desired state on `host`.
    pub(crate) fn on(&self, host: u8, underlay: Underlay) -> OverlayNetwork {
        let remotes =
            self.containers.iter().filter(|(_, at)| **at != host).map(|(&container, &at)| {
                let ips = self.ips(container).into();
                (
                    self.mac(container),
                    RemoteEndpoint { node: node(at), vtep: underlay.vtep(at), ips },
                )
            });
        let ports = self.containers.iter().filter(|(_, at)| **at == host).map(|(&container, _)| {
            let ips = self.ips(container).into();
            (self.endpoint(container), Port { mac: self.mac(container), ips })
        });
        let others: BTreeSet<_> = self.containers.values().filter(|at| **at != host).collect();
        OverlayNetwork {
            id: self.id(),
            name: format!("net{}", self.n).parse().unwrap(),
            transport: match (self.encrypted, self.local) {
                (true, _) => Transport::Sealed,
                (false, true) => Transport::Local,
                (false, false) => Transport::Vxlan {
                    vni: Vni::try_from(4096 + u32::from(self.n)).unwrap(),
                    local: underlay.vtep(host),
                    port: 4789,
                    dont_fragment: false,
                },
            },
            // Encryption adds 32 bytes more overhead than VXLAN.
            mtu: 1500 - underlay.overhead() - if self.encrypted { 32 } else { 0 },
            gateway_mac: MacAddr::for_gateway(self.id()),
            gateways: vec![
                Prefix { ip: IpAddr::from([10, 1, 0, 254]), len: 24 },
                Prefix { ip: "fd00:1::fe".parse().unwrap(), len: 64 },
            ],
            vips: BTreeSet::new(),
            internal: self.internal,
            multicast: self.multicast,
            policy: NetworkPolicy::default(),
            provisional: false,
            remotes: remotes.collect(),
            forwarders: BTreeSet::new(),
            floating: BTreeMap::new(),
            flood: others.into_iter().map(|&at| (node(at), underlay.vtep(at))).collect(),
            ports: ports.collect(),
            uplink: Some(self.uplink()),
            ingress: self.ingress.then(|| IngressRoutes {
                own: node(host),
                routers: self
                    .hosts()
                    .filter(|at| *at != host)
                    .map(|at| (node(at), underlay.vtep(at)))
                    .collect(),
                addresses: [Underlay::V4, Underlay::V6].map(|of| of.vtep(host).ip()).into(),
            }),
        }
    }

    pub(crate) fn uplink(&self) -> Uplink {
        let v4 = |end: u8| Ipv4Addr::new(169, 254, 192, self.n * 2 + end);
        let v6 = |end: u8| {
            Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, u16::from(self.n) * 2 + u16::from(end))
        };
        Uplink {
            v4: Some(AddressPair { host: v4(0), network: v4(1) }),
            v6: Some(AddressPair { host: v6(0), network: v6(1) }),
        }
    }

    pub(crate) fn spec(&self, container: u8, sandbox: &Namespace) -> AttachSpec {
        let [v4, v6] = self.ips(container);
        AttachSpec {
            network: self.id(),
            endpoint: self.endpoint(container),
            sandbox: Sandbox::Path(sandbox.path().to_owned()),
            ifname: None,
            mac: self.mac(container),
            addresses: vec![Prefix { ip: v4, len: 24 }, Prefix { ip: v6, len: 64 }],
            gateways: vec![IpAddr::from([10, 1, 0, 254]), "fe80::1".parse().unwrap()],
            mtu: None,
        }
    }
}

/// Returns the node id of host `n`.
pub(crate) fn node(n: u8) -> NodeId {
    NodeId::from([n; 16])
}

fn uplink_pools() -> UplinkPools {
    let links = vec!["169.254.192.0/18".parse().unwrap(), "fd77::/64".parse().unwrap()];
    UplinkPools { nat_ranges: Vec::new(), links }
}

/// Sends one ping without retries, so that a lost packet fails the test.
pub(crate) fn ping(from: &Namespace, to: IpAddr) -> Result<String, String> {
    attempt(from, &format!("ping -n -c 1 -W 10 {to}"))
}

/// Sends one ping with a one-second timeout, for cases where no reply may come.
pub(crate) fn probe(from: &Namespace, to: IpAddr) -> Result<String, String> {
    attempt(from, &format!("ping -n -c 1 -W 1 {to}"))
}

/// An nftables packet counter on a namespace's bridge. The counter is deleted on drop.
pub(crate) struct PacketCounter<'a> {
    namespace: &'a Namespace,
}

impl<'a> PacketCounter<'a> {
    /// Starts counting the bridged packets in `namespace` that match `filter`.
    pub(crate) fn on(namespace: &'a Namespace, filter: &str) -> Self {
        let script = format!(
            "table bridge tally {{\n chain counted {{\n type filter hook prerouting priority 0;\n {filter} counter\n }}\n}}"
        );
        run(namespace, &format!("printf '%s\\n' '{script}' | nft -f -"));
        Self { namespace }
    }

    pub(crate) fn packets(&self) -> u64 {
        let listing = run(self.namespace, "nft list table bridge tally");
        let words: Vec<_> = listing.split_whitespace().collect();
        let position = words.iter().position(|word| *word == "packets").unwrap();
        words[position + 1].parse().unwrap()
    }
}

impl Drop for PacketCounter<'_> {
    fn drop(&mut self) {
        // Ignore errors, because the namespace may be gone after a panic.
        let _ = attempt(self.namespace, "nft delete table bridge tally");
    }
}
