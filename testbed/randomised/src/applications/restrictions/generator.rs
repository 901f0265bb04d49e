//! Draws a run: one project and its restrictions first, and then ordinary events among more
//! restrictions. Every seed has each kind of event, in its own order.

use rand::{
    RngExt as _, SeedableRng as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};

use super::{
    model::{Container, Model},
    names::{FORWARDER, HOSTS, Name, Network, Replica},
    step::{
        Action, COMMAND_PORTS, Destination, FILE_PORTS, LABEL_PORTS, Publication, Rule,
        SERVER_PORTS, Step,
    },
};

pub(super) struct Generator {
    rng: StdRng,
    plan: std::vec::IntoIter<Kind>,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    /// Starts a service of the first project.
    First(&'static str),
    /// Starts a container of any project, or of none.
    Start,
    /// Starts a container whose label claims a port.
    StartWithLabel,
    Forwarder,
    Connect,
    Stop,
    Restart,
    RestartAgent,
    Expose,
    Policy(Shape),
    MistypedDeny,
    Publish,
    CreateService,
    AddToFile,
    DeleteFromFile,
    RepeatFile,
}

/// A kind of policy that the guide shows.
#[derive(Clone, Copy, Debug)]
enum Shape {
    Allow,
    /// A deny without `--from`.
    BroadDeny,
    NarrowDeny,
    EgressAllow,
    EgressDeny,
    /// A deny for some connections of an existing allow, or an allow for those of a deny.
    Contradiction,
}

const SERVICES: [&str; 2] = ["web", "db"];
const FIRST_PROJECT: &str = "shop";
const LATER_PROJECTS: [Option<&str>; 6] =
    [Some("blog"), Some("blog"), Some("blog"), Some("wiki"), Some(FIRST_PROJECT), None];

const RESTRICTIONS: [(Kind, usize); 6] = [
    (Kind::Policy(Shape::Allow), 1),
    (Kind::Policy(Shape::BroadDeny), 1),
    (Kind::Policy(Shape::NarrowDeny), 1),
    (Kind::Policy(Shape::EgressDeny), 1),
    (Kind::Publish, 1),
    (Kind::AddToFile, 3),
];

const LATER_EVENTS: [(Kind, usize); 20] = [
    (Kind::Start, 6),
    (Kind::StartWithLabel, 4),
    (Kind::Forwarder, 1),
    (Kind::Connect, 4),
    (Kind::Stop, 3),
    (Kind::Restart, 4),
    (Kind::RestartAgent, 1),
    (Kind::Expose, 2),
    (Kind::Policy(Shape::Allow), 2),
    (Kind::Policy(Shape::BroadDeny), 1),
    (Kind::Policy(Shape::NarrowDeny), 2),
    (Kind::Policy(Shape::EgressAllow), 2),
    (Kind::Policy(Shape::EgressDeny), 3),
    (Kind::Policy(Shape::Contradiction), 2),
    (Kind::MistypedDeny, 1),
    (Kind::Publish, 2),
    (Kind::CreateService, 2),
    (Kind::AddToFile, 3),
    (Kind::DeleteFromFile, 4),
    (Kind::RepeatFile, 1),
];

/// The number of draws after which a kind of step is given up as not applicable.
const ATTEMPTS: usize = 20;

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut plan = SERVICES.map(Kind::First).to_vec();
        for phase in [&RESTRICTIONS[..], &LATER_EVENTS] {
            let mut kinds: Vec<_> =
                phase.iter().flat_map(|&(kind, count)| vec![kind; count]).collect();
            kinds.shuffle(&mut rng);
            plan.extend(kinds);
        }
        Self { rng, plan: plan.into_iter() }
    }

    /// Returns the next step that applies to `model`.
    pub(super) fn next(&mut self, model: &Model) -> Option<Step> {
        loop {
            let kind = self.plan.next()?;
            let mut draws = (0..ATTEMPTS).filter_map(|_| self.draw(kind, model));
            if let Some(step) = draws.find(|step| model.applies(step)) {
                return Some(step);
            }
        }
    }

    fn draw(&mut self, kind: Kind, model: &Model) -> Option<Step> {
        Some(match kind {
            Kind::First(service) => Step::Start {
                container: self.replica(service, Some(FIRST_PROJECT)),
                network: Network::Front,
                label_port: None,
            },
            Kind::Start => self.start(None),
            Kind::StartWithLabel => {
                // Most labels contest the same port.
                let port = LABEL_PORTS[usize::from(self.rng.random_bool(0.25))];
                self.start(Some(port))
            }
            Kind::Forwarder => Step::Start {
                container: self.replica(FORWARDER, None),
                network: Network::Front,
                label_port: None,
            },
            Kind::Connect => Step::Connect {
                container: self.container(model)?.replica.clone(),
                takes_default_route: self.rng.random_bool(0.6),
            },
            Kind::Stop => Step::Stop { container: self.container(model)?.replica.clone() },
            Kind::Restart => {
                Step::Restart { container: self.likely_labelled(model)?.replica.clone() }
            }
            Kind::RestartAgent => Step::RestartAgent { host: self.pick(&HOSTS) },
            Kind::Expose => Step::Expose { host: self.pick(&HOSTS), network: self.network() },
            Kind::Policy(shape) => Step::Policy { rule: self.rule(shape, model)?, mistyped: false },
            Kind::MistypedDeny => {
                let rule = self.rule(Shape::NarrowDeny, model)?;
                rule.to.containers()?.project.as_ref()?;
                Step::Policy { rule, mistyped: true }
            }
            Kind::Publish => Step::Publish { port: self.publication(&COMMAND_PORTS, model)? },
            Kind::CreateService => {
                let container = self.likely_labelled(model)?;
                let name = self.spelling(&container.replica.name);
                Step::CreateService { network: container.networks[0], name }
            }
            Kind::AddToFile => self.add_to_file(model)?,
            Kind::DeleteFromFile => Step::Apply {
                file: model.file.deletions().choose(&mut self.rng)?.clone(),
                prune: self.rng.random_bool(0.4),
            },
            Kind::RepeatFile => {
                Step::Apply { file: model.file.clone(), prune: self.rng.random_bool(0.5) }
            }
        })
    }

    fn start(&mut self, label_port: Option<u16>) -> Step {
        let service = self.pick(&SERVICES);
        let project = self.pick(&LATER_PROJECTS);
        let container = self.replica(service, project);
        Step::Start { container, network: self.network(), label_port }
    }

    fn add_to_file(&mut self, model: &Model) -> Option<Step> {
        let mut file = model.file.clone();
        if self.rng.random_bool(0.35) {
            let publication = self.publication(&FILE_PORTS, model)?;
            file.ports.retain(|other| other.port != publication.port);
            file.ports.push(publication);
        } else {
            let shapes = [Shape::EgressAllow, Shape::BroadDeny, Shape::EgressDeny];
            let shape = if self.rng.random_bool(0.6) { Shape::Allow } else { self.pick(&shapes) };
            let rule = self.rule(shape, model)?;
            file.rules.retain(|other| *other != rule);
            file.rules.push(rule);
        }
        Some(Step::Apply { file, prune: self.rng.random_bool(0.3) })
    }

    fn rule(&mut self, shape: Shape, model: &Model) -> Option<Rule> {
        let network = self.network();
        let from = self.name(network, model)?;
        let neighbours = Destination::Containers(self.name(network, model)?);
        let port = self.rng.random_bool(0.4).then(|| self.pick(&SERVER_PORTS));
        let allow = Rule { action: Action::Allow, network, from, to: neighbours, port };
        let deny = Rule { action: Action::Deny, ..allow.clone() };

        Some(match shape {
            Shape::Allow => allow,
            Shape::NarrowDeny => deny,
            Shape::BroadDeny if self.rng.random_bool(0.5) => Rule { from: Name::default(), ..deny },
            Shape::BroadDeny => {
                let to = Destination::Containers(Name::default());
                Rule { from: Name::default(), to, port: None, ..deny }
            }
            Shape::EgressAllow => {
                let destinations =
                    [Destination::Anywhere, Destination::Partner, Destination::OwnHost];
                Rule { to: self.pick(&destinations), ..allow }
            }
            Shape::EgressDeny if self.rng.random_bool(0.2) => {
                Rule { to: Destination::Partner, ..deny }
            }
            Shape::EgressDeny => Rule { to: Destination::Anywhere, port: None, ..deny },
            Shape::Contradiction => self.contradiction(model)?,
        })
    }

    fn contradiction(&mut self, model: &Model) -> Option<Rule> {
        let policy = model.policies.choose(&mut self.rng)?;
        let mut rule = policy.rule.clone();
        if rule.to == Destination::OwnHost || policy.from.is_everything() {
            return None;
        }
        if rule.action == Action::Deny {
            return Some(Rule { action: Action::Allow, ..rule });
        }

        // Name one service on each side, which a bare name in a deny would not do.
        let mut names = model.members(rule.network).map(|container| &container.replica.name);
        rule.from = names.find(|name| policy.from.selects(name))?.clone();
        if let Some(scope) = &policy.to {
            let mut names = model.members(rule.network).map(|container| &container.replica.name);
            rule.to = Destination::Containers(names.find(|name| scope.selects(name))?.clone());
        }
        Some(Rule { action: Action::Deny, ..rule })
    }

    fn publication(&mut self, ports: &[u16], model: &Model) -> Option<Publication> {
        let container = self.container(model)?;
        Some(Publication {
            network: self.pick(&container.networks),
            name: self.spelling(&container.replica.name),
            port: self.pick(ports),
        })
    }

    /// Draws a name for a policy. It may be that of a container on the other network.
    fn name(&mut self, network: Network, model: &Model) -> Option<Name> {
        let container = self.container(model)?;
        if !container.networks.contains(&network) && self.rng.random_bool(0.7) {
            return None;
        }

        let name = &container.replica.name;
        if name.project.is_some() && self.rng.random_bool(0.1) {
            return Some(Name { service: None, project: name.project.clone() });
        }
        Some(self.spelling(name))
    }

    fn spelling(&mut self, name: &Name) -> Name {
        if self.rng.random_bool(0.65) { name.without_project() } else { name.clone() }
    }

    fn replica(&mut self, service: &str, project: Option<&str>) -> Replica {
        let name = Name { service: Some(service.to_owned()), project: project.map(str::to_owned) };
        Replica { name, host: self.pick(&HOSTS) }
    }

    fn container<'a>(&mut self, model: &'a Model) -> Option<&'a Container> {
        model.containers.choose(&mut self.rng)
    }

    /// Draws a container, and prefers the one that has a label's port.
    fn likely_labelled<'a>(&mut self, model: &'a Model) -> Option<&'a Container> {
        let owner = model.claimants(LABEL_PORTS[0]).next().filter(|_| self.rng.random_bool(0.5));
        owner.or_else(|| self.container(model))
    }

    fn network(&mut self) -> Network {
        if self.rng.random_bool(0.8) { Network::Front } else { Network::Back }
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.rng).expect("there is a choice").clone()
    }
}
