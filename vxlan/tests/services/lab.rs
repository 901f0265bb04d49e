use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tokio::{runtime::Builder, sync::watch};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};
use weft_desired::{
    Backend, Desired, DesiredServices, Frontend, NetworkBalance, NetworkServicesStatus, Pool,
};
use weft_model::{EndpointId, MacAddr, NetworkId, NodeId, Protocol, Source, Spread, Vni, VtepAddr};
use weft_vxlan::{
    AttachSpec, DataPlane, HostRules, Namespace, OverlayNetwork, Port, Prefix, RemoteEndpoint,
    Sandbox, Transport, namespace_name,
};

/// The isolation helpers of the kernel tests.
#[path = "../kernel/isolation.rs"]
mod isolation;

pub(crate) use isolation::{at, attempt, eventually, namespace, run, run_isolated};

/// Two directly connected hosts that share one network.
///
/// ```text
///   containers 1.. ── br0 ─ vx0 ┄┄ host 1 ─ eth0 ───── eth0 ─ host 2 ┄┄ vx0 ─ br0 ── containers 11..
/// ```
pub(crate) struct Lab {
    dir: PathBuf,
    pub(crate) one: Host,
    pub(crate) two: Host,
    sandboxes: BTreeMap<u8, Namespace>,
}

/// Runs `test` in private namespaces, with two hosts and the given containers.
pub(crate) fn in_lab(containers: &'static [u8], test: impl AsyncFnOnce(Lab) + Send + 'static) {
    run_isolated(runtime_builder(), async move |dir| test(Lab::new(dir, containers).await).await);
}

/// Returns a multi-threaded runtime builder, so that the data plane keeps running while a test
/// blocks on I/O.
pub(crate) fn runtime_builder() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1);
    builder
}

impl Lab {
    async fn new(dir: PathBuf, containers: &[u8]) -> Self {
        let namespaces = [1, 2].map(|n| namespace(&dir, &format!("host{n}")));
        let path = at(&namespaces[1]);
        run(&namespaces[0], &format!("ip link add eth0 type veth peer name eth0 netns {path}"));
        for (namespace, n) in namespaces.iter().zip(1..) {
            run(namespace, &format!("ip addr add 192.0.2.{n}/24 dev eth0; ip link set eth0 up"));
        }
        let [one, two] = namespaces;
        let one = Host::start(StoppedHost::new(1, one, dir.join("run1")));
        let two = Host::start(StoppedHost::new(2, two, dir.join("run2")));
        let mut lab = Self { dir, one, two, sandboxes: BTreeMap::new() };
        for host in [&lab.one, &lab.two] {
            host.desired.send_replace(Some(Arc::new(Desired {
                networks: [(net(), Arc::new(network(host.n, containers)))].into(),
                host: HostRules {
                    local: [vtep(host.n)].into(),
                    vteps: [vtep(3 - host.n)].into(),
                    ..HostRules::default()
                },
                ..Desired::default()
            })));
        }
        for &container in containers {
            let sandbox = namespace(&lab.dir, &format!("container{container}"));
            let spec = spec(container, &sandbox);
            let host = lab.host(host_of(container));
            host.plane.attach(spec).await.unwrap_or_else(|error| panic!("{error:?}"));
            lab.sandboxes.insert(container, sandbox);
        }
        for host in [&lab.one, &lab.two] {
            host.carries_network().await;
        }
        lab
    }

    pub(crate) fn host(&self, n: u8) -> &Host {
        if n == 1 { &self.one } else { &self.two }
    }

    pub(crate) fn sandbox(&self, container: u8) -> &Namespace {
        &self.sandboxes[&container]
    }

    /// Sets `balance` on both hosts and waits until it is applied.
    pub(crate) async fn serve(&self, balance: &NetworkBalance) {
        for host in [&self.one, &self.two] {
            host.serve(balance).await;
        }
    }
}

/// A host with a running data plane.
pub(crate) struct Host {
    pub(crate) n: u8,
    namespace: Namespace,
    runtime_dir: PathBuf,
    desired: watch::Sender<Option<Arc<Desired>>>,
    pub(crate) plane: DataPlane,
    tracker: TaskTracker,
    stop: DropGuard,
}

