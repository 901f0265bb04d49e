//! A lab of two hosts and two networks, in which steps and probes really happen.
//!
//! Network N has the subnet 10.4N.0.0/24. Its forwarder has the address 10.4N.0.200, and owns the
//! "LAN" address 192.168.N.50, to which every other container has a route through it.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::Context as _;
use serde_json::json;
use weft_testbed::{Container, Lab, Question, Ran, Stop, eventually, query};

use super::{
    model::{self, Model},
    names::{HOSTS, Network, Replica},
    probes::{Client, PARTNER, Probe, Target},
    step::{Destination, File, LABEL_PORTS, Publication, Rule, Step},
};
use crate::harness::{
    netns::Netns,
    node::{Node, Power, text},
    outcome::{Failure, Outcome},
    server::{DOMAIN, Server},
    sockets::{Dial, OUTSIDE, Protocol, exchange},
};

pub(super) struct World {
    sandboxes: BTreeMap<Replica, Sandbox>,
    host_servers: BTreeMap<u8, Server>,
    partner: Server,
    pub(super) nodes: Vec<Node>,
    pub(super) lab: Lab,
}

struct Sandbox {
    server: Server,
    process: Container,
    addresses: BTreeMap<Network, Ipv4Addr>,
}

impl World {
    pub(super) fn build() -> anyhow::Result<Self> {
        let lab = Lab::builder().hosts(HOSTS.len().try_into()?).build()?;
        let partner = Server::start_with_dns(&lab.underlay_namespace(), PARTNER)?;

        let mut nodes = Vec::new();
        let mut host_servers = BTreeMap::new();
        for number in HOSTS {
            let node = Node::new(&lab, number, false, None)?;
            node.host.sh("nft add rule inet server input tcp dport 80-81 accept")?;
            node.host.configure(&format!("dns_upstream = ['{}']", OUTSIDE[0]))?;
            host_servers.insert(number, Server::start(&node.host.namespace()?, node.host.name())?);
            nodes.push(node);
        }
        lab.form_cluster()?;
        for node in &nodes {
            node.update(|state| state.power = Power::Up);
        }

        for network in Network::ALL {
            let subnet = address(network, 0);
            let [first, last] = LABEL_PORTS;
            let options = format!("--subnet {subnet}/24 --ip-range {subnet}/25 --docker");
            let create = format!("network create {network} {options} --label-ports {first}-{last}");
            lab.host(1).weft(&create)?.ok()?;
        }
        for network in Network::ALL {
            let inspect = format!("network inspect {network}");
            let what = "h2 knows the networks";
            eventually(Duration::from_mins(1), what, || lab.host(2).weft(&inspect)?.ok())?;
        }
        Ok(Self { sandboxes: BTreeMap::new(), host_servers, partner, nodes, lab })
    }

    /// Removes the lab.
    pub(super) fn finish(self) {
        drop((self.sandboxes, self.host_servers, self.partner, self.nodes));
        self.lab.finish();
    }

    /// Performs a step that applies to `model`. No command has a terminal or `--force`.
    pub(super) fn perform(&mut self, step: &Step, model: &Model) -> Outcome {
        let mut after = model.clone();
        after.accept(step);
        let intended = |replica| after.container(replica).context("the container is not running");

        match step {
            Step::Start { container, .. } => self.start(intended(container)?),
            Step::Connect { container, .. } => {
                let container = intended(container)?;
                self.attach(container, container.second_network())
            }
            Step::Stop { container } => self.stop(container),
            Step::Restart { container } => {
                self.stop(container)?;
                self.start(intended(container)?)
            }
            Step::RestartAgent { host } => {
                let host = self.lab.host(*host);
                host.stop_agent(Stop::Gracefully)?;
                host.start_agent()?;
                Ok(self.lab.wait_all_alive(Duration::from_mins(1))?)
            }
            Step::Expose { host, network } => {
                self.weft(*host, &format!("expose {network} --ip {}", exposed(*host, *network)))
            }
            Step::Policy { rule, mistyped } => self.weft(1, &policy_command(rule, *mistyped)),
            Step::Publish { port: Publication { network, name, port } } => {
                self.weft(1, &format!("publish {name} {port}:80 --network {network}"))
            }
            Step::CreateService { network, name } => {
                self.weft(1, &format!("service create {name} --network {network}"))
            }
            Step::Apply { file, prune } => {
                let path = self.lab.dir().join("site.toml");
                fs::write(&path, toml(file))?;
                let option = if *prune { "--prune" } else { "" };
                self.weft(1, &format!("apply -f {} {option}", path.display()))
            }
        }
    }

