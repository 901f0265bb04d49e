//! Concurrent changes to one service, its port, two policies and a network's settings.
//!
//! Each accepted change must apply or be reported as lost, and no client may gain access that one
//! of the changes denied. A later change must apply, and must raise nothing.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use serde_json::{from_value, json};
use weft_control::{
    cluster::Cluster,
    request::{Answer, Request, RequestId, ServiceName, ServiceOrder},
};
use weft_model::{
    Label, NetworkId, NodeId, PolicyAction, PortRange, PortSpan, Protocol, Publication,
};

use crate::{
    host::{address, pick_present},
    log::note,
    simulation::{Fault, Simulation},
};

/// Deserialises a JSON literal.
macro_rules! parse {
    ($json:tt) => {
        from_value(json!($json)).expect("the JSON is valid")
    };
}

const NETWORK: &str = "contested";
const PORT: u16 = 8080;
const RANGES: [&str; 3] = ["10.0.0.0/8", "10.1.0.0/16", "192.0.2.0/24"];
const CLIENTS: [[u8; 4]; 4] = [[10, 1, 0, 1], [10, 2, 0, 1], [192, 0, 2, 1], [203, 0, 113, 1]];
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
enum Change {
    /// Publishes the port of the service `web`, for one range or for all clients.
    Publish(Option<&'static str>),
    Unpublish,
    Affinity(u32),
    Remove,
    /// Publishes another port for the service that is named after the host.
    Claim(Option<&'static str>),
    AddPolicy(PolicyAction),
    RemovePolicy(PolicyAction),
    /// Lets labels publish ten ports, starting at this one.
    LabelPorts(u16),
}

/// A change that a host has accepted.
#[derive(Clone, Copy, Debug)]
struct Accepted {
    change: Change,
    host: usize,
    node: NodeId,
}

/// The objects that the changes compete for.
struct Objects {
    network: NetworkId,
    /// The names of the allow and the deny policy.
    policies: [Label; 2],
}

impl Simulation {
    /// Lets up to three hosts change the same objects at once. Starts and ends converged.
    pub(crate) fn run_conflicts(&mut self) -> Result<(), Fault> {
        self.users.other_answers.clear();
        let objects = self.declare_objects()?;
        let writers: BTreeSet<usize> =
            (0..3).map(|_| pick_present(&self.hosts, &mut self.world)).collect();
        let is_partitioned = self.world.chance(0.5);
        let subject = self.world.below(5);
        let mut pending = Vec::new();
        for &host in &writers {
            if is_partitioned {
                note!(self.world, host, "partitioned from all other nodes");
                self.world.network.isolate([address(host)]);
            }
        }
        for &host in &writers {
            let change = self.pick_change(subject);
            let request = self.hosts[host].ask(&mut self.world, objects.request(change, host));
            pending.push((Accepted { change, host, node: self.hosts[host].id }, request));
            if is_partitioned {
                let pause = self.world.millis(0, 1500);
                self.pass(pause)?;
            }
        }
        let mut accepted = Vec::new();
        for (one, request) in pending {
            accepted.extend(self.response(one.host, request)?.map(|_| one));
        }
        if self.world.chance(0.3) {
            let index = pick_present(&self.hosts, &mut self.world);
            let host = &mut self.hosts[index];
            host.kill(&mut self.world);
            host.start(&mut self.world);
        }
        self.world.network.heal();
        self.settle()?;
        self.expect_everywhere(|cluster| objects.check(cluster, &accepted))?;
        self.resolve(&objects, &accepted)
    }

    /// Repeats one change, which must then apply, and dismisses the other lost changes.
    fn resolve(&mut self, objects: &Objects, accepted: &[Accepted]) -> Result<(), Fault> {
        if let Some(one) = self.world.pick(accepted).copied()
            && self.request(objects.request(one.change, one.host))?.is_some()
            && !matches!(one.change, Change::Claim(_))
        {
            self.expect_everywhere(|cluster| {
                let applies = objects.applies(cluster, one);
                applies.ok_or_else(|| format!("the repeated {one:?} does not apply"))
            })?;
        }
        self.require(Request::DismissConflicts { network: NETWORK.into() })?;
        self.expect_everywhere(|cluster| objects.check(cluster, &[]))?;
        self.world.audit.removed_networks.insert(objects.network);
        self.require(Request::RemoveNetwork { network: objects.network.to_string(), force: true })?;
        self.settle()
    }

    fn declare_objects(&mut self) -> Result<Objects, Fault> {
        let network = parse!({"name": NETWORK, "subnets": ["10.99.0.0/24"]});
        let Answer::Network(network) = self.require(Request::CreateNetwork(network))? else {
            return Err(self.fault("unexpected response to a network request".into()));
        };
        self.expect_everywhere(|cluster| {
            cluster.network(network).map(drop).ok_or_else(|| "the network is missing".into())
        })?;
        let mut policies = Vec::new();
        for action in [PolicyAction::Allow, PolicyAction::Deny] {
            if let Answer::Policy(name) = self.require(add_policy(action))? {
                policies.push(name);
            }
        }
        let policies = policies.try_into().expect("a policy request returns a name");
        let objects = Objects { network, policies };
        self.require(objects.request(Change::Publish(None), 0))?;
        self.expect_everywhere(|cluster| match cluster.declarations(network).count() {
            3 => objects.check(cluster, &[]),
            _ => Err("a declaration is missing".into()),
        })?;
        Ok(objects)
    }

    fn pick_change(&mut self, subject: usize) -> Change {
        let range = RANGES.get(self.world.below(RANGES.len() + 1)).copied();
        let action = [PolicyAction::Allow, PolicyAction::Deny][subject % 2];
        let number = [1_u16, 5, 20][self.world.below(3)];
        match (subject, self.world.below(6)) {
            (0, 0..3) => Change::Publish(range),
            (0, 3) => Change::Unpublish,
            (0, 4) => Change::Remove,
            (0, _) => Change::Affinity(number.into()),
            (1 | 2, 0..3) => Change::AddPolicy(action),
            (1 | 2, _) => Change::RemovePolicy(action),
            (3, _) => Change::Claim(range),
            _ => Change::LabelPorts(number),
        }
    }

    /// Sends `request` to a random host. Returns `None` if the host refuses it.
    fn request(&mut self, request: Request) -> Result<Option<Answer>, Fault> {
        let host = pick_present(&self.hosts, &mut self.world);
        let request = self.hosts[host].ask(&mut self.world, request);
        self.response(host, request)
    }

    fn require(&mut self, request: Request) -> Result<Answer, Fault> {
        let what = format!("a converged cluster refused {request:?}");
        self.request(request)?.ok_or_else(|| self.fault(what))
    }

    fn response(
        &mut self,
        host: usize,
        request: Option<RequestId>,
    ) -> Result<Option<Answer>, Fault> {
        let deadline = self.world.now + TIMEOUT;
        while let Some(request) = request.filter(|_| self.world.now < deadline) {
            self.users.take_answers(&mut self.hosts, &mut self.world);
            if let Some(response) = self.users.other_answers.remove(&(host, request)) {
                return Ok(response.ok());
            }
            self.pass(Duration::from_millis(20))?;
        }
        Err(self.fault(format!("n{host} did not respond to a request")))
    }

    /// Waits until `check` passes on all hosts.
    fn expect_everywhere(
        &mut self,
        check: impl Fn(&Cluster) -> Result<(), String>,
    ) -> Result<(), Fault> {
        let deadline = self.world.now + TIMEOUT;
        loop {
            self.pass(Duration::from_millis(100))?;
            let mut present = self.hosts.iter().filter(|host| host.is_present());
            let outcome = present.try_for_each(|host| {
                let agent = host.agent.as_ref().ok_or("the agent is not running")?;
                check(&agent.cluster).map_err(|what| format!("n{}: {what}", host.index))
            });
            match outcome {
                Ok(()) => return Ok(()),
                Err(what) if self.world.now >= deadline => return Err(self.fault(what)),
                Err(_) => {}
            }
        }
    }
}

impl Objects {
    fn request(&self, change: Change, host: usize) -> Request {
        let network = || NETWORK.to_owned();
        let named = |service| ServiceName { service, network: Some(network()) };
        let name = named(web());
        Request::Service(match change {
            Change::Publish(range) => {
                let publication = publication(PORT, range);
                ServiceOrder::Publish { name, publication }
            }
            Change::Unpublish => {
                ServiceOrder::Unpublish { name, port: None, target: 80, protocol: Protocol::Tcp }
            }
            Change::Affinity(seconds) => {
                ServiceOrder::Update { name, update: parse!({"affinity": seconds}), revision: None }
            }
            Change::Remove => ServiceOrder::Remove(name),
            Change::Claim(range) => {
                let publication = publication(PORT + 1, range);
                ServiceOrder::Publish { name: named(claimant(host)), publication }
            }
            Change::AddPolicy(action) => return add_policy(action),
            Change::RemovePolicy(action) => {
                let name = self.policy(action).clone();
                return Request::RemovePolicy { network: network(), name };
            }
            Change::LabelPorts(first) => {
                let update = parse!({"label_ports": [label_ports(first)]});
                return Request::UpdateNetwork { network: network(), update };
            }
        })
    }

    /// Checks the outcome of the `accepted` changes.
    fn check(&self, cluster: &Cluster, accepted: &[Accepted]) -> Result<(), String> {
        let lost = cluster.lost_changes(self.network);
        for one in accepted {
            if self.is_widened(cluster, *one) {
                return Err(format!("a conflict widens the access that {one:?} restricted"));
            }
            let is_reported = match one.change {
                Change::Claim(_) => cluster
                    .service(self.network, &claimant(one.host))
                    .is_some_and(|view| view.declared_ports().any(|(_, holder)| holder.is_some())),
                _ => lost.iter().any(|lost| lost.writer == Some(one.node)),
            };
            match (self.applies(cluster, *one), is_reported) {
                (false, false) => return Err(format!("{one:?} vanished without a finding")),
                (true, true) => return Err(format!("{one:?} applies, but is reported as lost")),
                (true, false) | (false, true) => {}
            }
        }
        match lost.iter().find(|lost| accepted.iter().all(|one| lost.writer != Some(one.node))) {
            Some(lost) => Err(format!("{lost:?} is reported without a conflict")),
            None => Ok(()),
        }
    }

    fn applies(&self, cluster: &Cluster, Accepted { change, host, .. }: Accepted) -> bool {
        let definition = cluster.service(self.network, &web()).and_then(|view| view.definition());
        let has = |action| cluster.policies(self.network).any(|(_, one)| one.action == action);
        match change {
            Change::Publish(range) => self.ports(cluster, &web()) == [publication(PORT, range)],
            Change::Unpublish => definition.is_some_and(|web| web.published.is_empty()),
            Change::Affinity(seconds) => {
                definition.is_some_and(|web| web.affinity == Some(seconds))
            }
            Change::Remove => definition.is_none(),
            Change::Claim(_) => !self.ports(cluster, &claimant(host)).is_empty(),
            Change::AddPolicy(action) => has(action),
            Change::RemovePolicy(action) => !has(action),
            Change::LabelPorts(first) => {
                json!(cluster.settings(self.network).label_ports) == json!([label_ports(first)])
            }
        }
    }

    /// Returns whether `cluster` admits something that the change denied.
    fn is_widened(&self, cluster: &Cluster, one: Accepted) -> bool {
        match one.change {
            Change::Publish(range) => self.ports(cluster, &web()).iter().any(|port| {
                let mut clients = CLIENTS.into_iter().map(IpAddr::from);
                clients.any(|ip| admits(port, ip) && !admits(&publication(PORT, range), ip))
            }),
            Change::Unpublish | Change::Remove => !self.ports(cluster, &web()).is_empty(),
            Change::Claim(range) => {
                let ports = cluster.services(self.network).flat_map(|view| view.published());
                let ports: Vec<_> = ports.filter(|port| port.port.get() == PORT + 1).collect();
                !matches!(ports[..], [port] if port.is_restricted() || range.is_none())
            }
            Change::AddPolicy(PolicyAction::Deny) | Change::RemovePolicy(PolicyAction::Allow) => {
                !self.applies(cluster, one)
            }
            Change::LabelPorts(first) => (1..40_u16).any(|port| {
                let number = port.try_into().expect("the port is not 0");
                let probe = PortRange::new(Protocol::Tcp, PortSpan { first: number, last: number });
                probe.is_within(&cluster.settings(self.network).label_ports)
                    && !(first..first + 10).contains(&port)
            }),
            Change::Affinity(_) | Change::AddPolicy(_) | Change::RemovePolicy(_) => false,
        }
    }

    fn ports(&self, cluster: &Cluster, service: &Label) -> Vec<Publication> {
        let view = cluster.service(self.network, service);
        view.into_iter().flat_map(|view| view.published()).copied().collect()
    }

    fn policy(&self, action: PolicyAction) -> &Label {
        &self.policies[usize::from(action == PolicyAction::Deny)]
    }
}

fn admits(port: &Publication, client: IpAddr) -> bool {
    !port.is_restricted() || port.allow_from.ranges().iter().any(|range| range.contains(client))
}

fn publication(port: u16, range: Option<&str>) -> Publication {
    parse!({"protocol": "tcp", "port": port, "target": 80, "allow_from": range.as_slice()})
}

fn add_policy(action: PolicyAction) -> Request {
    let mut policy = weft_control::request::PolicyFields::new(action);
    // An allow for all containers would cancel the deny, and be refused.
    if action == PolicyAction::Allow {
        policy.to.name = Some(web());
    }
    Request::AddPolicy { network: NETWORK.into(), policy, owner: None }
}

fn label_ports(first: u16) -> String {
    format!("{first}-{}", first + 9)
}

fn web() -> Label {
    parse!("web")
}

fn claimant(host: usize) -> Label {
    crate::host::node_name(host)
}
