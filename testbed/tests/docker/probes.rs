//! Runs one table of probes on a Docker bridge, on a new weft network and on one without host
//! access, as networks from before 0.6.0 are. The differences must be those that the Docker guide lists.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, SocketAddr},
    os::unix::fs::symlink,
    panic::resume_unwind,
    path::Path,
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    By, Container, Docker, Echo, Engine as _, Lab, Stop, eventually, previous_release,
};

use self::{Client::*, Outcome::*, Target::*};

const GUIDE: &str = include_str!("../../../docs/guides/docker.md");
const TIMEOUT: Duration = Duration::from_mins(1);
const PORT: u16 = 7000;
const HOST_V6: &str = "fd98::11";

/// Each probe, with its outcome on a bridge and the title that a difference has in the guide.
const PROBES: [(Client, Target, Outcome, &str); 21] = [
    (Neighbour, Address, Open, "Access from a container"),
    (Neighbour, Port, AsGateway, "Published ports"),
    (Neighbour, HostServer, Open, "Servers of the host"),
    (Neighbour, ServerAtGateway, Open, "Gateway address"),
    (Neighbour, PortOnGateway, AsGateway, "`-p` on the gateway's address"),
    (Neighbour, PortOnDocker0, AsGateway, "Published ports"),
    (Host, Address, AsGateway, "Access from the host"),
    (Host, Vip, Closed, "Isolation"),
    (Host, PortOnLoopback, AsGateway, "Address of a proxy on the host"),
    (Host, PortOnGateway, AsGateway, "`-p` on the gateway's address"),
    (Host, ListedPort, AsGateway, "`docker port`"),
    (OtherBridge, Address, Closed, "Isolation"),
    (OtherBridge, Port, AsGateway, "Published ports"),
    (OtherBridge, LoopbackPortAtHost, Closed, "Isolation"),
    (OtherWeft, Address, Closed, "Isolation"),
    (OtherWeft, LoopbackPortAtHost, Closed, "Isolation"),
    (Outside, Address, Closed, "Isolation"),
    (Outside, Port, Open, "Published ports"),
    (Outside, LoopbackPortAtHost, Closed, "Isolation"),
    (Outside, PortOverIpv6, AsGateway, "IPv6 visitors of a port"),
    (Host, PortOverIpv6, AsGateway, "IPv6 visitors of a port"),
];

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Client {
    Neighbour,
    Host,
    OtherBridge,
    OtherWeft,
    Outside,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Target {
    /// A port that is not published, at the container's address.
    Address,
    /// The same port at the VIP of its service. A bridge has no such address.
    Vip,
    Port,
    PortOverIpv6,
    PortOnLoopback,
    PortOnGateway,
    PortOnDocker0,
    LoopbackPortAtHost,
    /// The port that `docker port` prints.
    ListedPort,
    HostServer,
    ServerAtGateway,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Outcome {
    Closed,
    Open,
    /// The server sees the network's gateway as its client.
    AsGateway,
}

type Outcomes = BTreeMap<(Client, Target), Outcome>;

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn only_listed_probes_differ_and_an_upgrade_opens_nothing() -> anyhow::Result<()> {
    let previous = previous_release()?;
    let lab = Lab::builder().hosts(1).build()?;
    let (host, link) = (lab.host(1), lab.host(1).dir().join("bin/weft"));
    let current = fs::read_link(&link)?;
    let install = |binary: &Path| fs::remove_file(&link).and_then(|()| symlink(binary, &link));
    let restart = |binary: &Path| {
        install(binary)?;
        host.stop_agent(Stop::Gracefully)?;
        host.start_agent()
    };
    install(&previous)?;
    lab.form_cluster()?;
    host.sh(&format!("ip address add {HOST_V6}/64 dev eth0 nodad"))?;
    let route = format!("ip route add 10.81.0.0/16 via {}", host.address());
    lab.underlay_sh(&format!("ip address add fd98::1/64 dev br0 nodad; {route}"))?;
    let docker = Docker::start_with(&lab, 1, &["--userland-proxy=true"])?;
    let _server = Echo::start(&Container::running(host, "host", 1), PORT)?;
    docker.create_network("-o weft.gateway=true --ipv6 other")?;
    docker.container("on-weft", "--network other -p 8000:7000")?;
    docker.container("on-bridge", "")?;

    let bridge = Site::start(&lab, &docker, "plain", 1)?;
    let reference = Outcomes::from(PROBES.map(|(from, to, outcome, _)| ((from, to), outcome)));
    bridge.shows(&reference)?;
    // Docker gives host access only to a network that it creates itself.
    lab.create_network("old --subnet 10.81.2.0/24")?;
    let old = Site::start(&lab, &docker, "old", 2)?;
    let before = eventually(TIMEOUT, "the probes agree twice", || {
        let outcomes = old.probe()?;
        ensure!(outcomes == old.probe()? && outcomes[&(Outside, Port)] == Open, "{outcomes:?}");
        Ok(outcomes)
    })?;
    ensure!((before[&(Host, Address)], before[&(Host, PortOnLoopback)]) == (Closed, Open));

    restart(&current)?;
    let new = Site::start(&lab, &docker, "new", 3)?;
    let listed = listed_differences();
    ensure!(listed.iter().all(|it| PROBES.iter().any(|probe| probe.3 == *it)), "{listed:?}");
    let expected = Outcomes::from(PROBES.map(|(from, to, outcome, title)| {
        ((from, to), if listed.contains(title) { Closed } else { outcome })
    }));
    new.shows(&expected)?;
    host.weft("network update old --docker")?.ok()?;
    old.shows(&before)?;
    follow_remedies(&new)?;

    restart(&previous)?;
    new.shows(&expected)?;
    old.shows(&before)?;
    drop((bridge, old, new));
    lab.finish();
    Ok(())
}

/// Returns the titles in the guide's table of requests that need another form on weft.
fn listed_differences() -> BTreeSet<&'static str> {
    let table = GUIDE.lines().skip_while(|line| !line.ends_with("| Affects | Remedy |")).skip(2);
    table.map_while(|row| row.split('|').nth(1)).map(str::trim).collect()
}

/// Checks that `weft trace` explains the listed differences, and that their remedies work.
/// [`PortOnDocker0`] is one too.
fn follow_remedies(site: &Site<'_>) -> anyhow::Result<()> {
    let (docker, host, gateway) = (site.docker, site.docker.host(), site.gateway());
    for (route, advice) in [
        (format!("new-peer {gateway}:{PORT}"), "host.docker.internal:7000"),
        (format!("new-peer {gateway}:{}", site.port(2)), "docker0"),
        (format!("h1 {gateway}:{}", site.port(2)), "docker0"),
        (format!("on-weft [{HOST_V6}]:{}", site.port(0)), "network with IPv6"),
        (format!("h1 old-web:{PORT}"), "weft expose old"),
    ] {
        let ran = host.weft(&format!("trace {route}"))?;
        let text = ran.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(ran.code == 5 && text.contains(advice), "{ran}");
    }
    let peer = docker.process("new-peer")?.namespace()?;
    for (name, server) in [("host.docker.internal", "host"), ("new-web", "new-web")] {
        let ip = *docker.resolve("new-peer", name)?.first().context("no address")?;
        ensure!(By::Tcp.request(&peer, (ip, PORT).into())?.name == server);
    }
    let port = public_port(&host.weft("port new-web 7000/tcp")?.ok()?).context("no port")?;
    By::Tcp.request(&host.namespace()?, ([127, 0, 0, 1], port).into())?;
    docker.create_network("listed")?;
    docker.container("listed", "--network listed -p 8001:7000")?;
    ensure!(public_port(&docker.run("port listed")?) == Some(8001));
    let _dual_stack = Echo::start(&docker.process("on-weft")?, PORT)?;
    By::Tcp.request(&site.lab.underlay_namespace(), SocketAddr::new(HOST_V6.parse()?, 8000))?;
    Ok(())
}

fn public_port(listing: &str) -> Option<u16> {
    listing.lines().find_map(|line| line.split_once("0.0.0.0:")?.1.parse().ok())
}

/// A network with the containers `NAME-web` and `NAME-peer`. The first network is the bridge.
struct Site<'a> {
    lab: &'a Lab,
    docker: &'a Docker,
    name: &'static str,
    number: u8,
    docker0: IpAddr,
    servers: Vec<Echo>,
}