/// The state that survives a host's agent, from which a new agent can start.
struct StoppedHost {
    n: u8,
    namespace: Namespace,
    runtime_dir: PathBuf,
    desired: Option<Arc<Desired>>,
}

impl StoppedHost {
    fn new(n: u8, namespace: Namespace, runtime_dir: PathBuf) -> Self {
        Self { n, namespace, runtime_dir, desired: Some(Arc::default()) }
    }
}

impl Host {
    fn start(StoppedHost { n, namespace, runtime_dir, desired }: StoppedHost) -> Self {
        let (desired, followed) = watch::channel(desired);
        let (tracker, stop) = (TaskTracker::new(), CancellationToken::new());
        // A long resync interval ensures that repairs are triggered by notifications.
        let resync = Duration::from_secs(600);
        let config = weft_vxlan::Config {
            runtime_dir: runtime_dir.clone(),
            host: Some(namespace.clone()),
            resync,
            ..weft_vxlan::Config::default()
        };
        let plane = DataPlane::start(config, followed, &tracker, &stop).unwrap();
        let stop = stop.drop_guard();
        Self { n, namespace, runtime_dir, desired, plane, tracker, stop }
    }

    /// Stops the agent without cleanup, then starts a new agent with `balance` as its desired
    /// services.
    pub(crate) async fn restart(self, balance: &NetworkBalance) -> Self {
        let Self { n, namespace, runtime_dir, desired, plane, tracker, stop } = self;
        drop((plane, stop));
        tracker.close();
        tracker.wait().await;
        let mut before = desired.borrow().clone().map(Arc::unwrap_or_clone).unwrap();
        before.services = services(balance);
        let desired = Some(Arc::new(before));
        Self::start(StoppedHost { n, namespace, runtime_dir, desired })
    }

    pub(crate) fn network_namespace(&self) -> Namespace {
        Namespace::open(self.runtime_dir.join(namespace_name(net()))).unwrap()
    }

    async fn carries_network(&self) {
        let status = self.plane.status();
        let wanted = self.desired.borrow().clone().unwrap();
        eventually("the data plane settles", async || {
            let status = status.borrow().clone();
            let reached =
                status.networks.get(&net()).and_then(|net| net.in_force.forwarding.clone());
            if reached.as_ref() == wanted.networks.get(&net()) {
                Ok(())
            } else {
                Err(format!("{status:#?}"))
            }
        })
        .await;
    }

    pub(crate) async fn serve(&self, balance: &NetworkBalance) {
        let services = services(balance);
        let balance = Arc::clone(&services.networks[&net()]);
        self.follow(services);
        self.serves(&balance).await;
    }

    pub(crate) async fn serves(&self, balance: &NetworkBalance) {
        eventually(&format!("host {} applies the services", self.n), async || {
            let status = self.status();
            if status.applied.as_deref() == Some(balance) {
                Ok(())
            } else {
                Err(format!("{status:?}"))
            }
        })
        .await;
    }

    /// Removes all services from the desired state.
    pub(crate) fn withdraw(&self) {
        self.follow(DesiredServices::default());
    }

    fn follow(&self, services: DesiredServices) {
        self.desired.send_modify(|desired| {
            Arc::make_mut(desired.as_mut().unwrap()).services = services;
        });
    }

    pub(crate) fn status(&self) -> NetworkServicesStatus {
        self.plane.status().borrow().services.networks.get(&net()).cloned().unwrap_or_default()
    }
}

fn services(balance: &NetworkBalance) -> DesiredServices {
    DesiredServices {
        networks: [(net(), Arc::new(balance.clone()))].into(),
        ..DesiredServices::default()
    }
}

/// A test service, offered over TCP and UDP on both VIPs.
#[derive(Clone, Debug)]
pub(crate) struct Service {
    pub(crate) port: Option<u16>,
    pub(crate) target: Option<u16>,
    /// The weight of each backend, by container number.
    pub(crate) backends: BTreeMap<u8, u16>,
    pub(crate) spread: Spread,
    pub(crate) affinity: Option<Duration>,
}

impl Service {
    pub(crate) fn new(port: u16, target: u16, containers: &[u8]) -> Self {
        Self {
            port: Some(port),
            target: Some(target),
            backends: containers.iter().map(|container| (*container, 1)).collect(),
            spread: Spread::Hash,
            affinity: None,
        }
    }

