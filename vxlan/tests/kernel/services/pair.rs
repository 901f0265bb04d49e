//! Two hosts with one network, and the services on it.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::Deref,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tokio::runtime::Builder;
use weft_desired::{
    Backend, DesiredServices, Frontend, NetworkBalance, NetworkServicesStatus, Pool,
};
use weft_model::{EndpointId, MacAddr, NetworkId, Protocol, Source, Spread, VtepAddr};
use weft_vxlan::{AttachSpec, HostRules, Namespace, OverlayNetwork, Prefix};

use crate::lab::{self, Net, StoppedHost, Underlay};
pub(crate) use crate::{
    isolation::{at, attempt, eventually, namespace, run, run_isolated},
    lab::node,
};

/// Two directly connected hosts that share one network.
///
/// ```text
///   containers 1.. ── br0 ─ vx0 ┄┄ host 1 ─ eth0 ───── eth0 ─ host 2 ┄┄ vx0 ─ br0 ── containers 11..
/// ```
pub(crate) struct Pair {
    dir: PathBuf,
    pub(crate) one: Host,
    pub(crate) two: Host,
    sandboxes: BTreeMap<u8, Namespace>,
}

/// Runs `test` in private namespaces, with two hosts and the given containers.
pub(crate) fn on_pair(containers: &'static [u8], test: impl AsyncFnOnce(Pair) + Send + 'static) {
    run_isolated(runtime_builder(), async move |dir| test(Pair::new(dir, containers).await).await);
}

/// Returns a multi-threaded runtime builder, so that the data plane keeps running while a test
/// blocks on I/O.
pub(crate) fn runtime_builder() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(1);
    builder
}

impl Pair {
    async fn new(dir: PathBuf, containers: &[u8]) -> Self {
        let namespaces = [1, 2].map(|n| namespace(&dir, &format!("host{n}")));
        let path = at(&namespaces[1]);
        run(&namespaces[0], &format!("ip link add eth0 type veth peer name eth0 netns {path}"));
        for (namespace, n) in namespaces.iter().zip(1..) {
            run(namespace, &format!("ip addr add 192.0.2.{n}/24 dev eth0; ip link set eth0 up"));
        }
        let [one, two] = namespaces;
        let [one, two] = [(1, one), (2, two)]
            .map(|(n, it)| Host(lab::Host::start(StoppedHost::new(n, it, &dir))));
        let mut pair = Self { dir, one, two, sandboxes: BTreeMap::new() };
        for host in [&pair.one, &pair.two] {
            host.desire(|desired| {
                desired.networks.insert(net(), Arc::new(network(host.n, containers)));
                let (local, vteps) = ([vtep(host.n)].into(), [vtep(3 - host.n)].into());
                desired.host = HostRules { local, vteps, ..HostRules::default() };
            });
        }
        for &container in containers {
            let sandbox = namespace(&pair.dir, &format!("container{container}"));
            let spec = spec(container, &sandbox);
            let host = pair.host(host_of(container));
            host.attach(spec).await;
            pair.sandboxes.insert(container, sandbox);
        }
        for host in [&pair.one, &pair.two] {
            host.forwards(net()).await;
        }
        pair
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

/// A host of the pair.
pub(crate) struct Host(lab::Host);

impl Deref for Host {
    type Target = lab::Host;

    fn deref(&self) -> &lab::Host {
        &self.0
    }
}

impl Host {
    /// Stops the agent without cleanup, then starts a new agent with `balance` as its desired
    /// services.
    pub(crate) async fn restart(self, balance: &NetworkBalance) -> Self {
        let mut stopped = self.0.crash().await;
        stopped.desired.as_mut().unwrap().services = services(balance);
        Self(lab::Host::start(stopped))
    }

    pub(crate) fn network_namespace(&self) -> Namespace {
        self.0.network_namespace(net())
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
        self.desire(|desired| desired.services = services);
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
            gateways: GATEWAY_PREFIXES.into(),
            frontends,
            silent: BTreeMap::new(),
        }
    }
}

pub(crate) fn net() -> NetworkId {
    app(&[]).id()
}

pub(crate) const VIPS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(10, 1, 0, 200)), IpAddr::V6(v6(200))];
pub(crate) const GATEWAYS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(10, 1, 0, 254)), IpAddr::V6(v6(254))];
pub(crate) const GATEWAY_PREFIXES: [Prefix; 2] =
    [Prefix { ip: GATEWAYS[0], len: 24 }, Prefix { ip: GATEWAYS[1], len: 64 }];

const fn v6(last: u16) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, last)
}

/// Returns the network with `containers`.
fn app(containers: &[u8]) -> Net {
    Net::new(7, &containers.iter().map(|it| (*it, host_of(*it))).collect::<Vec<_>>())
}

fn network(host: u8, containers: &[u8]) -> OverlayNetwork {
    let plain = app(containers).on(host, Underlay::V4);
    OverlayNetwork { vips: VIPS.into(), flood: BTreeMap::new(), uplink: None, ..plain }
}

pub(crate) fn spec(container: u8, sandbox: &Namespace) -> AttachSpec {
    app(&[]).spec(container, sandbox)
}

pub(crate) fn ips(container: u8) -> [IpAddr; 2] {
    app(&[]).ips(container)
}

pub(crate) fn endpoint(container: u8) -> EndpointId {
    app(&[]).endpoint(container)
}

pub(crate) fn mac(container: u8) -> MacAddr {
    app(&[]).mac(container)
}

pub(crate) fn vtep(n: u8) -> VtepAddr {
    Underlay::V4.vtep(n)
}

fn host_of(container: u8) -> u8 {
    if container < 10 { 1 } else { 2 }
}
