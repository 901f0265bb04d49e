//! A lab with randomly labelled containers, and every route between them.

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Container, Lab, Question, Upstream, eventually, query};

use super::{
    TIMEOUT,
    model::{PORTS, Random, Terms, random_labels},
    probe::{Protocol, Servers},
};

pub(super) const NETWORK: &str = "app";
/// The server id of the addresses outside the cluster. A container's id is its index.
pub(super) const OUTSIDE: u8 = u8::MAX;
const CONTAINERS: u8 = 6;
/// The containers below this index each back a service. Traffic to a backend passes through the
/// gateway even if it does not use the VIP, so the other containers cover the plain bridged path.
const BACKENDS: u8 = 4;
/// The difference between a VIP's port and its backend's.
const VIP_PORT_OFFSET: u16 = 100;
const GATEWAYS: [&str; 2] = ["10.40.0.1", "fd00:40::1"];
const OUTSIDE_IPS: [&str; 4] = ["10.99.0.1", "10.99.0.200", "fd98::1", "fd98::200"];
/// The external names, with their addresses. The last one leads to the hosts' published ports.
const ZONE: [(&str, &[&str]); 3] = [
    ("a.example.test", &["10.99.0.1", "fd98::1"]),
    ("b.cdn.example.test", &["10.99.0.1", "10.99.0.200", "fd98::200"]),
    ("hosts.example.test", &["10.99.0.11", "10.99.0.12", "fd98::11", "fd98::12"]),
];
/// An external name whose address no route uses.
pub(super) const UNUSED_NAME: &str = "unused.cdn.example.test";

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Path {
    Direct,
    Alias,
    Vip,
    ToFloating,
    FromFloating,
    PublishedOnOwnHost,
    PublishedOnOtherHost,
    Egress,
}

/// One way for a container to reach a server.
#[derive(Debug)]
pub(super) struct Route {
    pub(super) path: Path,
    pub(super) protocol: Protocol,
    pub(super) from: IpAddr,
    pub(super) to: SocketAddr,
    pub(super) server: u8,
    /// The port on which the server receives the connection.
    pub(super) port: u16,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) container: Container,
    pub(super) terms: Terms,
    pub(super) routes: Vec<Route>,
    ips: Vec<IpAddr>,
    /// The external names that the container has resolved. It does so once, before any policy.
    resolved: Vec<&'static str>,
}

impl Member {
    /// Returns the names for which the container has received `to`, unless that is a host's address.
    pub(super) fn names_of(&self, to: IpAddr) -> Vec<&'static str> {
        let is_outside = OUTSIDE_IPS.map(ip).contains(&to);
        self.resolved
            .iter()
            .copied()
            .filter(|name| is_outside && zone(name).contains(&to))
            .collect()
    }

    /// Returns whether the container gets an IPv4 or IPv6 address for `name`.
    pub(super) fn resolves(&self, name: &str, question: Question) -> anyhow::Result<bool> {
        Ok(!query(&dns_socket(&self.container)?, name, question, TIMEOUT)?.addresses.is_empty())
    }
}

#[derive(Debug)]
pub(super) struct Site {
    pub(super) members: Vec<Member>,
    /// The names of the containers and services.
    pub(super) names: Vec<String>,
    pub(super) servers: Servers,
    _upstream: Upstream,
    pub(super) lab: Lab,
}

impl Site {
    pub(super) fn build(random: &mut Random) -> anyhow::Result<Self> {
        let lab = Lab::builder().hosts(2).build()?;
        let _upstream = Upstream::start(&lab, zone)?;
        lab.form_cluster()?;
        let reserved = (0..CONTAINERS).flat_map(floating).enumerate();
        let reserved: Vec<_> = reserved.map(|(n, ip)| format!("--aux-address f{n}={ip}")).collect();
        let subnets = "--subnet 10.40.0.0/24 --subnet fd00:40::/64";
        lab.create_network(&format!("{NETWORK} {subnets} {}", reserved.join(" ")))?;
        lab.underlay_sh(
            "ip address add 10.99.0.200/24 dev br0
             for ip in fd98::1 fd98::200; do ip address add $ip/64 dev br0 nodad; done",
        )?;
        for index in [1, 2] {
            lab.host(index).sh(&format!("ip address add fd98::1{index}/64 dev eth0 nodad"))?;
        }
        let (members, names, servers) = Default::default();
        let mut site = Self { members, names, servers, _upstream, lab };
        site.servers.add(OUTSIDE, &site.lab.underlay_namespace(), &OUTSIDE_IPS.map(ip), &PORTS)?;
        (0..CONTAINERS).try_for_each(|id| site.add_member(id, random))?;
        for id in 0..CONTAINERS {
            site.members[usize::from(id)].routes = site.routes_from(id)?;
        }
        Ok(site)
    }

