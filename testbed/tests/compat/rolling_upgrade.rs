//! Upgrades three hosts one at a time and rolls them back, under traffic.

mod drain;
mod encryption;
mod findings;
mod idle_cluster;
mod impacts;
mod kernel_state;
mod narrowing;
mod new_connections;
mod random_rollback;
mod routers;

use std::{
    fs,
    io::{self, Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_test_support::server::Server;
use weft_testbed::{
    Container, Host, Lab, PingStream, Stop, eventually, in_network_namespace, pace,
    previous_release,
};

/// Number of plain networks in the test. MAC addresses and VNIs are derived from random network
/// ids, so an incompatibility between two versions may show on only some networks.
const PLAIN_NETWORKS: u16 = 10;
const ENCRYPTED_NETWORKS: u16 = 2;
const PORT: u16 = 80;
const TIMEOUT: Duration = Duration::from_secs(45);
/// A starting agent removes nothing from the kernel for up to this long.
const WARM_UP: Duration = Duration::from_secs(10);

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn upgrade_and_rollback_keep_traffic() -> anyhow::Result<()> {
    let previous = previous_release()?;
    let lab = Lab::builder().hosts(3).build()?;
    let current = fs::read_link(lab.host(1).dir().join("bin/weft"))?;
    lab.hosts().iter().try_for_each(|host| install(host, &previous))?;
    lab.form_cluster()?;

    let (mut containers, mut targets, mut pings) = (Vec::new(), Vec::new(), Vec::new());
    for index in 0..PLAIN_NETWORKS + ENCRYPTED_NETWORKS {
        let network = Network::create(&lab, index)?;
        targets.extend(network.targets(&lab)?);
        containers.push(network);
    }
    wait_until_reachable(&targets)?;
    for network in containers.iter().filter(|network| !network.encrypted) {
        for (from, to) in network.ring()? {
            let name = format!("ping from {} to {to}", from.name());
            pings.push((name, PingStream::start(from, to, Duration::from_millis(50))?));
        }
    }
    let mut connections: Vec<_> = targets.iter().map(Connection::open).collect::<Result<_, _>>()?;

    let upgrades = lab.hosts().iter().map(|host| (host, current.as_path()));
    let rollbacks = lab.hosts().iter().map(|host| (host, previous.as_path()));
    for (step, (host, binary)) in upgrades.chain(rollbacks).enumerate() {
        // These connections must survive the following steps. Each follows a burst, so that the
        // fast path already knows its route.
        for target in targets.iter().take(9) {
            let burst: Vec<_> = (0..64).map(|_| target.connect()).collect::<Result<_, _>>()?;
            connections.push(Connection::open(target)?);
            drop(burst);
        }
        let before = host.status()?["version"].clone();
        replace_agent(host, binary)?;
        let after = host.status()?["version"].clone();
        ensure!(after != before, "both binaries report version {after}");
        lab.wait_all_alive(TIMEOUT)?;
        pace(WARM_UP);
        let context = || format!("after {} went from {before} to {after}", host.name());
        wait_until_reachable(&targets).with_context(context)?;
        attach_new_containers(&lab, host, step).with_context(context)?;
        host.weft("status --all --wait 60s")?.ok().with_context(context)?;
    }

    let mut failures = Vec::new();
    for (target, connection) in
        targets.iter().chain(targets.iter().take(9).cycle()).zip(connections)
    {
        failures.extend(connection.close().err().map(|error| format!("{}: {error}", target.name)));
    }
    for (name, ping) in pings {
        let summary = ping.stop()?;
        if summary.sent == 0 || summary.lost() > 0 {
            failures.push(format!("{name}: {summary:?}"));
        }
    }
    ensure!(failures.is_empty(), "traffic was interrupted:\n{}", failures.join("\n"));
    for host in lab.hosts() {
        host.weft("status --wait 30s")?.ok()?;
    }
    containers[0].follows_changes(&lab)?;
    lab.finish();
    Ok(())
}

/// A network with one echo server per host, and a service with a VIP and a published port.
struct Network {
    name: String,
    encrypted: bool,
    published_port: u16,
    containers: Vec<Container>,
}

impl Network {
    fn create(lab: &Lab, index: u16) -> anyhow::Result<Self> {
        let (name, encrypted) = (format!("net{index}"), index >= PLAIN_NETWORKS);
        let published_port = 8000 + index;
        lab.create_network(&format!("{name} {}", if encrypted { "--encrypted" } else { "" }))?;
        let ports = format!("--port {PORT} -p {published_port}:{PORT}");
        lab.host(1).weft(&format!("service create {name}-web --network {name} {ports}"))?.ok()?;
        let mut containers = Vec::new();
        for (position, host) in (0..).zip(lab.hosts()) {
            let container = host.container(&format!("{name}-{}", host.name()))?;
            // One host has no backend, so its published port always forwards to another host.
            let is_backend = position != index % 3;
            let service = if is_backend { format!("--service {name}-web") } else { String::new() };
            container.attach(&name, &service)?;
            let listener =
                container.inside(|| Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?))?;
            Server::tcp_echo(listener).detach();
            containers.push(container);
        }
        Ok(Self { name, encrypted, published_port, containers })
    }

    /// Pairs each container with the address of the container on the next host.
    fn ring(&self) -> anyhow::Result<Vec<(&Container, IpAddr)>> {
        let pairs = self.containers.iter().zip(self.containers.iter().cycle().skip(1));
        let address = |to: &Container| to.on(&self.name)?.ips().next().context("no address");
        pairs.map(|(from, to)| Ok((from, address(to)?))).collect()
    }

    /// Checks that no program of the newer release still forwards by its last tables.
    fn follows_changes(&self, lab: &Lab) -> anyhow::Result<()> {
        let (name, [client, moved, last]) = (&self.name, &self.containers[..]) else {
            anyhow::bail!("the network does not have three containers");
        };
        let [direct, vip] =
            [0, 1].map(|at| Ok::<_, anyhow::Error>(self.targets(lab)?.swap_remove(at)));
        let (direct, vip) = (direct?, vip?);
        let burst = |to: &Target| (0..64).try_for_each(|_| to.connect().map(drop));
        burst(&direct)?;
        lab.host(1).weft(&format!("policy deny {name} --to {}", moved.name()))?.ok()?;
        eventually(TIMEOUT, "the deny policy applies", || {
            direct.connect().err().context("the client still connects")
        })?;
        // Only the backend on the third host is left to answer.
        lab.host(2).weft(&format!("drain {} --timeout 1s", moved.name()))?;
        eventually(TIMEOUT, "the VIP leads to the other backend", || burst(&vip))?;
        client.reaches(last.name(), TIMEOUT)
    }

    fn targets(&self, lab: &Lab) -> anyhow::Result<Vec<Target>> {
        let mut targets = Vec::new();
        for (from, next) in self.ring()? {
            let service = format!("{}-web", self.name);
            let vip = eventually(TIMEOUT, "the VIP resolves", || from.resolve(&service))?[0];
            for (kind, namespace, address) in [
                ("direct", from.namespace()?, (next, PORT)),
                ("VIP", from.namespace()?, (vip, PORT)),
                (
                    "published",
                    lab.underlay_namespace(),
                    (from.host().address(), self.published_port),
                ),
            ] {
                let name = format!("{kind} connection of {}", from.name());
                targets.push(Target { name, namespace, address: address.into() });
            }
        }
        Ok(targets)
    }
}

/// An echo server's address, and the network namespace to connect from.
struct Target {
    name: String,
    namespace: PathBuf,
    address: SocketAddr,
}

impl Target {
    fn connect(&self) -> anyhow::Result<TcpStream> {
        let connect = || Ok(TcpStream::connect_timeout(&self.address, Duration::from_secs(3))?);
        let mut stream = in_network_namespace(&self.namespace, connect)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        round_trip(&mut stream)?;
        Ok(stream)
    }
}

/// A TCP connection that exchanges a byte every 100 ms until it is closed.
struct Connection {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<io::Result<()>>,
}

impl Connection {
    fn open(target: &Target) -> anyhow::Result<Self> {
        let mut stream = target.connect().context(target.name.clone())?;
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout)
            {
                round_trip(&mut stream)?;
            }
            round_trip(&mut stream)
        });
        Ok(Self { stop, thread })
    }

    fn close(self) -> io::Result<()> {
        drop(self.stop);
        self.thread.join().expect("the client thread does not panic")
    }
}