    /// Returns the service's desired state on `host`.
    pub(crate) fn balance(&self, host: u8) -> NetworkBalance {
        let mut frontends = BTreeMap::new();
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            for (index, ip) in VIPS.into_iter().enumerate() {
                let backends = self.backends.iter().map(|(&container, &weight)| {
                    let ip = ips(container)[index];
                    let (node, local) = (node(host_of(container)), host_of(container) == host);
                    let port = self.target;
                    (endpoint(container), Backend { ip, port, weight, node, local })
                });
                let pool = Pool {
                    service: "web".parse().unwrap(),
                    backends: backends.collect(),
                    spread: self.spread,
                    affinity: self.affinity,
                    source: Source::Preserve,
                };
                frontends.insert(Frontend { ip, protocol, port: self.port }, Arc::new(pool));
            }
        }
        NetworkBalance {
            gateway_mac: MacAddr::for_gateway(net()),
            gateways: GATEWAYS.into(),
            frontends,
            silent: BTreeMap::new(),
        }
    }
}

pub(crate) fn net() -> NetworkId {
    NetworkId::from([7; 16])
}

pub(crate) const VIPS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(10, 1, 0, 200)), IpAddr::V6(v6(200))];
pub(crate) const GATEWAYS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(10, 1, 0, 254)), IpAddr::V6(v6(254))];

const fn v6(last: u16) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, last)
}

fn network(host: u8, containers: &[u8]) -> OverlayNetwork {
    let (here, there): (Vec<u8>, Vec<u8>) =
        containers.iter().partition(|container| host_of(**container) == host);
    let remotes = there.iter().map(|&container| {
        let at = host_of(container);
        (
            mac(container),
            RemoteEndpoint { node: node(at), vtep: vtep(at), ips: ips(container).into() },
        )
    });
    let ports = here.iter().map(|&container| {
        (endpoint(container), Port { mac: mac(container), ips: ips(container).into() })
    });
    OverlayNetwork {
        id: net(),
        name: "app".parse().unwrap(),
        transport: Transport::Vxlan {
            vni: Vni::try_from(4097).unwrap(),
            local: vtep(host),
            port: 4789,
            dont_fragment: false,
        },
        mtu: 1450,
        gateway_mac: MacAddr::for_gateway(net()),
        gateways: GATEWAYS.map(|ip| Prefix { ip, len: if ip.is_ipv4() { 24 } else { 64 } }).into(),
        vips: VIPS.into(),
        internal: true,
        multicast: false,
        policy: Default::default(),
        provisional: false,
        remotes: remotes.collect(),
        forwarders: BTreeSet::new(),
        floating: BTreeMap::new(),
        flood: BTreeMap::new(),
        ports: ports.collect(),
        uplink: None,
        ingress: None,
    }
}

pub(crate) fn spec(container: u8, sandbox: &Namespace) -> AttachSpec {
    let [v4, v6] = ips(container);
    AttachSpec {
        network: net(),
        endpoint: endpoint(container),
        sandbox: Sandbox::Path(sandbox.path().to_owned()),
        ifname: None,
        mac: mac(container),
        addresses: vec![Prefix { ip: v4, len: 24 }, Prefix { ip: v6, len: 64 }],
        gateways: vec![GATEWAYS[0], "fe80::1".parse().unwrap()],
        mtu: None,
    }
}

pub(crate) fn ips(container: u8) -> [IpAddr; 2] {
    [IpAddr::from([10, 1, 0, container]), IpAddr::V6(v6(container.into()))]
}

pub(crate) fn endpoint(container: u8) -> EndpointId {
    let mut bytes = [0x5a; 16];
    bytes[0] = container;
    EndpointId::from(bytes)
}

fn host_of(container: u8) -> u8 {
    if container < 10 { 1 } else { 2 }
}

pub(crate) fn mac(container: u8) -> MacAddr {
    MacAddr::for_address(net(), ips(container)[0])
}

pub(crate) fn node(n: u8) -> NodeId {
    NodeId::from([n; 16])
}

pub(crate) fn vtep(n: u8) -> VtepAddr {
    IpAddr::from([192, 0, 2, n]).into()
}
