//! Benchmarks attach and detach latency with 0 and 50 other containers on the host.
//!
//! ```sh
//! cargo run --release -p weft-vxlan --example attach
//! ```
//!
//! Requires root. Runs in temporary namespaces that are deleted on exit.

#![expect(clippy::print_stdout, reason = "the benchmark prints its results")]

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    fs::File,
    net::{IpAddr, Ipv4Addr},
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_model::{EndpointId, MacAddr, NetworkId, Vni};
use weft_vxlan::{
    AddressPair, AttachSpec, Config, DataPlane, Desired, HostRules, Namespace, OverlayNetwork,
    Port, Prefix, Sandbox, Transport, Uplink,
};

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

fn main() -> Outcome<()> {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    let dir = tempfile::tempdir()?;
    mount(Some("tmpfs"), dir.path(), Some("tmpfs"), MsFlags::empty(), none)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(measure(dir.path()))
}

async fn measure(dir: &Path) -> Outcome<()> {
    let host = Host::start(dir)?;
    let sandbox = namespace(dir, "sandbox")?;
    println!("containers  attach: median, p99      detach: median, p99");
    let mut neighbours = Vec::new();
    for count in [0u8, 50] {
        for n in 0..count {
            let neighbour = namespace(dir, &format!("neighbour{n}"))?;
            host.attach(100 + n, &neighbour).await?;
            neighbours.push(neighbour);
        }
        let (mut attach, mut detach) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            attach.push(host.attach(1, &sandbox).await?);
            detach.push(host.detach(1).await?);
        }
        let [attach, detach] = [attach, detach].map(|mut times| {
            times.sort();
            [times[times.len() / 2], times[times.len() * 99 / 100]]
        });
        println!(
            "{count:>10}  {:>14.2?} {:>9.2?}  {:>14.2?} {:>9.2?}",
            attach[0], attach[1], detach[0], detach[1]
        );
    }
    Ok(())
}

/// A host with one network. Like the agent, it updates the desired state on each attach and detach.
struct Host {
    plane: DataPlane,
    desired: watch::Sender<Option<Arc<Desired>>>,
}

impl Host {
    fn start(dir: &Path) -> Outcome<Self> {
        let host = HostRules {
            local: [IpAddr::from([192, 0, 2, 1]).into()].into(),
            ..HostRules::default()
        };
        let networks = [(network_id(), Arc::new(network()?))].into();
        let (desired, followed) =
            watch::channel(Some(Arc::new(Desired { networks, host, ..Desired::default() })));
        let config = Config { runtime_dir: dir.join("run"), ..Config::default() };
        let plane =
            DataPlane::start(config, followed, &TaskTracker::new(), &CancellationToken::new())?;
        Ok(Self { plane, desired })
    }

    async fn attach(&self, n: u8, sandbox: &Namespace) -> Outcome<Duration> {
        let ip = address(n);
        let gateway = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 254));
        let spec = AttachSpec {
            network: network_id(),
            endpoint: endpoint(n),
            sandbox: Sandbox::Path(sandbox.path().to_owned()),
            ifname: None,
            mac: mac(n),
            addresses: vec![Prefix { ip, len: 24 }],
            gateways: vec![gateway],
            mtu: None,
        };
        let since = Instant::now();
        self.plane.attach(spec).await?;
        let taken = since.elapsed();
        let port = Port { mac: mac(n), ips: [ip].into() };
        self.change(|ports| drop(ports.insert(endpoint(n), port)));
        Ok(taken)
    }

    async fn detach(&self, n: u8) -> Outcome<Duration> {
        self.change(|ports| drop(ports.remove(&endpoint(n))));
        let since = Instant::now();
        self.plane.detach(network_id(), endpoint(n)).await?;
        Ok(since.elapsed())
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<EndpointId, Port>)) {
        self.desired.send_modify(|desired| {
            let desired =
                Arc::make_mut(desired.as_mut().expect("the desired state is set at startup"));
            let network =
                desired.networks.get_mut(&network_id()).expect("the benchmark network exists");
            change(&mut Arc::make_mut(network).ports);
        });
    }
}

fn network() -> Outcome<OverlayNetwork> {
    let transport = Transport::Vxlan {
        vni: Vni::try_from(4097)?,
        local: IpAddr::from([192, 0, 2, 1]).into(),
        port: 4789,
        dont_fragment: false,
    };
    let pair = AddressPair {
        host: Ipv4Addr::new(169, 254, 192, 0),
        network: Ipv4Addr::new(169, 254, 192, 1),
    };
    Ok(OverlayNetwork {
        id: network_id(),
        name: "app".parse()?,
        transport,
        mtu: 1450,
        gateway_mac: MacAddr::for_gateway(network_id()),
        gateways: vec![Prefix { ip: [10, 1, 0, 254].into(), len: 24 }],
        vips: BTreeSet::new(),
        internal: false,
        multicast: false,
        policy: Default::default(),
        provisional: false,
        remotes: BTreeMap::new(),
        forwarders: BTreeSet::new(),
        floating: BTreeMap::new(),
        flood: BTreeMap::new(),
        ports: BTreeMap::new(),
        uplink: Some(Uplink { v4: Some(pair), v6: None }),
        ingress: None,
    })
}

/// Creates an empty network namespace, mounted under `dir`.
fn namespace(dir: &Path, name: &str) -> Outcome<Namespace> {
    let path = dir.join(name);
    File::create(&path)?;
    thread::scope(|scope| {
        let made = scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            let none = None::<&str>;
            mount(Some("/proc/thread-self/ns/net"), &path, none, MsFlags::MS_BIND, none)
        });
        made.join().expect("the namespace thread does not panic")
    })?;
    Ok(Namespace::open(path)?)
}

fn network_id() -> NetworkId {
    NetworkId::from([1; 16])
}

fn endpoint(n: u8) -> EndpointId {
    EndpointId::from([n; 16])
}

fn mac(n: u8) -> MacAddr {
    MacAddr::try_from([2, 0, 0, 0, 0, n]).expect("the MAC address is unicast")
}

fn address(n: u8) -> IpAddr {
    IpAddr::from([10, 1, 0, n])
}

const ROUNDS: usize = 100;
