//! Chooses the arguments of one step, with a bias towards objects that exist.

use std::collections::{BTreeMap, BTreeSet};

use rand::{
    RngExt as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};

use crate::soak::{
    declarations::{
        APPLIED, Action, CONTAINER_PORTS, CONTAINERS, DOMAINS, Mode, PORT_RANGE, Policy,
        PolicyPort, Port, Prefer, Protocol, Publication, SERVICE_PORTS, SERVICES, Selector,
        Service, ServiceLabels, Source,
    },
    model::Model,
    step::{Manifest, NewContainer, NewNetwork, Part, Runtime, Setup, Step},
};
use crate::{harness::Replayable as _, soak::sockets::OUTSIDE};

/// Kinds of step, with their relative frequencies.
pub(super) type Weights = &'static [(&'static str, u32)];

/// The operations whose outcome the model can determine after a crash.
const INTERRUPTIBLE: Weights = &[
    ("create-network", 8),
    ("remove-network", 3),
    ("allow-labels", 2),
    ("run", 16),
    ("stop", 8),
    ("attach", 7),
    ("detach", 4),
    ("put-service", 14),
    ("remove-service", 3),
    ("add-policy", 7),
    ("remove-policy", 5),
];

/// The operations whose outcome in the model does not depend on their order.
const CONCURRENT: Weights = &[
    ("run", 6),
    ("stop", 4),
    ("attach", 5),
    ("detach", 5),
    ("put-service", 3),
    ("add-policy", 2),
    ("remove-policy", 2),
    ("remove-network", 1),
];

pub(super) struct Draw<'a> {
    pub(super) rng: &'a mut StdRng,
    pub(super) setup: &'a Setup,
    pub(super) without: &'a [String],
    pub(super) model: &'a Model,
    pub(super) running: &'a [u8],
}

