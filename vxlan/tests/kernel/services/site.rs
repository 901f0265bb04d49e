use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::Deref,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use weft_desired::{
    Backend, Desired, DesiredServices, Frontend, HostPort, HostPublish, HostServicesStatus,
    NetworkBalance, Pool, UplinkPools,
};
use weft_model::{Family, MacAddr, Protocol, Source, Spread, Vni};
use weft_vxlan::{
    AddressPair, HostRules, IngressRoutes, Namespace, OverlayNetwork, Port, RemoteEndpoint,
    Transport, Uplink,
};

use crate::{
    lab::{self, Settings, StoppedHost},
    services::{
        pair::{
            GATEWAY_PREFIXES, endpoint, eventually, ips, mac, namespace, net, node, run_isolated,
            runtime_builder, spec, vtep,
        },
        traffic::serve,
    },
};

/// Three hosts on one network, each running the container with its number, and an external client.
pub(crate) struct Site {
    pub(crate) hosts: BTreeMap<u8, SiteHost>,
    pub(crate) client: Namespace,
    pub(crate) sandboxes: BTreeMap<u8, Namespace>,
    pub(crate) wire: Namespace,
}

/// The settings of a host's data plane.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Options {
    pub(crate) is_slow: bool,
    pub(crate) has_nat_addresses: bool,
}

/// A published port and its backend containers.
#[derive(Clone, Debug)]
pub(crate) struct PublishedPort {
    pub(crate) port: u16,
    /// The host address to publish on, or `None` for all addresses.
    pub(crate) ip: Option<IpAddr>,
    pub(crate) containers: Vec<u8>,
    pub(crate) source: Source,
    pub(crate) proxied: bool,
    pub(crate) protocols: &'static [Protocol],
}

impl PublishedPort {
    pub(crate) fn new(port: u16, containers: &[u8]) -> Self {
        Self {
            port,
            ip: None,
            containers: containers.into(),
            source: Source::Preserve,
            proxied: false,
            protocols: &[Protocol::Tcp, Protocol::Udp],
        }
    }
}

/// Runs `test` on a new [`Site`] in private namespaces.
pub(crate) fn on_site(test: impl AsyncFnOnce(Site) + Send + 'static) {
    let site = async move |dir: PathBuf| test(Site::new(&dir, Options::default()).await).await;
    run_isolated(runtime_builder(), site);
}

impl Site {
    pub(crate) async fn new(dir: &Path, options: Options) -> Self {
        let wire = lab::wire(dir);
        let join = |name: &str, n: u8| lab::join(dir, name, n, &wire);
        let client = join("client", CLIENT);
        let mut site =
            Self { hosts: BTreeMap::new(), client, sandboxes: BTreeMap::new(), wire: wire.clone() };
        for n in HOSTS {
            let host = join(&format!("host{n}"), n);
            let gate = SiteHost::start(
                StoppedHost {
                    desired: Some(desired(n, options)),
                    ..StoppedHost::new(n, host, dir)
                },
                options,
            );
            let sandbox = namespace(dir, &format!("container{n}"));
            gate.attach(spec(n, &sandbox)).await;
            serve(n, &sandbox, TARGET);
            gate.carries_network().await;
            site.sandboxes.insert(n, sandbox);
            site.hosts.insert(n, gate);
        }
        site
    }

    /// Publishes exactly the given ports on all hosts, and waits until they are applied.
    pub(crate) async fn open(&self, published: &[PublishedPort]) {
        for gate in self.hosts.values() {
            gate.open(published);
        }
        for gate in self.hosts.values() {
            gate.is_open().await;
        }
    }
}

/// Returns the underlay addresses of host `n`.
pub(crate) fn addresses(n: u8) -> [IpAddr; 2] {
    [IpAddr::from([192, 0, 2, n]), IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, n.into()])]
}

