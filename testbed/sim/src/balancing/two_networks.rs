//! A project with a plain and an encrypted network, which all hosts start at once.
//!
//! Two containers are on both networks, and form an active/standby service on each. Every host has
//! a client, which on one host is only on the encrypted network. While one host fails, the clients
//! of the others must have one writer.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use rand::seq::SliceRandom as _;
use serde_json::{Value, from_value, json};
use weft_control::{
    networks::{
        definition::{Carriers, free_subnet},
        named_pool::NamedPool,
    },
    request::{Request, RequestId, ServiceOrder},
};
use weft_model::{Label, Subnet};

use super::{
    oracle::{DETECTION_BOUND, GRACE, RECORD_BOUND},
    scenario::SAMPLE_INTERVAL,
    site::{Failure, FailureKind, Health, Replica, Service, Site, Transport},
    tasks::{FIRST_PROBE_TIMEOUT, Tasks},
};
use crate::{
    audit::Running,
    disk::Condition,
    episodes::SECOND,
    host::address,
    log::note,
    mutant::Mutant,
    resolver::{Found, look_up},
    simulation::{Fault, Simulation},
};

/// A failure of the host of one backend.
#[derive(Clone, Copy, Debug)]
pub(super) enum Outage {
    StoppedAgent,
    /// The host is lost, and then returns without its agent.
    ReturnWithoutAgent,
}

pub(super) const OUTAGES: [Outage; 2] = [Outage::StoppedAgent, Outage::ReturnWithoutAgent];

const DB: Service = Service { name: "db", replicas: 2, port: None, is_standby: true };
const TRANSPORTS: [Transport; 2] = [Transport::Plain, Transport::Encrypted];

/// Starts the project, and lets the primary's host have the `first` outage. Others may follow.
pub(super) fn run(sim: &mut Simulation, first: Outage) -> Result<(), Fault> {
    sim.world.has_firewalls = sim.world.chance(0.5);
    sim.world.forget_after = 24 * 3600 * SECOND;
    sim.power_on(sim.present())?;
    sim.pass(3 * SECOND)?;

    create_networks(sim)?;
    let mut project = Project::start(sim)?;
    project.suffer(first, project.primary)?;

    while project.sim.world.chance(0.3) {
        let outage = OUTAGES[project.sim.world.below(OUTAGES.len())];
        let host = if project.sim.world.chance(0.5) { project.primary } else { project.standby };
        project.suffer(outage, host)?;
    }
    Ok(())
}

/// Lets all hosts create both networks at once, in alternating orders, and checks their subnets.
fn create_networks(sim: &mut Simulation) -> Result<(), Fault> {
    for round in 0..TRANSPORTS.len() {
        let mut requests = Vec::new();
        for host in sim.present() {
            let transport = TRANSPORTS[(host + round) % TRANSPORTS.len()];
            requests.extend(begin_create(sim, host, transport).map(|request| (host, request)));
        }
        for (host, request) in requests {
            sim.wait_for_success(host, request)?;
        }

        // Docker may ask for the next subnet before or after the peers' networks have arrived.
        if sim.world.chance(0.5) {
            sim.pass(SECOND)?;
        }
    }
    sim.pass(RECORD_BOUND)?;

    for host in sim.present() {
        let subnets = TRANSPORTS.map(|transport| subnet_of(sim, host, transport));
        if !matches!(subnets, [Some(plain), Some(encrypted)] if !plain.overlaps(encrypted.net())) {
            return Err(sim.fault(format!("on n{host}, the networks share a subnet: {subnets:?}")));
        }
    }
    Ok(())
}

/// Requests a network with the subnet that the Docker driver would choose, unless `host` knows it.
fn begin_create(sim: &mut Simulation, host: usize, transport: Transport) -> Option<RequestId> {
    let cluster = &sim.hosts[host].agent.as_ref().expect("the agent is running").cluster;
    let name: Label = network_name(transport).parse().expect("the name is a valid label");
    if cluster.find_network(name.as_str()).is_some() {
        return None;
    }

    let subnet = if sim.world.is(Mutant::IgnoresNetworkNames) {
        free_subnet(Carriers::All, cluster, &[]).ok()
    } else {
        NamedPool::new(cluster, &name).and_then(|pool| pool.ipv4(&[], None))
    };
    let subnet = subnet.expect("the cluster has a free subnet");

    let is_encrypted = transport == Transport::Encrypted;
    let network = json!({"name": name, "subnets": [subnet], "encrypted": is_encrypted});
    let network = from_value(network).expect("the JSON is a valid network request");
    Some(sim.send(host, Request::CreateNetwork(network)))
}