fn round_trip(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"x")?;
    stream.read_exact(&mut [0])
}

fn wait_until_reachable(targets: &[Target]) -> anyhow::Result<()> {
    targets.iter().try_for_each(|to| eventually(TIMEOUT, &to.name, || to.connect().map(drop)))
}

/// Checks that every host can use a network that `creator` defines now.
fn attach_new_containers(lab: &Lab, creator: &Host, step: usize) -> anyhow::Result<()> {
    let network = format!("step{step}");
    creator.weft(&format!("network create {network}"))?.ok()?;
    let mut containers = Vec::new();
    for host in lab.hosts() {
        let container = host.container(&format!("{network}-{}", host.name()))?;
        eventually(TIMEOUT, "a container attaches", || container.attach(&network, ""))?;
        containers.push(container);
    }
    let mut pairs = containers.iter().zip(containers.iter().cycle().skip(1));
    pairs.try_for_each(|(from, to)| from.reaches(to.name(), TIMEOUT))
}

fn replace_agent(host: &Host, binary: &Path) -> anyhow::Result<()> {
    install(host, binary)?;
    host.stop_agent(Stop::Gracefully)?;
    host.start_agent()
}

fn install(host: &Host, binary: &Path) -> anyhow::Result<()> {
    let link = host.dir().join("bin/weft");
    fs::remove_file(&link)?;
    Ok(symlink(binary, link)?)
}