impl Draw<'_> {
    /// Chooses a step, which runs on `host` if that is given. Returns `None` if no step applies.
    pub(super) fn step(&mut self, weights: Weights, host: Option<u8>) -> Option<Step> {
        let enabled: Vec<_> = weights.iter().filter(|(kind, _)| self.has(kind)).collect();
        let (kind, _) = enabled.choose_weighted(self.rng, |(_, weight)| *weight).ok()?;
        if super::FAULTS.iter().chain(super::SILENT_FAULTS).any(|(fault, _)| fault == kind) {
            return self.fault(kind);
        }
        self.operation(if self.networks().is_empty() { "create-network" } else { kind }, host)
    }

    fn operation(&mut self, kind: &str, on: Option<u8>) -> Option<Step> {
        let host = on.or_else(|| self.running.choose(self.rng).copied())?;
        let mut manual = self.networks();
        manual.retain(|name| name != APPLIED);
        let network = manual.choose(self.rng).cloned().unwrap_or_else(|| "n0".to_owned());
        let (id, container) =
            (self.model.network_id(&network).unwrap_or_default(), self.container(on));
        Some(match kind {
            "create-network" => return self.create_network(host, on.is_some()),
            "remove-network" => Step::RemoveNetwork { host, network },
            "add-to-docker" => Step::AddToDocker { host, network: self.outside_docker()? },
            "allow-labels" => {
                Step::AllowLabels { host, network, allowed: !self.model.allows_labels(&id) }
            }
            "run" => return self.run(host),
            "stop" => Step::Stop { container, graceful: self.chance(25) },
            "attach" => Step::Attach { network: self.network_of(&container, false)?, container },
            "detach" => Step::Detach { network: self.network_of(&container, true)?, container },
            "set-health" => Step::SetHealth {
                sick: !self.model.container(&container).is_some_and(|it| it.sick),
                container,
            },
            "drain" => Step::Drain { container, draining: self.chance(50) },
            "drain-host" => Step::DrainHost { host, draining: self.chance(35) },
            "put-service" => Step::PutService {
                host,
                network,
                name: self.service_name(),
                service: self.service(),
            },
            "remove-service" => {
                let names: Vec<_> =
                    self.model.services().filter(|it| *it.0 == id).map(|it| it.1).collect();
                let name = names.choose(self.rng).map_or(SERVICES[0], |name| name).to_owned();
                Step::RemoveService { host, network, name }
            }
            "add-policy" => Step::AddPolicy { host, network, policy: self.policy() },
            "remove-policy" => {
                let policy = self.model.policies(&id).choose(self.rng).copied().cloned();
                Step::RemovePolicy {
                    host,
                    network,
                    policy: policy.unwrap_or_else(|| self.policy()),
                }
            }
            "apply" => Step::Apply { host, manifest: self.chance(85).then(|| self.manifest()) },
            "rename" => Step::Rename { host, via: self.pick(&[1, host]) },
            "together" => Step::Together { steps: self.batch(host) },
            other => unreachable!("{other} is not an operation"),
        })
    }

    fn fault(&mut self, kind: &str) -> Option<Step> {
        let mut hosts: Vec<u8> = (1..=self.setup.hosts).collect();
        hosts.shuffle(self.rng);
        let host = hosts[0];
        let replaceable =
            hosts.iter().copied().find(|it| *it != 1 && !self.setup.docker.contains(it));
        Some(match kind {
            "kill" => Step::Kill { host, graceful: self.chance(25) },
            "crash-during" => Step::CrashDuring {
                host,
                after_ms: self.pick(&[1, 3, 8, 20, 50, 120]),
                operation: Box::new(self.step(INTERRUPTIBLE, Some(host))?),
            },
            "freeze" => Step::Freeze { host },
            "power-off" => Step::PowerOff { host },
            "cut" => Step::Cut { pairs: self.cut(&hosts) },
            "flush" => Step::Flush { host },
            "damage" => {
                let network = self.networks().choose(self.rng)?.clone();
                Step::Damage { host, network, part: self.pick(&PARTS) }
            }
            "unplug" => Step::Unplug { container: self.container(None) },
            "readdress" => Step::Readdress { host },
            "evict" => Step::Evict { host: replaceable? },
            "rejoin" => Step::Rejoin { host: replaceable? },
            "upgrade" => Step::Upgrade { host: *self.setup.previous.first()? },
            "start" => {
                Step::Start { host: hosts.into_iter().find(|it| !self.running.contains(it))? }
            }
            "mend" => Step::Mend,
            "pause" => Step::Pause { seconds: self.pick(&[1, 4, 4, 6]) },
            "drop-tcp" => Step::DropTcp { host },
            "take-port" => {
                let mut ports: Vec<_> = SERVICE_PORTS.chain(CONTAINER_PORTS).collect();
                ports.shuffle(self.rng);
                let is_used = |port: &u16| !self.model.listeners((Protocol::Tcp, *port)).is_empty();
                Step::TakePort {
                    host,
                    port: ports.iter().copied().find(is_used).unwrap_or(ports[0]),
                }
            }
            "firewall" => Step::Firewall { host },
            "sicken" => {
                let checked = self.model.services().filter(|it| it.2.check).map(|it| it.1.clone());
                let checked = checked.into_iter().collect::<Vec<_>>().choose(self.rng).cloned();
                Step::Sicken { service: checked.unwrap_or_else(|| self.service_name()) }
            }
            "kill-upstream" => Step::KillUpstream,
            other => unreachable!("{other} is not a fault"),
        })
    }

    /// Chooses a partition, a broken link, a one-way link, or a host that receives nothing.
    fn cut(&mut self, hosts: &[u8]) -> Vec<(u8, u8)> {
        let (half, rest) = hosts.split_at(hosts.len() / 2);
        let (from, to, is_mutual) = self.pick(&[
            (half, rest, true),
            (&hosts[..1], &hosts[1..2], true),
            (&hosts[..1], &hosts[1..2], false),
            (&hosts[1..], &hosts[..1], false),
        ]);
        let pairs = from.iter().flat_map(|a| to.iter().map(|b| (*a, *b)));
        pairs.flat_map(|(a, b)| [(a, b)].into_iter().chain(is_mutual.then_some((b, a)))).collect()
    }

    /// Chooses concurrent operations, at most one for each container and each other kind of object.
    fn batch(&mut self, host: u8) -> Vec<Step> {
        let (host, mut steps) = (self.chance(50).then_some(host), BTreeMap::new());
        for step in (0..7).filter_map(|_| self.step(CONCURRENT, host)) {
            let subject = match &step {
                Step::Run { container, .. } => container.name.clone(),
                Step::Stop { container, .. }
                | Step::Attach { container, .. }
                | Step::Detach { container, .. } => container.clone(),
                Step::RemovePolicy { .. } => "add-policy".to_owned(),
                other => other.kind(),
            };
            steps.entry(subject).or_insert(step);
        }
        steps.into_values().collect()
    }

    fn create_network(&mut self, host: u8, is_host_fixed: bool) -> Option<Step> {
        let has_docker_network = self.model.networks().any(|(_, it)| it.name.starts_with('d'));
        let mut engines = self.setup.docker.clone();
        engines.retain(|it| self.running.contains(it) && (!is_host_fixed || *it == host));
        let docker = !engines.is_empty() && (!has_docker_network || self.chance(25));
        // Docker refuses overlapping subnets.
        let choices: &[_] = if docker {
            &[("d0", Some(82)), ("d1", Some(83))]
        } else {
            &[("n0", None), ("n1", None), ("n2", None)]
        };
        let free: Vec<_> =
            choices.iter().filter(|it| self.model.network_id(it.0).is_none()).collect();
        let (name, subnet) = **free.choose(self.rng)?;
        let has_encrypted = self.model.networks().any(|(_, network)| network.encrypted);
        let network = NewNetwork {
            name: name.to_owned(),
            subnet: subnet.or_else(|| self.pick(&[None, Some(80), Some(80), Some(81)])),
            encrypted: self.chance(35) || self.setup.site.encrypted && !has_encrypted,
            ipv6: self.chance(40),
            docker: docker && !(self.has("add-to-docker") && self.chance(50)),
        };
        Some(Step::CreateNetwork { host: if docker { self.pick(&engines) } else { host }, network })
    }

    /// Returns a network that was created for Docker, but is not added to it yet.
    fn outside_docker(&self) -> Option<String> {
        let mut networks = self.model.networks().map(|(_, network)| network);
        networks.find(|it| it.name.starts_with('d') && !it.docker).map(|it| it.name.clone())
    }

    fn run(&mut self, host: u8) -> Option<Step> {
        let free: Vec<_> =
            CONTAINERS.into_iter().filter(|it| self.model.container(it).is_none()).collect();
        let name = (*free.choose(self.rng)?).to_owned();
        let mut networks = self.networks();
        let in_docker: Vec<_> =
            self.model.networks().filter(|it| it.1.docker).map(|it| it.1.name.clone()).collect();
        let is_docker =
            self.setup.docker.contains(&host) && !in_docker.is_empty() && self.chance(70);
        if is_docker {
            networks.retain(|name| in_docker.contains(name));
        }
        let service = self.chance(80).then(|| self.service_name());
        let is_labelled = service.is_some() && self.has("labels") && self.chance(35);
        let container = NewContainer {
            name,
            runtime: if is_docker {
                Runtime::Docker
            } else {
                self.pick(&[Runtime::WeftRun, Runtime::WeftRun, Runtime::Netns])
            },
            role: self.pick(&ROLES).to_owned(),
            project: (is_docker && service.is_some())
                .then(|| self.pick(&["p", "p", "q"]).to_owned()),
            service,
            labels: if is_labelled { self.labels() } else { ServiceLabels::default() },
            port: self.chance(20).then(|| self.pick(&CONTAINER_PORTS)),
            address: self.chance(40).then(|| self.pick(&[2, 9, 100])),
        };
        Some(Step::Run { host, network: self.pick(&networks), container })
    }

    fn labels(&mut self) -> ServiceLabels {
        ServiceLabels {
            publish: self.chance(75).then(|| self.publication()),
            check: self.chance(40),
            prefer: self.chance(40).then(|| self.pick(&[Prefer::Local, Prefer::Standby])),
        }
    }

    fn service(&mut self) -> Service {
        let port = |protocol, target| Port { protocol, port: 80, target };
        let both = vec![port(Protocol::Tcp, 81), port(Protocol::Udp, 80)];
        Service {
            vip: self.chance(75),
            ports: self.pick(&[vec![], vec![port(Protocol::Tcp, 80)], both]),
            prefer: self.pick(&[Prefer::None, Prefer::None, Prefer::Local, Prefer::Standby]),
            affinity: self.chance(15).then_some(600),
            check: self.chance(50),
            published: self.chance(65).then(|| self.publication()).into_iter().collect::<Vec<_>>(),
        }
    }

    fn publication(&mut self) -> Publication {
        let is_udp = self.chance(30);
        let proxy_protocol = !is_udp && self.chance(15);
        let sources = [Source::Preserve, Source::Preserve, Source::Snat, Source::Local];
        let single = Publication {
            protocol: if is_udp { Protocol::Udp } else { Protocol::Tcp },
            port: self.rng.random_range(SERVICE_PORTS),
            target: if is_udp { 80 } else { self.pick(&[80, 81]) },
            count: None,
            mode: self.pick(&[Mode::Ingress, Mode::Ingress, Mode::Host]),
            source: if proxy_protocol { Source::Preserve } else { self.pick(&sources) },
            proxy_protocol,
            allow_from: self
                .chance(33)
                .then(|| format!("{}/32", self.pick(&OUTSIDE)))
                .into_iter()
                .collect::<Vec<_>>(),
        };
        let can_be_range = single.target == 81 && !proxy_protocol;
        if can_be_range && single.port % 2 == 1 {
            return Publication { port: PORT_RANGE[0], target: 80, count: Some(2), ..single };
        }
        single
    }

    fn policy(&mut self) -> Policy {
        let action = self.pick(&[Action::Deny, Action::Deny, Action::Allow]);
        let all = vec!["0.0.0.0/0".to_owned(), "::/0".to_owned()];
        let ranges = [vec![format!("{}/32", OUTSIDE[0])], all.clone()];
        let to_cidr = if self.chance(20) { self.pick(&ranges) } else { Vec::new() };
        let protocol = self.pick(&[Protocol::Tcp, Protocol::Tcp, Protocol::Udp]);
        let policy = Policy {
            action,
            from: self.selector(action),
            to: if to_cidr.is_empty() { self.selector(action) } else { Selector::default() },
            to_cidr,
            to_domain: Vec::new(),
            ports: self
                .chance(33)
                .then_some(PolicyPort { protocol, port: 80 })
                .into_iter()
                .collect::<Vec<_>>(),
            audit: action == Action::Deny && self.chance(10),
        };
        // Some policies become halves of a lockdown by domain.
        let choice = self.rng.random_range(0..8);
        let to = Selector::default();
        match (action, DOMAINS.get(choice)) {
            (Action::Allow, Some(domain)) => {
                Policy { to, to_cidr: Vec::new(), to_domain: vec![(*domain).to_owned()], ..policy }
            }
            (Action::Deny, _) if choice < 2 => Policy { to, to_cidr: all, ..policy },
            _ => policy,
        }
    }

    fn selector(&mut self, action: Action) -> Selector {
        let mut selector = Selector::default();
        match self.rng.random_range(0..5) {
            0 => {}
            // An allow would bind the name to the container's project, which the model lacks.
            1 if action == Action::Deny => selector.name = Some(self.pick(&CONTAINERS).to_owned()),
            2 => selector.name = Some(self.service_name()),
            _ => selector.labels = [("role".to_owned(), self.pick(&ROLES).to_owned())].into(),
        }
        selector
    }

    fn manifest(&mut self) -> Manifest {
        let service = |name: &str| self.chance(50).then(|| (name.to_owned(), self.service()));
        let services = SERVICES.into_iter().filter_map(service).collect();
        let policies: BTreeSet<_> =
            (0..self.rng.random_range(0..3)).map(|_| self.policy()).collect();
        Manifest { services, policies: policies.into_iter().collect() }
    }

    /// Returns the sorted names of the networks. Those with many containers appear several times.
    fn networks(&self) -> Vec<String> {
        let mut names = Vec::new();
        for (id, network) in self.model.networks() {
            names.extend(vec![network.name.clone(); 1 + self.model.members(id).len() / 2]);
        }
        names.sort();
        names
    }

    /// Chooses a network that `container` has joined, or one that it has not.
    fn network_of(&mut self, container: &str, is_joined: bool) -> Option<String> {
        let (model, mut names) = (self.model, self.networks());
        if let Some(container) = model.container(container) {
            let own = model.networks_of(container);
            names.retain(|name| {
                model.network_id(name).is_some_and(|id| own.contains(&id) == is_joined)
            });
        }
        names.choose(self.rng).cloned()
    }

    fn container(&mut self, host: Option<u8>) -> String {
        let local =
            self.model.containers.values().filter(|it| host.is_none_or(|host| it.host == host));
        let names: Vec<_> = local.map(|container| container.spec.name.as_str()).collect();
        names.choose(self.rng).copied().unwrap_or(CONTAINERS[0]).to_owned()
    }

    fn service_name(&mut self) -> String {
        if self.chance(25) { SERVICES[0] } else { self.pick(&SERVICES) }.to_owned()
    }

    fn has(&self, feature: &str) -> bool {
        !self.without.iter().any(|excluded| excluded == feature)
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_ratio(percent, 100)
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(self.rng).expect("there is a choice").clone()
    }
}

const ROLES: [&str; 3] = ["x", "y", "z"];
const PARTS: [Part; 8] = [
    Part::Uplink,
    Part::UplinkState,
    Part::Tunnel,
    Part::Bridge,
    Part::BridgeState,
    Part::Rules,
    Part::Neighbours,
    Part::Namespace,
];