fn subnet_of(sim: &Simulation, host: usize, transport: Transport) -> Option<Subnet> {
    let network = sim.hosts[host].agent.as_ref()?.cluster.find_network(network_name(transport))?;
    Some(network.pools[0].subnet)
}

fn network_name(transport: Transport) -> &'static str {
    match transport {
        Transport::Plain => "front",
        Transport::Encrypted => "back",
    }
}

/// Returns a name that only one network has, because a container resolves the names of both.
fn name_on(transport: Transport, name: &str) -> Label {
    format!("{name}-{}", network_name(transport)).parse().expect("the name is a valid label")
}

struct Project<'a> {
    sim: &'a mut Simulation,
    /// The hosts of the backend with the greater weight, and of the other.
    primary: usize,
    standby: usize,
    clients: Vec<Client>,
    /// The failure, from which the clients' hosts derive the state of their tunnels.
    site: Site,
}

/// A client's endpoint on one network.
struct Client {
    endpoint: Running,
    transport: Transport,
    tasks: Tasks,
}

impl<'a> Project<'a> {
    fn start(sim: &'a mut Simulation) -> Result<Self, Fault> {
        for transport in TRANSPORTS {
            let service = json!({
                "name": name_on(transport, DB.name), "network": network_name(transport), "vip": "auto", "prefer": "standby",
            });
            let service = from_value(service).expect("the JSON is a valid service");
            sim.perform(0, Request::Service(ServiceOrder::Create(service)))?;
        }

        let mut hosts = sim.present();
        hosts.shuffle(&mut sim.world.random);
        let [primary, standby, encrypted_only] = [hosts[0], hosts[1], hosts[2]];
        let mut clients = Vec::new();
        for transport in TRANSPORTS {
            for (host, weight) in [(primary, "2"), (standby, "1")] {
                let fields = json!({"service": name_on(transport, DB.name), "labels": {"weft.weight": weight}});
                attach(sim, host, &format!("db-n{host}"), transport, fields)?;
            }
            for &host in &hosts {
                if (host, transport) == (encrypted_only, Transport::Plain) {
                    continue;
                }
                let endpoint = attach(sim, host, &format!("client-n{host}"), transport, json!({}))?;
                clients.push(Client { endpoint, transport, tasks: Tasks::default() });
            }
        }

        let replicas = [primary, standby].map(probed_replica).into();
        let site = Site { transport: Transport::Encrypted, replicas, failure: None, drain: None };
        let mut project = Self { sim, primary, standby, clients, site };
        project.settle(RECORD_BOUND)?;
        Ok(project)
    }

    /// Lets `host` have the `outage`, restarts another agent during it, and repairs the host.
    fn suffer(&mut self, outage: Outage, host: usize) -> Result<(), Fault> {
        note!(self.sim.world, host, "outage: {outage:?}");
        if matches!(outage, Outage::ReturnWithoutAgent) {
            self.sim.world.network.isolate([address(host)]);
            self.fail(host, FailureKind::LinkDown)?;
            self.restart_other_agent(host)?;
            self.sim.heal_network();
        }

        self.sim.stop_agent(host);
        self.fail(host, FailureKind::StoppedAgent)?;
        self.restart_other_agent(host)?;

        self.site.failure = None;
        self.sim.clear_faults();
        self.settle(DETECTION_BOUND)
    }

    fn fail(&mut self, host: usize, kind: FailureKind) -> Result<(), Fault> {
        self.site.failure = Some(Failure { host, kind, since: self.sim.world.now });
        self.settle(DETECTION_BOUND + GRACE)
    }

    /// Restarts the agent of a healthy host, whose disk may be full. That must change nothing.
    fn restart_other_agent(&mut self, failed: usize) -> Result<(), Fault> {
        let mut others = self.sim.present();
        others.retain(|host| *host != failed);
        let host = others[self.sim.world.below(others.len())];
        if self.sim.world.chance(0.5) {
            self.sim.hosts[host].disk.condition = Condition::Full;
        }

        self.sim.hosts[host].kill(&mut self.sim.world);
        if !self.sim.hosts[host].start(&mut self.sim.world) {
            return Err(self.sim.fault(format!("the agent of n{host} does not start")));
        }
        self.watch(FIRST_PROBE_TIMEOUT + RECORD_BOUND)?;

        self.sim.hosts[host].disk.condition = Condition::Fine;
        self.watch(RECORD_BOUND)
    }

