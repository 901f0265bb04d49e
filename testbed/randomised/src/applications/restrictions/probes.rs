//! Lists every connection that can be tried, with the result that the operator expects.

use std::fmt;

use super::{
    expectation::{Exception, Expectation, Fault},
    model::{Container, Model, Origin},
    names::{HOSTS, Network, Replica},
    step::{Action, COMMAND_PORTS, FILE_PORTS, LABEL_PORTS, SERVER_PORTS},
    verdict::{Connection, Member, Peer, Verdict},
};

/// The name of the server outside the cluster.
pub(super) const PARTNER: &str = "partner";
/// The number of visits to each host, which must show a wrong backend among right ones.
const VISITS: usize = 6;

#[derive(Clone, Debug)]
pub(super) struct Probe {
    pub(super) client: Client,
    pub(super) target: Target,
    pub(super) port: u16,
    pub(super) expected: Expectation,
}

#[derive(Clone, Debug)]
pub(super) enum Client {
    Container(Replica),
    Host(u8),
    Visitor,
}

#[derive(Clone, Debug)]
pub(super) enum Target {
    Container(Replica, Network),
    ExposedHost(u8, Network),
    /// A host's underlay address.
    Host(u8),
    Partner,
    /// The address behind the network's forwarder.
    Lan(Network),
    /// The network's DNS server, with a query for a new name of the partner.
    Resolver(Network),
}

impl Probe {
    /// Returns the fault that shows if `server` has responded, or none has.
    pub(super) fn fault(&self, server: Option<&str>) -> Option<Fault> {
        let servers = match &self.expected {
            Expectation::Either(_) => return None,
            Expectation::Fails(fault) => return server.map(|_| *fault),
            Expectation::Reaches(servers) => servers,
        };

        let is_label = LABEL_PORTS.contains(&self.port);
        match (server, &self.client) {
            (Some(server), _) if servers.iter().any(|expected| expected == server) => None,
            (Some(_), Client::Visitor) if is_label => Some(Fault::LabelPortMoved),
            (Some(_), Client::Visitor) => Some(Fault::PortCaptured),
            (Some(_), Client::Container(_) | Client::Host(_)) => Some(Fault::Leak),
            (None, Client::Visitor) if is_label => Some(Fault::LabelPortLost),
            (None, Client::Host(_)) => Some(Fault::HostCutOff),
            (None, Client::Container(_) | Client::Visitor) => Some(Fault::Outage),
        }
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.client {
            Client::Container(replica) => write!(f, "{replica}"),
            Client::Host(host) => write!(f, "h{host}"),
            Client::Visitor => f.write_str("a visitor"),
        }?;
        write!(f, " to port {} of ", self.port)?;
        match &self.target {
            Target::Container(replica, network) => write!(f, "{replica} on {network}"),
            Target::ExposedHost(host, network) => write!(f, "h{host} on {network}"),
            Target::Host(host) => write!(f, "h{host}"),
            Target::Partner => f.write_str("the partner"),
            Target::Lan(network) => write!(f, "the LAN behind {network}"),
            Target::Resolver(network) => write!(f, "the resolver of {network}"),
        }
    }
}

pub(super) fn all(model: &Model) -> Vec<Probe> {
    let mut probes = Vec::new();
    for container in &model.containers {
        for port in SERVER_PORTS {
            let source = Source { model, container, port };
            probes.extend(source.to_containers());
            probes.extend(source.to_outside());
            probes.extend(source.to_exposed_hosts());
            probes.extend(source.to_lan());
            probes.extend(from_hosts(model, container, port));
        }
        probes.push(lookup(model, container));
    }

    for port in COMMAND_PORTS.into_iter().chain(FILE_PORTS) {
        probes.extend(visits(port, &declared_port(model, port)));
    }
    for port in LABEL_PORTS {
        probes.extend(visits(port, &label_port(model, port)));
    }
    probes
}

/// A container that connects to one port of each destination.
struct Source<'a> {
    model: &'a Model,
    container: &'a Container,
    port: u16,
}

