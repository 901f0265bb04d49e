//! The traffic that must pass a firewall on host 2.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use socket2::{Domain, Socket, Type};
use weft_test_support::server::Server;
use weft_testbed::{By, Container, Echo, Lab, Lan, eventually, in_network_namespace};

pub(super) const TIMEOUT: Duration = Duration::from_mins(1);
/// The published port of the plain network. The encrypted network has the next one.
pub(super) const PUBLISHED: u16 = 8080;

/// A server outside the cluster, with one address that tests ban.
pub(super) struct Outside(IpAddr);

impl Outside {
    pub(super) fn start(lab: &Lab) -> anyhow::Result<Self> {
        lab.underlay_sh("ip address add 10.99.0.2/24 dev br0")?;
        listen(&lab.underlay_namespace(), 80)?;
        Ok(Self(lab.router()))
    }

    pub(super) fn allowed(&self) -> (IpAddr, u16) {
        (self.0, 80)
    }

    pub(super) fn banned(&self) -> (IpAddr, u16) {
        (Ipv4Addr::new(10, 99, 0, 2).into(), 80)
    }
}

/// A plain and an encrypted network, each with a service on host 1 and a client on host 2, and a
/// macvlan network on host 2.
pub(super) struct Scene<'a> {
    lab: &'a Lab,
    networks: Vec<Network>,
    on_lan: Container,
}

struct Network {
    name: &'static str,
    port: u16,
    client: Container,
    _server: (Echo, Container),
}

impl<'a> Scene<'a> {
    pub(super) fn create(lab: &'a Lab) -> anyhow::Result<Self> {
        let (one, two) = (lab.host(1), lab.host(2));
        let mut networks = Vec::new();
        for (port, (name, options)) in (PUBLISHED..).zip([("plain", ""), ("safe", "--encrypted")]) {
            lab.create_network(&format!("{name} {options}"))?;
            one.weft(&format!(
                "service create {name}-vip --network {name} --port 80 -p {port}:80"
            ))?
            .ok()?;
            let server = one.container(&format!("{name}-web"))?;
            server.attach(name, &format!("--service {name}-vip"))?;
            let client = two.container(&format!("{name}-client"))?;
            client.attach(name, "")?;
            let server = (Echo::start(&server, 80)?, server);
            networks.push(Network { name, port, client, _server: server });
        }
        Lan::beside(two)?;
        let parent = two.sh(VLAN)?;
        two.weft(&format!("network create -d macvlan -o parent={parent} {LAN} lan"))?.ok()?;
        let on_lan = two.container("on-lan")?;
        on_lan.attach("lan", "")?;
        Ok(Self { lab, networks, on_lan })
    }

    /// Returns the namespace of the plain network's client.
    pub(super) fn client(&self) -> anyhow::Result<PathBuf> {
        self.networks[0].client.namespace()
    }

    /// Waits until DNS, direct traffic, VIPs, published ports, egress and the LAN work.
    pub(super) fn works(&self, outside: &Outside) -> anyhow::Result<()> {
        let (lab, host) = (self.lab, self.lab.host(2));
        for Network { name, port, client, .. } in &self.networks {
            let inside = client.namespace()?;
            for target in [format!("{name}-web"), format!("{name}-vip")] {
                eventually(TIMEOUT, &format!("{target} responds"), || {
                    let ip = *client.resolve(&target)?.first().context("no address")?;
                    By::Tcp.ask(&inside, (ip, 80).into())
                })?;
            }
            for (from, ip) in [
                (lab.underlay_namespace(), lab.host(1).address()),
                (lab.underlay_namespace(), host.address()),
                (host.namespace()?, Ipv4Addr::LOCALHOST.into()),
            ] {
                let to = SocketAddr::new(ip, *port);
                eventually(TIMEOUT, &format!("{to} responds"), || By::Tcp.ask(&from, to))?;
            }
            let what = format!("network {name} has egress");
            eventually(TIMEOUT, &what, || connect(&inside, None, outside.allowed()))?;
        }
        self.on_lan.reaches("10.71.0.1", TIMEOUT)
    }

    pub(super) fn policy_applies(&self) -> anyhow::Result<()> {
        let (host, client) = (self.lab.host(1), self.client()?);
        let resolve = || self.networks[0].client.resolve("plain-web");
        let web =
            *eventually(TIMEOUT, "plain-web resolves", resolve)?.first().context("no address")?;
        let policy = host.weft("policy deny plain --from plain-client --to plain-web")?.ok()?;
        blocked("a denied connection", || connect(&client, None, (web, 80)))?;
        host.weft(&format!("policy rm plain {policy}"))?.ok().map(drop)
    }
}

const LAN: &str = "--subnet 10.71.0.0/24 --gateway 10.71.0.1";
/// Adds the LAN's gateway and prints the parent interface. The LAN is a VLAN if the kernel has them.
const VLAN: &str = "
    if ip -n machine link add link eth0 name eth0.50 up type vlan id 50; then tag=.50; fi
    ip -n machine address add 10.71.0.1/24 dev eth0$tag
    echo lan0$tag";

/// Accepts TCP connections on `port` until the test process exits.
pub(super) fn listen(namespace: &Path, port: u16) -> anyhow::Result<()> {
    let bind = || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?);
    let listener = in_network_namespace(namespace, bind)?;
    Server::tcp_close(listener).detach();
    Ok(())
}

/// Opens a TCP connection in `namespace`, optionally from the address `from`.
pub(super) fn connect(
    namespace: &Path,
    from: Option<IpAddr>,
    to: (IpAddr, u16),
) -> anyhow::Result<()> {
    in_network_namespace(namespace, || {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        from.map_or(Ok(()), |ip| socket.bind(&SocketAddr::new(ip, 0).into()))?;
        Ok(socket.connect_timeout(&SocketAddr::from(to).into(), Duration::from_millis(300))?)
    })
}

/// Waits until `attempt` fails.
pub(super) fn blocked(what: &str, attempt: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{what} is blocked"), || {
        ensure!(attempt().is_err(), "the connection succeeded");
        Ok(())
    })
}
