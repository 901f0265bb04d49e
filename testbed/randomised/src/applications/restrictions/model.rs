//! The operator's intent: the containers, and what each accepted command meant when it was typed.
//!
//! A bare name in an allow or a service means the projects that have it at that moment, and in a
//! deny it means all projects. Naming an existing object again changes nothing.

use std::collections::BTreeSet;

use super::{
    names::{HOSTS, Name, Network, Projects, Replica, Scope},
    step::{Action, Destination, File, Publication, Rule, Step},
};

#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    /// The running containers, in the order of their first start.
    pub(super) containers: Vec<Container>,
    pub(super) policies: Vec<Policy>,
    pub(super) services: Vec<Service>,
    pub(super) exposed_hosts: BTreeSet<(u8, Network)>,
    /// The last version of the file that weft accepted.
    pub(super) file: File,
}

#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) replica: Replica,
    /// The networks in the order of attachment. The first one has the label.
    pub(super) networks: Vec<Network>,
    pub(super) default_route: Network,
    pub(super) label_port: Option<u16>,
    /// Whether a declared service already selected the container when it started.
    pub(super) joined_declared_service: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Policy {
    pub(super) rule: Rule,
    pub(super) from: Scope,
    /// The destination containers, unless the policy is for egress.
    pub(super) to: Option<Scope>,
    pub(super) origin: Origin,
    pub(super) is_mistyped: bool,
    /// Whether the latest step created the policy.
    pub(super) is_new: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Service {
    pub(super) network: Network,
    pub(super) backends: Scope,
    pub(super) ports: BTreeSet<u16>,
    pub(super) origin: Origin,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Origin {
    Command,
    File,
    /// The operator has deleted the object from the file, and applied that without `--prune`.
    DeletedFromFile,
}

impl Model {
    /// Returns whether the step makes sense now. The file and the commands never share an object.
    pub(super) fn applies(&self, step: &Step) -> bool {
        match step {
            Step::Start { container, .. } => {
                let is_second_forwarder = container.is_forwarder() && self.forwarder().is_some();
                HOSTS.contains(&container.host)
                    && container.name.service.is_some()
                    && self.container(container).is_none()
                    && !is_second_forwarder
            }
            Step::Connect { container, .. } => {
                !container.is_forwarder()
                    && self.container(container).is_some_and(|running| running.networks.len() == 1)
            }
            Step::Stop { container } | Step::Restart { container } => {
                self.container(container).is_some()
            }
            Step::RestartAgent { host } => HOSTS.contains(host),
            Step::Expose { host, network } => {
                HOSTS.contains(host) && !self.exposed_hosts.contains(&(*host, *network))
            }
            Step::Policy { rule, mistyped } => {
                // Without containers, nothing can show weft that a name is wrong.
                let hides_typo = *mistyped && self.members(rule.network).next().is_none();
                !hides_typo && self.origins_of_rule(rule).all(|origin| origin == Origin::Command)
            }
            Step::Publish { port: Publication { network, name, .. } }
            | Step::CreateService { network, name } => {
                self.origins_of_service(*network, name).all(|origin| origin == Origin::Command)
            }
            Step::Apply { file, .. } => self.can_own(file),
        }
    }

    /// Returns whether weft has no reason to refuse the step. Otherwise a weft that refused
    /// everything would pass.
    pub(super) fn must_accept(&self, step: &Step) -> bool {
        match step {
            Step::Start { label_port: None, .. }
            | Step::Connect { takes_default_route: false, .. }
            | Step::Stop { .. }
            | Step::RestartAgent { .. }
            | Step::Expose { .. } => true,
            Step::Start { container, label_port: Some(port), .. } => {
                self.claimants(*port).all(|claimant| claimant.replica.name == container.name)
            }
            Step::Restart { container } => self.container(container).is_some_and(|running| {
                let Some(port) = running.label_port else { return true };
                self.claimants(port).all(|claimant| !claimant.joined_declared_service)
            }),
            Step::Policy { rule, mistyped } => !mistyped && self.is_harmless(rule),
            Step::Publish { port: Publication { network, name, port } } => {
                self.services.iter().all(|service| !service.ports.contains(port))
                    && self.is_plain_service(*network, name)
            }
            Step::CreateService { network, name } => self.is_plain_service(*network, name),
            // Pruning must always be a way to close something.
            Step::Apply { file, prune } => *prune && self.file.deletions().contains(file),
            Step::Connect { takes_default_route: true, .. } => false,
        }
    }

    /// Records a step that succeeded.
    pub(super) fn accept(&mut self, step: &Step) {
        self.age_policies();

        match step {
            Step::Start { container, network, label_port } => {
                let joined_declared_service = self.services.iter().any(|service| {
                    service.network == *network && service.backends.selects(&container.name)
                });
                self.containers.push(Container {
                    replica: container.clone(),
                    networks: vec![*network],
                    default_route: *network,
                    label_port: *label_port,
                    joined_declared_service,
                });
            }
            Step::Connect { container, takes_default_route } => {
                let running = self.containers.iter_mut().find(|other| other.replica == *container);
                running.expect("the step applies").connect(*takes_default_route);
            }
            Step::Stop { container } => self.remove(container),
            Step::Restart { .. } | Step::RestartAgent { .. } => {}
            Step::Expose { host, network } => {
                self.exposed_hosts.insert((*host, *network));
            }
            Step::Policy { rule, mistyped } => {
                if self.repeated_policy(rule).is_none() {
                    let policy = self.new_policy(rule, Origin::Command);
                    self.policies.push(Policy { is_mistyped: *mistyped, ..policy });
                }
            }
            Step::Publish { port: Publication { network, name, port } } => {
                self.declare(*network, name, Origin::Command).ports.insert(*port);
            }
            Step::CreateService { network, name } => {
                self.declare(*network, name, Origin::Command);
            }
            Step::Apply { file, prune } => self.apply(file, *prune),
        }
    }

    /// Records a step that weft refused, which changes nothing but a container that was restarting.
    pub(super) fn refuse(&mut self, step: &Step) {
        self.age_policies();

        if let Step::Restart { container } = step {
            self.remove(container);
        }
    }

    pub(super) fn container(&self, replica: &Replica) -> Option<&Container> {
        self.containers.iter().find(|container| container.replica == *replica)
    }

    pub(super) fn members(&self, network: Network) -> impl Iterator<Item = &Container> {
        self.containers.iter().filter(move |container| container.networks.contains(&network))
    }

    pub(super) fn forwarder(&self) -> Option<&Container> {
        self.containers.iter().find(|container| container.replica.is_forwarder())
    }

    /// Returns the containers whose label has `port`, the oldest first.
    pub(super) fn claimants(&self, port: u16) -> impl Iterator<Item = &Container> {
        self.containers.iter().filter(move |container| container.label_port == Some(port))
    }

    /// Returns the projects of the containers on `network` that `name` matches.
    pub(super) fn projects_with(&self, network: Network, name: &Name) -> Projects {
        let scope = Scope::literal(name);
        let names = self.members(network).map(|container| &container.replica.name);
        names.filter(|name| scope.selects(name)).map(|name| name.project.clone()).collect()
    }

    /// Returns whether the latest step has put `deny` wholly within an allow.
    pub(super) fn has_just_cancelled(&self, deny: &Policy) -> bool {
        let wanted = self.policies.iter().filter(|policy| policy.is_in_force());
        let allows: Vec<_> = wanted.filter(|allow| self.swallows(allow, deny)).collect();
        !allows.is_empty() && (deny.is_new || allows.iter().all(|allow| allow.is_new))
    }

    /// Returns whether `allow` matches every connection of `deny`, in which a service's name stands
    /// for the containers that have it now.
    fn swallows(&self, allow: &Policy, deny: &Policy) -> bool {
        let network = deny.rule.network;
        let contains = |allowed: &Scope, denied: &Scope| {
            let names = self.members(network).map(|container| &container.replica.name);
            let named: Vec<_> = names.filter(|name| denied.selects(name)).collect();
            let has_all = !named.is_empty() && named.iter().all(|name| allowed.selects(name));
            allowed.contains(denied) || denied.typed.service.is_some() && has_all
        };

        let has_destinations = match (&allow.to, &deny.to) {
            (Some(allowed), Some(denied)) => contains(allowed, denied),
            (None, None) => allow.rule.to == Destination::Anywhere || allow.rule.to == deny.rule.to,
            (Some(_), None) | (None, Some(_)) => false,
        };
        allow.rule.action == Action::Allow
            && deny.rule.action == Action::Deny
            && allow.rule.network == network
            && contains(&allow.from, &deny.from)
            && has_destinations
            && (allow.rule.port.is_none() || allow.rule.port == deny.rule.port)
    }

    fn remove(&mut self, replica: &Replica) {
        self.containers.retain(|container| container.replica != *replica);
    }

    fn age_policies(&mut self) {
        for policy in &mut self.policies {
            policy.is_new = false;
        }
    }

    fn apply(&mut self, file: &File, prune: bool) {
        let policy_origins = self.policies.iter_mut().map(|policy| &mut policy.origin);
        let service_origins = self.services.iter_mut().map(|service| &mut service.origin);
        for origin in policy_origins.chain(service_origins) {
            if *origin == Origin::File {
                *origin = Origin::DeletedFromFile;
            }
        }

        // Only an object from before this version of the file can be repeated.
        let mut created = Vec::new();
        for rule in &file.rules {
            match self.repeated_policy(rule) {
                Some(index) => self.policies[index].origin = Origin::File,
                None => created.push(self.new_policy(rule, Origin::File)),
            }
        }
        self.policies.extend(created);

        for Publication { network, name, port } in &file.ports {
            self.declare(*network, name, Origin::File).ports = BTreeSet::from([*port]);
        }

        if prune {
            self.policies.retain(|policy| policy.origin != Origin::DeletedFromFile);
            self.services.retain(|service| service.origin != Origin::DeletedFromFile);
        }
        self.file = file.clone();
    }

    fn new_policy(&self, rule: &Rule, origin: Origin) -> Policy {
        let scope = |name: &Name| match rule.action {
            Action::Allow => Scope::bound(name, self.projects_with(rule.network, name)),
            Action::Deny => Scope::literal(name),
        };
        Policy {
            rule: rule.clone(),
            from: scope(&rule.from),
            to: rule.to.containers().map(scope),
            origin,
            is_mistyped: false,
            is_new: true,
        }
    }

    /// Returns the position of the policy that `rule` merely repeats.
    fn repeated_policy(&self, rule: &Rule) -> Option<usize> {
        let is_literal = |policy: &Policy| {
            policy.rule == *rule
                && policy.from == Scope::literal(&rule.from)
                && policy.to == rule.to.containers().map(Scope::literal)
        };
        let is_called = |policy: &Policy| {
            let mut destinations = policy.to.iter().zip(rule.to.containers());
            rule.action == Action::Allow
                && policy.rule.resembles(rule)
                && policy.from.is_called(&rule.from)
                && destinations.all(|(scope, name)| scope.is_called(name))
        };
        let literal = self.policies.iter().position(is_literal);
        literal.or_else(|| sole_position(&self.policies, is_called))
    }

    /// Returns the service that `name` refers to, which may be a new one.
    fn declare(&mut self, network: Network, name: &Name, origin: Origin) -> &mut Service {
        let literal = self.services.iter().position(|service| {
            service.network == network && service.backends == Scope::literal(name)
        });
        let existing = literal.or_else(|| {
            sole_position(&self.services, |service| {
                service.network == network && service.backends.is_called(name)
            })
        });

        let index = existing.unwrap_or_else(|| {
            // A service outside projects has no qualified name to be bound to.
            let mut projects = self.projects_with(network, name);
            projects.remove(&None);
            let backends = Scope::bound(name, projects);
            self.services.push(Service { network, backends, ports: BTreeSet::new(), origin });
            self.services.len() - 1
        });
        self.services[index].origin = origin;
        &mut self.services[index]
    }

    /// Returns whether the file names each service once, and no object of a command.
    fn can_own(&self, file: &File) -> bool {
        let services: BTreeSet<_> =
            file.ports.iter().map(|port| (port.network, &port.name.service)).collect();
        let rule_origins = file.rules.iter().flat_map(|rule| self.origins_of_rule(rule));
        let service_origins =
            file.ports.iter().flat_map(|port| self.origins_of_service(port.network, &port.name));
        services.len() == file.ports.len()
            && rule_origins.chain(service_origins).all(|origin| origin != Origin::Command)
    }

    fn origins_of_rule(&self, rule: &Rule) -> impl Iterator<Item = Origin> {
        let similar = self.policies.iter().filter(|policy| policy.rule.resembles(rule));
        similar.map(|policy| policy.origin)
    }

    fn origins_of_service(&self, network: Network, name: &Name) -> impl Iterator<Item = Origin> {
        let similar = self.services.iter().filter(move |service| {
            service.network == network && service.backends.typed.service == name.service
        });
        similar.map(|service| service.origin)
    }

    /// Returns whether a new policy names one project, and can neither override nor be bypassed.
    fn is_harmless(&self, rule: &Rule) -> bool {
        let mut names = [Some(&rule.from), rule.to.containers()].into_iter().flatten();
        let has_clear_names = names.all(|name| {
            *name == Name::default() || self.projects_with(rule.network, name).len() == 1
        });

        let new = self.new_policy(rule, Origin::Command);
        let is_overridden =
            self.policies.iter().any(|old| self.swallows(old, &new) || self.swallows(&new, old));

        let has_other_route =
            self.members(rule.network).any(|container| container.default_route != rule.network);
        let may_be_bypassed = rule.action == Action::Deny && new.to.is_none() && has_other_route;

        has_clear_names && !is_overridden && !may_be_bypassed
    }

    /// Returns whether `name` means one project, and no label configures a service of that name.
    fn is_plain_service(&self, network: Network, name: &Name) -> bool {
        let has_label = self.members(network).any(|container| {
            container.replica.name.service == name.service && container.label_port.is_some()
        });
        let namesakes = self.origins_of_service(network, name).count();
        self.projects_with(network, name).len() == 1 && !has_label && namesakes <= 1
    }
}

impl Container {
    /// Returns the network that the container did not start on.
    pub(super) fn second_network(&self) -> Network {
        match self.networks[0] {
            Network::Front => Network::Back,
            Network::Back => Network::Front,
        }
    }

    fn connect(&mut self, takes_default_route: bool) {
        let network = self.second_network();
        self.networks.push(network);
        if takes_default_route {
            self.default_route = network;
        }
    }
}

impl Policy {
    /// Returns whether the operator wants the policy, or has a deny that still awaits `--prune`.
    pub(super) fn is_in_force(&self) -> bool {
        self.origin != Origin::DeletedFromFile || self.rule.action == Action::Deny
    }
}

/// Returns the position of the only item that matches.
fn sole_position<T>(items: &[T], matches: impl Fn(&T) -> bool) -> Option<usize> {
    let first = items.iter().position(&matches)?;
    (items.iter().rposition(&matches) == Some(first)).then_some(first)
}