    /// Tries all probes, and returns the name of the server that responded to each.
    pub(super) fn probe(&self, probes: &[Probe]) -> Vec<Option<String>> {
        let is_lookup = |probe: &Probe| matches!(probe.target, Target::Resolver(_));
        let dials: Vec<_> =
            probes.iter().filter(|probe| !is_lookup(probe)).map(|probe| self.dial(probe)).collect();
        let mut greetings = exchange(&dials, TIMEOUT).into_iter();

        let respond = |probe: &Probe| {
            if is_lookup(probe) {
                resolves(&self.dial(probe)).then(|| PARTNER.to_owned())
            } else {
                greetings.next()?.ok().map(|(greeting, _)| greeting.server)
            }
        };
        probes.iter().map(respond).collect()
    }

    fn start(&mut self, container: &model::Container) -> Outcome {
        let replica = &container.replica;
        let process = self.lab.host(replica.host).container(&container_name(replica))?;
        let server = Server::start(&process.namespace()?, &replica.to_string())?;
        if replica.is_forwarder() {
            process.sh(&format!("ip address add {} dev lo", lan(container.default_route)))?;
        }
        let sandbox = Sandbox { server, process, addresses: BTreeMap::new() };
        self.sandboxes.insert(replica.clone(), sandbox);

        let attached =
            container.networks.iter().try_for_each(|network| self.attach(container, *network));
        if attached.is_err() {
            self.stop(replica)?;
        }
        attached
    }

    fn attach(&mut self, container: &model::Container, network: Network) -> Outcome {
        let sandbox = self.sandboxes.get_mut(&container.replica).context("no such sandbox")?;
        let options = attach_options(container, network);
        let ran = accepted(sandbox.process.try_attach(&network.to_string(), &options)?)?;
        let attachment = sandbox.process.note(ran)?;
        sandbox.addresses.insert(network, attachment.ip4.context("no IPv4 address")?);

        if !container.replica.is_forwarder() {
            let route = format!("ip route add {} via {}", lan(network), forwarder(network));
            sandbox.process.sh(&route)?;
        }
        Ok(())
    }

    fn stop(&mut self, replica: &Replica) -> Outcome {
        let sandbox = self.sandboxes.remove(replica).context("no such sandbox")?;
        for network in sandbox.addresses.keys() {
            sandbox.process.detach(&network.to_string())?;
        }
        Ok(())
    }

    fn weft(&self, host: u8, args: &str) -> Outcome {
        accepted(self.lab.host(host).weft(args)?).map(drop)
    }

    fn dial(&self, probe: &Probe) -> Dial {
        let address: IpAddr = match &probe.target {
            Target::Container(replica, network) => {
                self.sandboxes[replica].addresses[network].into()
            }
            Target::ExposedHost(host, network) => exposed(*host, *network).into(),
            Target::Host(host) => self.lab.host(*host).address(),
            Target::Partner => OUTSIDE[0],
            Target::Lan(network) => lan(*network).into(),
            Target::Resolver(network) => address(*network, 1).into(),
        };
        let to = SocketAddr::new(address, probe.port);
        Dial { from: self.netns(&probe.client), bind: None, to, protocol: Protocol::Tcp }
    }

    fn netns(&self, client: &Client) -> Netns {
        match client {
            Client::Container(replica) => self.sandboxes[replica].server.netns(),
            Client::Host(host) => self.host_servers[host].netns(),
            Client::Visitor => self.partner.netns(),
        }
    }
}

/// Judges a command by its exit status alone.
fn accepted(ran: Ran) -> Outcome<Ran> {
    match ran.code {
        0 => Ok(ran),
        1 => Err(Failure::Refused(ran.to_string())),
        _ => Err(Failure::Unanswered(ran.to_string())),
    }
}

