//! Published service ports: every host forwards to every backend and preserves the client address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Answer, By, Container, Echo, Lab, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);
/// The port on which the containers listen. `PORT` is the published port on the hosts.
const TARGET: u16 = 7000;
const PORT: u16 = 8080;

/// Three hosts, each with a backend of the service `web`, and a client outside the cluster.
struct Site {
    lab: Lab,
    backends: Vec<(Container, Echo)>,
    client: PathBuf,
}

impl Site {
    fn build(create: &str, publish: &str) -> anyhow::Result<Self> {
        let lab = Lab::cluster(3)?;
        lab.create_network(&format!("app --subnet 10.40.0.0/24 --subnet fd00:40::/64 {create}"))?;
        lab.underlay_sh("ip address add fd98::1/64 dev br0 nodad")?;
        for (index, host) in (1..).zip(lab.hosts()) {
            host.sh(&format!("ip address add fd98::1{index}/64 dev eth0 nodad"))?;
        }
        lab.host(1).weft("service create web --network app --vip none")?.ok()?;
        for protocol in ["tcp", "udp"] {
            let place = format!("--port {PORT} --protocol {protocol} {publish}");
            lab.host(1).weft(&format!("publish web {TARGET} {place}"))?.ok()?;
        }
        let backends = (1..=3).map(|index| backend(&lab, index, &format!("web{index}")));
        let backends = backends.collect::<anyhow::Result<_>>()?;
        let client = lab.underlay_namespace();
        Ok(Self { lab, backends, client })
    }

    /// Returns the IPv4 and IPv6 socket addresses of the published port on host `index`.
    fn targets(&self, index: u8) -> [SocketAddr; 2] {
        let v6 = format!("fd98::1{index}").parse().expect("the IPv6 address should be valid");
        [self.lab.host(index).address(), v6].map(|ip: IpAddr| SocketAddr::new(ip, PORT))
    }

    /// Opens `times` connections, which must all succeed, and counts the replies per backend and
    /// per observed client address.
    fn spread(&self, by: By, target: SocketAddr, times: u32) -> anyhow::Result<Spread> {
        let mut spread = Spread::default();
        for _ in 0..times {
            let Answer { name, client } = by.request(&self.client, target)?;
            *spread.names.entry(name).or_default() += 1;
            *spread.clients.entry(client).or_default() += 1;
        }
        Ok(spread)
    }

    /// Waits until `target` leads to all backends and to nothing else.
    fn leads_to_backends(&self, target: SocketAddr, times: u32) -> anyhow::Result<()> {
        eventually(TIMEOUT, &format!("all backends reply at {target}"), || {
            let names = (0..times).map(|_| Ok(By::Tcp.ask(&self.client, target)?.name));
            let names = names.collect::<anyhow::Result<BTreeSet<_>>>()?;
            ensure!(names.len() == self.backends.len(), "{names:?}");
            Ok(())
        })
    }