/// A host of the site.
pub(crate) struct SiteHost {
    host: lab::Host,
    pub(crate) options: Options,
}

impl Deref for SiteHost {
    type Target = lab::Host;

    fn deref(&self) -> &lab::Host {
        &self.host
    }
}

impl SiteHost {
    fn start(stopped: StoppedHost, options: Options) -> Self {
        let settings = Settings { has_fast_path: !options.is_slow, claims_last: Duration::ZERO };
        Self { host: lab::Host::start(StoppedHost { settings, ..stopped }), options }
    }

    /// Stops the agent without cleanup, runs `meanwhile`, and starts a new agent.
    pub(crate) async fn restart(self, meanwhile: impl AsyncFnOnce()) -> Self {
        let stopped = self.host.crash().await;
        meanwhile().await;
        Self::start(stopped, self.options)
    }

    /// Restarts as if the agent had crashed just after it removed its last port from the host's table.
    pub(crate) async fn restart_without_ports(self) -> Self {
        let (n, namespace) = (self.n, self.namespace.clone());
        let mut stopped = self.host.crash().await;
        lab::run(&namespace, "nft delete table inet weft-publish");
        stopped.desired.as_mut().unwrap().services = services(n, &[]);
        Self::start(stopped, self.options)
    }

    /// Starts another data plane in place of this one, which does not stop first, as in a crash.
    pub(crate) fn supersede(&self, options: Options) -> Self {
        Self::start(self.successor(), options)
    }

    pub(crate) fn network_namespace(&self) -> Namespace {
        self.host.network_namespace(net())
    }

    pub(crate) fn open(&self, published: &[PublishedPort]) {
        let services = services(self.n, published);
        self.desired.send_modify(|desired| {
            Arc::make_mut(desired.as_mut().unwrap()).services = services;
        });
    }

    /// Changes the desired network and services on this host.
    pub(crate) fn change(&self, change: impl FnOnce(&mut OverlayNetwork, &mut NetworkBalance)) {
        self.desired.send_modify(|desired| {
            let desired = Arc::make_mut(desired.as_mut().unwrap());
            let network = desired.networks.get_mut(&net()).unwrap();
            let balance = desired.services.networks.get_mut(&net()).unwrap();
            change(Arc::make_mut(network), Arc::make_mut(balance));
        });
    }

    pub(crate) fn status(&self) -> HostServicesStatus {
        self.plane.status().borrow().services.host.clone()
    }

    /// Waits until the desired services and published ports are applied, except for ports that
    /// other processes own.
    pub(crate) async fn is_open(&self) {
        let wanted = self.desired.borrow().clone().unwrap().services.clone();
        eventually(
            &format!("host {} applies its services and published ports", self.n),
            async || {
                let status = self.plane.status().borrow().services.clone();
                let services =
                    status.networks.get(&net()).and_then(|network| network.applied.clone());
                let services = services.as_ref() == wanted.networks.get(&net());
                if services && status.host.applied.as_ref() == Some(&wanted.host) {
                    Ok(())
                } else {
                    Err(format!("{status:#?}"))
                }
            },
        )
        .await;
    }

    pub(crate) async fn carries_network(&self) {
        let status = self.plane.status();
        let wanted = self.desired.borrow().as_ref().unwrap().networks[&net()].clone();
        eventually("the data plane settles", async || {
            let status = status.borrow().clone();
            match status.networks.get(&net()).and_then(|net| net.in_force.protection.as_ref()) {
                Some(applied) if *applied == wanted => Ok(()),
                _ => Err(format!("{status:#?}")),
            }
        })
        .await;
    }
}