/// Returns whether the DNS server at `dial` resolves a new name of the partner. An old name would
/// show nothing, because an egress deny keeps the names that are already in use resolving.
fn resolves(dial: &Dial) -> bool {
    let name = format!("q{}.{DOMAIN}", rand::random::<u64>());
    let socket = Dial { protocol: Protocol::Udp, ..dial.clone() }.connect();
    let reply = socket.map_err(anyhow::Error::from).and_then(|socket| {
        socket.set_nonblocking(false)?;
        query(&UdpSocket::from(socket), &name, Question::A, TIMEOUT)
    });
    reply.is_ok_and(|reply| reply.addresses == [OUTSIDE[0]])
}

/// Returns the name that Compose gives a container, or else the one that the operator does.
fn container_name(replica: &Replica) -> String {
    let service = replica.name.without_project();
    match &replica.name.project {
        Some(project) => format!("{project}-{service}-1"),
        None => service.to_string(),
    }
}

fn attach_options(container: &model::Container, network: Network) -> String {
    let replica = &container.replica;
    let is_first = network == container.networks[0];

    let mut options = Vec::new();
    if let Some(project) = &replica.name.project {
        let service = replica.name.without_project();
        options.push(format!("--label com.docker.compose.project={project}"));
        options.push(format!("--label com.docker.compose.service={service} --service {service}"));
    }
    if replica.is_forwarder() {
        options.push(format!("--label weft.forward=true --ip {}", forwarder(network)));
    }
    if is_first && let Some(port) = container.label_port {
        options.push(format!("--label weft.publish={port}:80"));
    }
    if !is_first && network == container.default_route {
        options.push("--gw-priority 1".to_owned());
    }
    options.join(" ")
}

fn policy_command(rule: &Rule, mistyped: bool) -> String {
    let action = text(&json!(rule.action));
    let mut command = format!("policy {action} {}", rule.network);
    for (option, value) in policy_options(rule) {
        let typo = if mistyped && option == "to" { "x" } else { "" };
        let _ = write!(command, " --{option} {}{typo}", value.unwrap_or_default());
    }
    command
}

/// Returns the long options of a policy, which are also its keys in a file. A flag has no value.
fn policy_options(rule: &Rule) -> Vec<(&'static str, Option<String>)> {
    let mut options = vec![("from", Some(rule.from.selector()))];
    options.push(match &rule.to {
        Destination::Containers(name) => ("to", Some(name.selector())),
        Destination::Anywhere => ("to-cidr", Some("0.0.0.0/0,::/0".to_owned())),
        Destination::Partner => ("to-cidr", Some(format!("{}/32", OUTSIDE[0]))),
        Destination::OwnHost => ("to-host", None),
    });
    options.extend(rule.port.map(|port| ("port", Some(port.to_string()))));
    options.retain(|(_, value)| value.as_deref() != Some("*"));
    options
}

fn toml(file: &File) -> String {
    let mut lines = vec![r#"owner = "operator""#.to_owned()];
    lines.extend(Network::ALL.map(|network| format!("[network.{network}]")));

    for Publication { network, name, port } in &file.ports {
        lines.push(format!(r#"[network.{network}.service."{name}"]"#));
        lines.push(format!(r#"publish = ["{port}:80"]"#));
    }
    for rule in &file.rules {
        lines.push(format!("[[network.{}.policy]]", rule.network));
        lines.push(format!("action = {}", json!(rule.action)));
        for (key, value) in policy_options(rule) {
            lines.push(format!("{key} = {}", value.map_or(json!(true), |value| json!(value))));
        }
    }
    lines.join("\n") + "\n"
}

fn address(network: Network, last_byte: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 40 + network as u8, 0, last_byte)
}

fn forwarder(network: Network) -> Ipv4Addr {
    address(network, 200)
}

fn exposed(host: u8, network: Network) -> Ipv4Addr {
    address(network, 210 + host)
}

fn lan(network: Network) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, network as u8, 50)
}

/// The time after which a connection counts as denied.
const TIMEOUT: Duration = Duration::from_millis(700);