impl<'a> Site<'a> {
    fn start(
        lab: &'a Lab,
        docker: &'a Docker,
        name: &'static str,
        number: u8,
    ) -> anyhow::Result<Self> {
        let format = "{{.NetworkSettings.Networks.bridge.Gateway}}";
        let docker0 = docker.run(&format!("inspect -f {format} on-bridge"))?.parse()?;
        let mut site = Self { lab, docker, name, number, docker0, servers: Vec::new() };
        let network = format!("--subnet 10.81.{number}.0/24 {name}");
        if number == 1 {
            docker.run(&format!("network create {network}"))?;
        } else {
            docker.create_network(&format!(
                "-o weft.gateway=true -o weft.network={name} {network}"
            ))?;
            let vip =
                format!("service create {name}-pool --network {name} --vip 10.81.{number}.200");
            docker.host().weft(&vip)?.ok()?;
            // An unrelated published service must not change the address that `-p` shows.
            let service = format!("service create {name} --network {name} -p {}:80", site.port(9));
            docker.host().weft(&service)?.ok()?;
        }
        let mut options = format!("--network {name}");
        docker.container(&format!("{name}-peer"), &options)?;
        options += &format!(" -l weft.service={name}-pool -p {}:{PORT}", site.port(0));
        for (n, ip) in (1..).zip([[127, 0, 0, 1].into(), site.gateway(), docker0]) {
            options += &format!(" -p {ip}:{}:{PORT}", site.port(n));
        }
        let web = format!("{name}-web");
        docker.container(&web, &options)?;
        for port in [PORT, PORT + 1] {
            site.servers.push(Echo::start(&docker.process(&web)?, port)?);
        }
        Ok(site)
    }