fn desired(n: u8, options: Options) -> Desired {
    let ranges = |texts: [&str; 2]| texts.map(|text| text.parse().unwrap()).to_vec();
    let nat_ranges = if options.has_nat_addresses {
        ranges(["10.119.0.0/16", "fd78::/112"])
    } else {
        Vec::new()
    };
    let links = ranges(["169.254.192.0/18", "fd77::/64"]);
    Desired {
        networks: [(net(), Arc::new(network(n)))].into(),
        host: HostRules {
            local: [vtep(n)].into(),
            vteps: HOSTS.into_iter().filter(|at| *at != n).map(vtep).collect(),
            uplink_pools: UplinkPools { nat_ranges, links },
            ..HostRules::default()
        },
        ..Desired::default()
    }
}

fn services(host: u8, published: &[PublishedPort]) -> DesiredServices {
    let mut frontends = BTreeMap::new();
    let mut publish = HostPublish::default();
    let uplink = uplink();
    let ends = [IpAddr::V4(uplink.v4.unwrap().network), IpAddr::V6(uplink.v6.unwrap().network)];
    for (number, published_port) in (1000..).zip(published) {
        for (index, end) in ends.into_iter().enumerate() {
            let family = Family::of(end);
            if published_port.ip.is_some_and(|ip| Family::of(ip) != family) {
                continue;
            }
            for &protocol in published_port.protocols {
                let port =
                    HostPort { ip: published_port.ip, family, protocol, port: published_port.port };
                let backends = published_port.containers.iter().map(|&container| {
                    let (ip, local) = (ips(container)[index], container == host);
                    let port = Some(TARGET);
                    (
                        endpoint(container),
                        Backend { ip, port, weight: 1, node: node(container), local },
                    )
                });
                let pool = Pool {
                    service: "web".parse().unwrap(),
                    backends: backends.collect(),
                    spread: Spread::Hash,
                    affinity: None,
                    source: published_port.source,
                };
                let ports = match (published_port.proxied, protocol) {
                    (true, Protocol::Tcp) => &mut publish.proxies,
                    _ => &mut publish.ports,
                };
                ports.insert(port, SocketAddr::new(end, number));
                let frontend = Frontend { ip: end, protocol, port: Some(number) };
                frontends.insert(frontend, Arc::new(pool));
            }
        }
    }
    let balance = NetworkBalance {
        gateway_mac: MacAddr::for_gateway(net()),
        gateways: GATEWAY_PREFIXES.into(),
        frontends,
        silent: BTreeMap::new(),
    };
    DesiredServices { networks: [(net(), Arc::new(balance))].into(), host: Arc::new(publish) }
}

fn uplink() -> Uplink {
    let v4 = |end| Ipv4Addr::new(169, 254, 192, end);
    Uplink {
        v4: Some(AddressPair { host: v4(0), network: v4(1) }),
        v6: Some(AddressPair {
            host: "fd77::".parse().unwrap(),
            network: "fd77::1".parse().unwrap(),
        }),
    }
}

fn network(host: u8) -> OverlayNetwork {
    let others: BTreeSet<_> = HOSTS.into_iter().filter(|n| *n != host).collect();
    let remotes = others
        .iter()
        .map(|&n| (mac(n), RemoteEndpoint { node: node(n), vtep: vtep(n), ips: ips(n).into() }));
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
        gateways: GATEWAY_PREFIXES.into(),
        vips: BTreeSet::new(),
        internal: false,
        multicast: false,
        policy: Default::default(),
        provisional: false,
        remotes: remotes.collect(),
        forwarders: BTreeSet::new(),
        floating: BTreeMap::new(),
        flood: BTreeMap::new(),
        ports: [(endpoint(host), Port { mac: mac(host), ips: ips(host).into() })].into(),
        uplink: Some(uplink()),
        ingress: Some(IngressRoutes {
            own: node(host),
            routers: others.iter().map(|&n| (node(n), vtep(n))).collect(),
            addresses: addresses(host).into(),
        }),
    }
}

/// The port that the containers listen on.
pub(crate) const TARGET: u16 = 80;
const HOSTS: [u8; 3] = [1, 2, 3];
pub(crate) const CLIENT: u8 = 9;