    /// Waits until every backend is reachable through the published port of every host.
    fn settle(&self) -> anyhow::Result<()> {
        for index in 1..=3 {
            for target in self.targets(index) {
                self.leads_to_backends(target, 12)?;
            }
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
struct Spread {
    names: BTreeMap<String, u32>,
    clients: BTreeMap<IpAddr, u32>,
}

impl Spread {
    /// Returns Pearson's chi-squared statistic against a uniform distribution.
    fn chi_square(&self) -> f64 {
        let total: u32 = self.names.values().sum();
        let expected = f64::from(total) / self.names.len() as f64;
        self.names.values().map(|&seen| (f64::from(seen) - expected).powi(2) / expected).sum()
    }
}

fn backend(lab: &Lab, host: u8, name: &str) -> anyhow::Result<(Container, Echo)> {
    let container = lab.host(host).container(name)?;
    container.attach("app", "--service web")?;
    let echo = Echo::start(&container, TARGET)?;
    Ok((container, echo))
}

#[test]
fn ingress_balances_and_preserves_client_address() -> anyhow::Result<()> {
    let site = Site::build("", "")?;
    site.settle()?;
    let clients: [IpAddr; 2] = [site.lab.router(), "fd98::1".parse()?];
    for index in 1..=3 {
        for (target, client) in site.targets(index).into_iter().zip(clients) {
            for by in [By::Tcp, By::Udp] {
                let spread = site.spread(by, target, 240)?;
                // With two degrees of freedom, 27.6 is exceeded by chance once in a million runs.
                let chi = spread.chi_square();
                ensure!(spread.names.len() == 3 && chi < 27.6, "{by:?} {target}: {chi} {spread:?}");
                ensure!(spread.clients.keys().eq([&client]), "{by:?} {target}: {spread:?}");
            }
        }
    }
    site.lab.finish();
    Ok(())
}

#[test]
fn ingress_works_on_encrypted_network() -> anyhow::Result<()> {
    let site = Site::build("--encrypted", "")?;
    site.settle()?;
    for index in 1..=3 {
        for by in [By::Tcp, By::Udp] {
            let spread = site.spread(by, site.targets(index)[0], 60)?;
            ensure!(spread.names.len() == 3, "{by:?} h{index}: {spread:?}");
            ensure!(spread.clients.keys().eq([&site.lab.router()]), "{spread:?}");
        }
    }
    site.lab.finish();
    Ok(())
}

#[test]
fn published_port_supports_hairpin() -> anyhow::Result<()> {
    let site = Site::build("", "")?;
    site.settle()?;
    let host = site.lab.host(1).namespace()?;
    let inside = site.backends[0].0.namespace()?;
    for by in [By::Tcp, By::Udp] {
        for ip in [site.lab.host(1).address(), "127.0.0.1".parse()?, "fd98::11".parse()?] {
            by.request(&host, SocketAddr::new(ip, PORT))
                .context("request from the host itself failed")?;
        }
        for index in 1..=2 {
            let target = SocketAddr::new(site.lab.host(index).address(), PORT);
            by.request(&inside, target)
                .with_context(|| format!("request from a container to h{index} failed"))?;
        }
    }
    site.lab.finish();
    Ok(())
}

#[test]
fn loopback_port_is_host_only() -> anyhow::Result<()> {
    let site = Site::build("", "--host-ip 127.0.0.1")?;
    let (host, here) = (site.lab.host(1).namespace()?, SocketAddr::from(([127, 0, 0, 1], PORT)));
    eventually(TIMEOUT, "the host reaches the loopback port", || By::Tcp.ask(&host, here))?;
    let outer = SocketAddr::new(site.lab.host(1).address(), PORT);
    ensure!(
        By::Tcp.ask(&site.client, outer).is_err(),
        "the loopback port is reachable at the host's underlay address"
    );
    // A neighbour must not reach the port by routing 127.0.0.1 to the host.
    site.lab.underlay_sh(&format!(
        "sysctl -qw net.ipv4.conf.br0.route_localnet=1
         ip route replace 127.0.0.1/32 via {} dev br0 table 99
         ip rule add to 127.0.0.1/32 pref 1 lookup 99
         ip rule del pref 0; ip rule add pref 2 lookup local",
        site.lab.host(1).address()
    ))?;
    ensure!(
        By::Tcp.ask(&site.client, here).is_err(),
        "the loopback port is reachable through a route to 127.0.0.1"
    );
    site.lab.finish();
    Ok(())
}

#[test]
fn ingress_recovers_from_host_failure() -> anyhow::Result<()> {
    let mut site = Site::build("", "")?;
    site.settle()?;
    // Clients connect through h1 while h2 fails. The simulation bounds the detection time.
    let [target, _] = site.targets(1);
    site.lab.host(2).power_off()?;
    site.backends.remove(1);
    site.leads_to_backends(target, 60)?;

    let spread = site.spread(By::Tcp, target, 60)?;
    ensure!(spread.names.keys().eq(["web1", "web3"]), "{spread:?}");
    ensure!(spread.clients.keys().eq([&site.lab.router()]), "{spread:?}");
    site.lab.finish();
    Ok(())
}

#[test]
fn busy_udp_flow_moves_to_live_backend() -> anyhow::Result<()> {
    let mut site = Site::build("", "")?;
    site.settle()?;
    let [target, _] = site.targets(1);
    let socket = weft_testbed::in_network_namespace(&site.client, || {
        let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
        socket.set_read_timeout(Some(Duration::from_millis(20)))?;
        socket.connect(target)?;
        Ok(socket)
    })?;
    let ask = || {
        let mut buffer = [0; 512];
        socket.send(b"who?").ok()?;
        let length = socket.recv(&mut buffer).ok()?;
        let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
        text.split(' ').next().map(str::to_owned)
    };
    // Each datagram refreshes the conntrack entry, so only weft can move the flow.
    let reached = |backends: &[(Container, Echo)]| {
        eventually(TIMEOUT, "a remaining backend replies", || {
            let name = ask().context("no reply")?;
            let at = backends.iter().position(|(container, _)| container.name() == name);
            at.with_context(|| format!("the removed backend {name} replied"))
        })
    };
    // Remove the backend that currently serves the flow, until none is left.
    while !site.backends.is_empty() {
        let (container, echo) = site.backends.remove(reached(&site.backends)?);
        container.detach("app")?;
        drop(echo);
    }
    // The flow keeps sending without any backend, and must pick up a new one.
    eventually(TIMEOUT, "the replies stop", || ask().map_or(Ok(()), Err))?;
    site.backends.push(backend(&site.lab, 2, "late")?);
    reached(&site.backends)?;
    site.lab.finish();
    Ok(())
}