    /// Gives the agents `span` to react to a change, and then checks the clients.
    fn settle(&mut self, span: Duration) -> Result<(), Fault> {
        let end = self.sim.world.now + span;
        while self.sim.world.now < end {
            self.pass_interval()?;
        }
        self.watch(SECOND)
    }

    /// Checks the clients throughout `span`.
    fn watch(&mut self, span: Duration) -> Result<(), Fault> {
        let end = self.sim.world.now + span;
        while self.sim.world.now < end {
            self.pass_interval()?;
            self.check_clients()?;
        }
        Ok(())
    }

    fn pass_interval(&mut self) -> Result<(), Fault> {
        let Simulation { hosts, world, .. } = &mut *self.sim;
        for Client { endpoint, transport, tasks } in &mut self.clients {
            if *transport == Transport::Encrypted {
                tasks.poll(&mut hosts[endpoint.host], world, &self.site, endpoint.network);
            }
        }
        self.sim.pass(SAMPLE_INTERVAL)
    }

    /// Checks that the new connections of each healthy host go to the one active backend.
    fn check_clients(&mut self) -> Result<(), Fault> {
        let failed = self.site.failure.map(|failure| failure.host);
        for Client { endpoint, transport, .. } in &self.clients {
            if Some(endpoint.host) == failed {
                continue;
            }
            // An agent that has just started holds the query back.
            let Some(used) = backend_hosts(self.sim, endpoint, *transport) else { continue };

            let expected = BTreeSet::from_iter(self.active_host(*transport));
            if used != expected {
                let network = network_name(*transport);
                return Err(self.sim.fault(format!(
                    "on n{}, db on {network} has its writer on {used:?} instead of {expected:?}",
                    endpoint.host
                )));
            }
        }
        Ok(())
    }

    /// Predicts the host that gets the connections over `transport`.
    fn active_host(&self, transport: Transport) -> Option<usize> {
        let failure = self.site.failure.filter(|failure| failure.host == self.primary);
        match (failure.map(|failure| failure.kind), transport) {
            (None, _) | (Some(FailureKind::StoppedAgent), Transport::Plain) => Some(self.primary),
            // The primary still has its plain clients, so the encrypted ones get no other.
            (Some(FailureKind::StoppedAgent), Transport::Encrypted) => None,
            (Some(_), _) => Some(self.standby),
        }
    }
}

/// Returns the hosts that the VIP of `db` leads `client` to, or `None` if its query gets no answer.
fn backend_hosts(
    sim: &mut Simulation,
    client: &Running,
    transport: Transport,
) -> Option<BTreeSet<usize>> {
    let host = &sim.hosts[client.host];
    let vips = match look_up(host, &mut sim.world, client, &name_on(transport, DB.name)) {
        Found::Addresses(vips) => vips,
        Found::Nothing => BTreeSet::new(),
        Found::Unknown => return None,
    };
    let mut addresses: BTreeSet<IpAddr> =
        vips.into_iter().flat_map(|vip| host.kernel.backends(vip, None)).collect();
    addresses.retain(|address| host.kernel.route(client.network, *address).is_some());

    let running = sim.world.audit.running.values();
    let backends = running.filter(|container| !container.ips.is_disjoint(&addresses));
    Some(backends.map(|backend| backend.host).collect())
}

/// Attaches the container `name` to one more network.
fn attach(
    sim: &mut Simulation,
    host: usize,
    name: &str,
    transport: Transport,
    mut fields: Value,
) -> Result<Running, Fault> {
    fields["name"] = json!(name_on(transport, name));
    fields["network"] = json!(network_name(transport));

    let Simulation { hosts, world, users } = sim;
    world.audit.latest = None;
    users.attach_sandbox(&mut hosts[host], world, format!("/run/netns/{name}"), fields);
    let endpoint = sim.wait_for(&format!("{name} is attached"), |sim| sim.world.audit.latest)?;
    Ok(sim.world.audit.running[&endpoint].clone())
}

/// Returns a replica that makes the other hosts probe `host`. It has no endpoint, and so no check.
fn probed_replica(host: usize) -> Replica {
    Replica {
        name: format!("db-n{host}"),
        service: DB,
        host,
        endpoint: None,
        address: None,
        health: Health::Passing,
        is_drained: false,
    }
}