    fn add_member(&mut self, id: u8, random: &mut Random) -> anyhow::Result<()> {
        let host = self.lab.host(host_of(id));
        let container = host.container(&format!("c{id}"))?;
        let mut terms = random_labels(random);
        // Leave out some labels, so that selectors also meet containers without their key.
        terms.retain(|_| !random.one_in(6));
        let [v4, v6] = floating(id);
        let mut options = vec![format!("--alias alias{id} --label weft.floating={v4},{v6}")];
        options.extend(terms.iter().map(|label| format!("--label {label}")));
        let mut names = vec![container.name().to_owned()];
        if id < BACKENDS {
            names.push(format!("service{id}"));
            options.push(format!("{} service{id}", random.pick(&["--service", "--alias"])));
            let mut create = format!("service create service{id} --network {NETWORK}");
            for (protocol, port) in ports() {
                let target = format!("{port}/{}", protocol.name());
                let (vip, published) = (port + VIP_PORT_OFFSET, published_port(id, port));
                create.push_str(&format!(" --port {vip}:{target} --publish {published}:{target}"));
            }
            host.weft(&create)?.ok()?;
        }
        let ips: Vec<_> = container.attach(NETWORK, &options.join(" "))?.ips().collect();
        container.sh(&format!(
            "ip address add {v4}/24 dev eth0; ip address add {v6}/64 dev eth0 nodad preferred_lft 0"
        ))?;
        // The gateway's neighbour entry for a floating address makes this container its owner.
        for (own, gateway) in [v4, v6].into_iter().zip(GATEWAYS) {
            let ping = format!("ip neigh flush dev eth0; ping -n -c 1 -W 1 -I {own} {gateway}");
            eventually(TIMEOUT, &format!("c{id} claims {own}"), || container.sh(&ping))?;
        }
        self.servers.add(id, &container.namespace()?, &[&ips[..], &[v4, v6]].concat(), &PORTS)?;
        terms.extend(names.clone());
        self.names.extend(names);
        // The bits of a number from 2 to 7 select the names.
        let is_resolved = |bit: &usize| (id + 2) & (1 << bit) != 0;
        let resolved = (0..ZONE.len()).filter(is_resolved).map(|bit| ZONE[bit].0).collect();
        let member = Member { container, terms, routes: Vec::new(), ips, resolved };
        for name in &member.resolved {
            ensure!(member.resolves(name, Question::A)? && member.resolves(name, Question::Aaaa)?);
        }
        self.members.push(member);
        Ok(())
    }

    fn routes_from(&self, id: u8) -> anyhow::Result<Vec<Route>> {
        let client = &self.members[usize::from(id)];
        let mut routes = Vec::new();
        let mut add = |path, server, from: &[IpAddr], to: &[IpAddr], map: &dyn Fn(u16) -> u16| {
            let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
            for (from, to) in pairs.filter(|(from, to)| from.is_ipv4() == to.is_ipv4()) {
                routes.extend(ports().map(|(protocol, port)| Route {
                    path,
                    protocol,
                    from,
                    to: SocketAddr::new(to, map(port)),
                    server,
                    port,
                }));
            }
        };
        let (own, same) = (&client.ips, &|port: u16| port);
        add(Path::Egress, OUTSIDE, own, &OUTSIDE_IPS.map(ip), same);
        for other in (0..CONTAINERS).filter(|other| *other != id) {
            let ips = &self.members[usize::from(other)].ips;
            let alias = resolve(&client.container, &format!("alias{other}"), &[])?;
            add(Path::Direct, other, own, ips, same);
            add(Path::Alias, other, own, &alias, same);
            add(Path::ToFloating, other, own, &floating(other), same);
            add(Path::FromFloating, other, &floating(id), ips, same);
            if other < BACKENDS {
                let vips = resolve(&client.container, &format!("service{other}"), ips)?;
                add(Path::Vip, other, own, &vips, &|port| port + VIP_PORT_OFFSET);
                for (path, host) in [
                    (Path::PublishedOnOwnHost, host_of(id)),
                    (Path::PublishedOnOtherHost, host_of(id + 1)),
                ] {
                    let entry = [self.lab.host(host).address(), ip(&format!("fd98::1{host}"))];
                    add(path, other, own, &entry, &|port| published_port(other, port));
                }
            }
        }
        Ok(routes)
    }
}

/// Returns the index of the host of a container.
pub(super) fn host_of(id: u8) -> u8 {
    id % 2 + 1
}

fn ports() -> impl Iterator<Item = (Protocol, u16)> {
    Protocol::ALL.into_iter().flat_map(|protocol| PORTS.map(|port| (protocol, port)))
}

fn published_port(id: u8, port: u16) -> u16 {
    8000 + 100 * u16::from(id) + port
}

fn floating(id: u8) -> [IpAddr; 2] {
    [ip(&format!("10.40.0.24{id}")), ip(&format!("fd00:40::f{id}"))]
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("the test's addresses are valid")
}

fn zone(name: &str) -> Vec<IpAddr> {
    let listed = ZONE.iter().find(|(own, _)| *own == name);
    listed.map_or(&["10.99.0.201"][..], |(_, ips)| ips).iter().copied().map(ip).collect()
}

fn dns_socket(client: &Container) -> anyhow::Result<UdpSocket> {
    let resolver = *client.on(NETWORK)?.resolvers.first().context("no DNS server")?;
    let socket = client.inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.connect((resolver, 53))?;
    Ok(socket)
}

/// Waits until `name` resolves to one address of each family, neither of them in `except`.
fn resolve(client: &Container, name: &str, except: &[IpAddr]) -> anyhow::Result<Vec<IpAddr>> {
    let socket = dns_socket(client)?;
    eventually(TIMEOUT, &format!("{} resolves {name}", client.name()), || {
        let mut found = Vec::new();
        for question in [Question::A, Question::Aaaa] {
            found.extend(query(&socket, name, question, Duration::from_secs(1))?.addresses);
        }
        ensure!(found.len() == 2 && !found.iter().any(|ip| except.contains(ip)), "{found:?}");
        Ok(found)
    })
}