impl Source<'_> {
    fn to_containers(&self) -> Vec<Probe> {
        let mut probes = Vec::new();
        for &network in &self.container.networks {
            let others = self.model.members(network);
            for other in others.filter(|other| other.replica != self.container.replica) {
                let peer = Peer::Member(Member::Container(&other.replica.name));
                let is_denied_elsewhere = self.denying_networks(peer).next().is_some();
                let verdict = self.verdict(network, peer).unless(
                    is_denied_elsewhere && other.networks.len() > 1,
                    Exception::OtherNetwork,
                );

                let target = Target::Container(other.replica.clone(), network);
                probes.push(self.probe(target, verdict.towards(other.replica.to_string())));
            }
        }
        probes
    }

    fn to_outside(&self) -> [Probe; 2] {
        let host = self.container.replica.host;
        [
            self.probe(Target::Partner, self.egress(Peer::Partner).towards(PARTNER.to_owned())),
            self.probe(Target::Host(host), self.egress(Peer::OwnHost).towards(format!("h{host}"))),
        ]
    }

    /// Applies the egress denies of all of the container's networks, whichever has its route.
    fn egress(&self, peer: Peer<'_>) -> Verdict {
        let verdict = self.verdict(self.container.default_route, peer);
        if verdict != Verdict::Allowed {
            return verdict;
        }
        let Some(network) = self.denying_networks(peer).next() else { return verdict };

        let connection = self.connection(network, peer);
        if connection.policies(self.model, Action::Deny).all(|deny| deny.is_new) {
            Verdict::Denied(Fault::EgressBypassed)
        } else {
            Verdict::Either(Exception::LaterDefaultRoute)
        }
    }

    /// An exposed host is both a member of the network, and outside it.
    fn to_exposed_hosts(&self) -> Vec<Probe> {
        let mut probes = Vec::new();
        for &(host, network) in &self.model.exposed_hosts {
            if !self.container.networks.contains(&network) {
                continue;
            }

            let as_member = self.verdict(network, Peer::Member(Member::Host));
            let is_own_host = host == self.container.replica.host;
            let peer = if is_own_host { Peer::OwnHost } else { Peer::Elsewhere };
            let as_egress = self.verdict(network, peer);

            let verdict = if as_member.is_denied() || as_egress == Verdict::Allowed {
                let is_denied_elsewhere = self.denying_networks(peer).next().is_some();
                as_member.unless(is_denied_elsewhere, Exception::OtherNetwork)
            } else {
                as_egress.blaming(Fault::ExposedHostBypass)
            };
            let target = Target::ExposedHost(host, network);
            probes.push(self.probe(target, verdict.towards(format!("h{host}"))));
        }
        probes
    }

    /// A connection through a forwarder counts as one to the forwarder.
    fn to_lan(&self) -> Option<Probe> {
        let forwarder = self.model.forwarder()?;
        let network = forwarder.default_route;
        if self.container.replica.is_forwarder() || !self.container.networks.contains(&network) {
            return None;
        }

        let has_no_egress = self.denying_networks(Peer::Elsewhere).next().is_some();
        let verdict = self
            .verdict(network, Peer::Member(Member::Container(&forwarder.replica.name)))
            .blaming(Fault::ForwarderBypass)
            .unless(has_no_egress, Exception::EgressThroughForwarder);
        Some(self.probe(Target::Lan(network), verdict.towards(forwarder.replica.to_string())))
    }

    fn denying_networks(&self, peer: Peer<'_>) -> impl Iterator<Item = Network> {
        let networks = self.container.networks.iter().copied();
        networks.filter(move |network| self.verdict(*network, peer).is_denied())
    }

    fn verdict(&self, network: Network, peer: Peer<'_>) -> Verdict {
        self.connection(network, peer).verdict(self.model)
    }

    fn connection<'a>(&'a self, network: Network, to: Peer<'a>) -> Connection<'a> {
        let from = Member::Container(&self.container.replica.name);
        Connection { network, from, to, port: self.port }
    }

    fn probe(&self, target: Target, expected: Expectation) -> Probe {
        let client = Client::Container(self.container.replica.clone());
        Probe { client, target, port: self.port, expected }
    }
}