    fn gateway(&self) -> IpAddr {
        [10, 81, self.number, 1].into()
    }

    fn port(&self, n: u16) -> u16 {
        8000 + 10 * u16::from(self.number) + n
    }

    fn shows(&self, expected: &Outcomes) -> anyhow::Result<()> {
        eventually(TIMEOUT, &format!("network {} has the expected outcomes", self.name), || {
            let mut wrong = self.probe()?;
            wrong.retain(|probe, outcome| expected[probe] != *outcome);
            ensure!(wrong.is_empty(), "unexpected: {wrong:?}");
            Ok(())
        })
    }

    /// Runs all probes at once, because each closed one may take a second.
    fn probe(&self) -> anyhow::Result<Outcomes> {
        thread::scope(|scope| {
            let runs = PROBES.map(|(from, to, ..)| {
                scope.spawn(move || self.outcome(from, to).map(|outcome| ((from, to), outcome)))
            });
            runs.into_iter().map(|run| run.join().unwrap_or_else(|it| resume_unwind(it))).collect()
        })
    }

    fn outcome(&self, from: Client, to: Target) -> anyhow::Result<Outcome> {
        let Self { lab, docker, name, .. } = *self;
        let namespace = match from {
            Neighbour => docker.process(&format!("{name}-peer"))?.namespace()?,
            Host => docker.host().namespace()?,
            OtherBridge => docker.process("on-bridge")?.namespace()?,
            OtherWeft => docker.process("on-weft")?.namespace()?,
            Outside => lab.underlay_namespace(),
        };
        let (host, loopback) = (docker.host().address(), IpAddr::from([127, 0, 0, 1]));
        let target = match to {
            Address => (docker.address(&format!("{name}-web"), name)?, PORT + 1),
            Vip => ([10, 81, self.number, 200].into(), PORT + 1),
            Port => (host, self.port(0)),
            PortOverIpv6 => (HOST_V6.parse()?, self.port(0)),
            PortOnLoopback => (loopback, self.port(1)),
            PortOnGateway => (self.gateway(), self.port(2)),
            PortOnDocker0 => (self.docker0, self.port(3)),
            LoopbackPortAtHost => (host, self.port(1)),
            ListedPort => match public_port(&docker.run(&format!("port {name}-web"))?) {
                Some(port) => (loopback, port),
                None => return Ok(Closed),
            },
            HostServer => (host, PORT),
            ServerAtGateway => (self.gateway(), PORT),
        };
        Ok(match By::Tcp.ask(&namespace, target.into()) {
            Ok(answer) if answer.client == self.gateway() => AsGateway,
            Ok(_) => Open,
            Err(_) => Closed,
        })
    }
}