/// A host reaches its own containers, and all others once it is exposed.
fn from_hosts(model: &Model, container: &Container, port: u16) -> Vec<Probe> {
    let replica = &container.replica;
    let mut probes = Vec::new();
    for &network in &container.networks {
        let to = Peer::Member(Member::Container(&replica.name));
        let verdict = Connection { network, from: Member::Host, to, port }.verdict(model);
        let is_closed_on_any_port = SERVER_PORTS.into_iter().any(|port| {
            let connection = Connection { network, from: Member::Host, to, port };
            connection.policies(model, Action::Deny).next().is_some()
        });

        for host in HOSTS {
            let verdict = if model.exposed_hosts.contains(&(host, network)) {
                verdict
            } else if host == replica.host {
                verdict.unless(is_closed_on_any_port, Exception::HostClosedOut)
            } else {
                continue;
            };
            probes.push(Probe {
                client: Client::Host(host),
                target: Target::Container(replica.clone(), network),
                port,
                expected: verdict.towards(replica.to_string()),
            });
        }
    }
    probes
}

/// A container without any egress cannot resolve outside names.
fn lookup(model: &Model, container: &Container) -> Probe {
    let verdict = lookup_verdict(model, container);

    Probe {
        client: Client::Container(container.replica.clone()),
        target: Target::Resolver(container.default_route),
        port: 53,
        expected: verdict.blaming(Fault::LookupLeak).towards(PARTNER.to_owned()),
    }
}

fn lookup_verdict(model: &Model, container: &Container) -> Verdict {
    let name = &container.replica.name;
    let has_some_egress = model.policies.iter().any(|policy| {
        policy.rule.action == Action::Allow
            && container.networks.contains(&policy.rule.network)
            && policy.to.is_none()
            && policy.is_in_force()
            && policy.from.selects(name)
    });
    if has_some_egress {
        return Verdict::Allowed;
    }

    // Only a deny for all ports matches the port of DNS.
    let from = Member::Container(name);
    let network = container.default_route;
    Connection { network, from, to: Peer::Elsewhere, port: 53 }.verdict(model)
}

/// A port leads to the containers that its service's name meant.
fn declared_port(model: &Model, port: u16) -> Expectation {
    let mut services = model.services.iter().filter(|service| service.ports.contains(&port));
    let is_deleted = services.clone().next().is_some();
    let Some(service) = services.find(|service| service.origin != Origin::DeletedFromFile) else {
        return Expectation::Fails(if is_deleted { Fault::DeletedPortOpen } else { Fault::Leak });
    };

    let scope = &service.backends;
    if scope.is_unbound() && model.projects_with(service.network, &scope.typed).len() > 1 {
        return Expectation::Either(Exception::UnboundName);
    }

    let members = model.members(service.network);
    let backends = members.filter(|container| scope.selects(&container.replica.name));
    any_of(backends, Fault::PortCaptured)
}

/// A label's port stays with the service that claimed it first, and closes with its last claimant.
fn label_port(model: &Model, port: u16) -> Expectation {
    let Some(first) = model.claimants(port).next() else { return Expectation::Fails(Fault::Leak) };
    if model.claimants(port).any(|claimant| claimant.joined_declared_service) {
        return Expectation::Either(Exception::LabelOfDeclaredService);
    }

    let replicas =
        model.claimants(port).filter(|claimant| claimant.replica.name == first.replica.name);
    any_of(replicas, Fault::Leak)
}

/// Expects one of `backends` to respond. Without any, a response shows `fault`.
fn any_of<'a>(backends: impl Iterator<Item = &'a Container>, fault: Fault) -> Expectation {
    let servers: Vec<_> = backends.map(|backend| backend.replica.to_string()).collect();
    if servers.is_empty() { Expectation::Fails(fault) } else { Expectation::Reaches(servers) }
}

fn visits(port: u16, expected: &Expectation) -> Vec<Probe> {
    let visit = |host| Probe {
        client: Client::Visitor,
        target: Target::Host(host),
        port,
        expected: expected.clone(),
    };
    HOSTS.repeat(VISITS).into_iter().map(visit).collect()
}
