//! Compares a file with the cluster, and lists the changes in a safe order.
//!
//! The services and policies that a file creates carry the name of the file's owner, so that
//! several files can share a network. `--prune` removes only the objects of this file's owner.
//! `--adopt` lets the file take over objects that have no owner, and the default owner's objects
//! that it declares.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU16,
};

use serde_json::Value;
use weft_model::{
    CollectTree as _, DockerMode, Family, Label, Labels, Network, Policy, PolicyAction, Publication,
};

use super::{
    Change, Current, DEFAULT_OWNER, Existing, Keys, Manifest, NetworkEntry, OWNER_LABEL, Options,
    Place, PolicyKey, Problem, Step, Undeclared, keys::of_definition, of_service, of_settings,
    ownership, step::describe,
};
use crate::{
    host_port::clash,
    refusal::Refusal,
    request::{CreateNetwork, CreateService, PolicyFields, SettingLists, UpdateNetwork, Vip},
    validate,
};

/// The differences between a file and the cluster.
#[derive(Debug, Default)]
pub struct Plan {
    pub steps: Vec<Step>,
    /// The services and policies on the file's networks that the file does not declare, and that no
    /// step removes.
    pub undeclared: Vec<Undeclared>,
}

/// The order of the changes. One service releases a host port before another service takes it, and
/// policies are in place before a port opens. Removals come last, because a removed VIP or network
/// cannot be restored quickly.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Phase {
    Networks,
    Allow,
    Deny,
    ReleasePorts,
    Services,
    Settings,
    RemoveServices,
    RemoveAllow,
    RemoveDeny,
    RemoveNetworks,
}

/// Returns the steps that make the cluster match `manifest`.
///
/// # Errors
///
/// Fails if the file is inconsistent, or contradicts objects that it cannot change.
pub fn plan(
    manifest: &Manifest,
    current: &Current,
    options: Options,
) -> Result<Plan, Vec<Problem>> {
    let mut planner = Planner {
        manifest,
        current,
        index: Index::new(manifest, current),
        options,
        steps: Vec::new(),
        pruned: Vec::new(),
        undeclared: Vec::new(),
        problems: Vec::new(),
    };

    for entry in &manifest.networks {
        planner.network(entry);
        planner.check_vips(entry);
    }
    planner.check_ports();
    for existing in &current.0 {
        planner.prune(existing);
    }

    let Planner { mut steps, pruned, undeclared, mut problems, .. } = planner;
    problems.extend(ownership::left_open(manifest, &undeclared));
    problems.extend(ownership::pruned_without_owner(manifest, &pruned));

    steps.sort_by_key(|(phase, _)| *phase);
    let steps: Vec<Step> = steps.into_iter().map(|(_, step)| step).collect();
    if problems.is_empty() { Ok(Plan { steps, undeclared }) } else { Err(problems) }
}

struct Planner<'a> {
    manifest: &'a Manifest,
    current: &'a Current,
    index: Index<'a>,
    options: Options,
    steps: Vec<(Phase, Step)>,
    /// The steps that only `--prune` causes.
    pruned: Vec<Step>,
    undeclared: Vec<Undeclared>,
    problems: Vec<Problem>,
}

/// The objects of the file and the cluster by name, so that planning takes linear time.
#[derive(Default)]
struct Index<'a> {
    entries: BTreeMap<&'a str, &'a NetworkEntry>,
    networks: BTreeMap<&'a Label, &'a Existing>,
    /// The existing services, by network and name.
    services: BTreeMap<(&'a Label, &'a Label), &'a CreateService>,
    /// The networks and names of the file's services.
    declared: BTreeSet<(&'a str, &'a Label)>,
    declared_ports: Publishers<'a>,
}

/// Services by the host ports that they publish.
#[derive(Default)]
struct Publishers<'a> {
    by_port: BTreeMap<NonZeroU16, Vec<&'a CreateService>>,
    with_ranges: Vec<&'a CreateService>,
}

impl<'a> Index<'a> {
    fn new(manifest: &'a Manifest, current: &'a Current) -> Self {
        let mut index = Self::default();
        for entry in &manifest.networks {
            index.entries.insert(entry.request.name.as_str(), entry);
            for (_, service) in &entry.services {
                index.declared.insert((service.network.as_str(), &service.name));
                index.declared_ports.add(service);
            }
        }

        for existing in &current.0 {
            index.networks.insert(&existing.network.name, existing);
            for service in &existing.services {
                index.services.insert((&existing.network.name, &service.name), service);
            }
        }
        index
    }
}

impl<'a> Publishers<'a> {
    fn add(&mut self, service: &'a CreateService) {
        for port in &service.published {
            if port.is_range() {
                self.with_ranges.push(service);
            } else {
                self.by_port.entry(port.port).or_default().push(service);
            }
        }
    }

    /// Returns the services with a port that overlaps `port`.
    fn of(&self, port: &Publication) -> impl Iterator<Item = &'a CreateService> {
        let near =
            self.by_port.range(port.port..=port.ports().last).flat_map(|(_, services)| services);
        near.chain(&self.with_ranges)
            .copied()
            .filter(|service| service.published.iter().any(|other| clash(other, port)))
    }
}

impl<'a> Planner<'a> {
    /// Plans one network of the file, with its settings, services and policies.
    fn network(&mut self, entry: &NetworkEntry) {
        let name = &entry.request.name;
        let existing = self.index.networks.get(name).copied();
        let network = match existing {
            Some(existing) => {
                let NetworkEntry { request, place, .. } = entry;
                self.problems.extend(immutable_differences(request, place, &existing.network));
                self.docker(entry, &existing.network);
                self.clear_text(entry, &existing.network);
                existing.network.clone()
            }
            None => match self.create_network(entry) {
                Ok(network) => network,
                Err(refusal) => return self.problems.push(refused(&entry.place, &refusal)),
            },
        };
        self.settings(entry, existing);
        self.metrics(entry, existing);

        for (place, service) in &entry.services {
            match validate::service(service, &network) {
                Ok(()) => self.service(name, place, service.clone()),
                Err(refusal) => self.problems.push(refused(place, &refusal)),
            }
        }

        let mut policies: BTreeMap<PolicyKey, Vec<&Label>> = BTreeMap::new();
        for (policy_name, policy) in existing.into_iter().flat_map(|existing| &existing.policies) {
            policies.entry(PolicyKey::of(policy)).or_default().push(policy_name);
        }
        for (place, policy) in &entry.policies {
            match validate::policy(policy, &network) {
                Ok(policy) => self.policy(name, place, PolicyFields::from(&policy), &policies),
                Err(refusal) => self.problems.push(refused(place, &refusal)),
            }
        }
    }

    /// Plans the creation of a network, and returns the definition that it will have.
    fn create_network(&mut self, entry: &NetworkEntry) -> Result<Network, Refusal> {
        let mut request = entry.request.clone();
        self.mark(&mut request.labels);
        let network = validate::network(&request)?;

        // For a transient network, store `docker` as a setting instead of a label. The agents then
        // only provide the gateway, and leave it to Compose to create the network in Docker.
        let is_setting = network.options.transient && entry.place.keys.contains_key("docker");
        if is_setting {
            DockerMode::unmark(&mut request.labels);
        }

        let created = Network { labels: request.labels.clone(), ..network };
        let step =
            Step::new(&entry.request.name, Some(entry.place.line), Change::CreateNetwork(request));
        self.steps.push((Phase::Networks, step));
        if is_setting {
            self.docker(entry, &created);
        }
        Ok(created)
    }

    /// Plans a change of the network's Docker mode. The mode is raised if the file requests a
    /// higher one. It is cleared only for an explicit `docker = false`, because a file without the
    /// key may rely on `weft docker network create`.
    fn docker(&mut self, entry: &NetworkEntry, network: &Network) {
        let mode = DockerMode::of(&entry.request.labels);
        let mode = mode.map(|mode| mode.min(DockerMode::full(network.internal)));
        let must_change = match mode {
            Some(_) => mode > DockerMode::of(&network.labels),
            None => entry.place.keys.contains_key("docker") && DockerMode::is_full(network),
        };
        if must_change {
            let change = Change::SetDockerMode { network: network.name.clone(), mode };
            let step = Step::new(&network.name, Some(entry.place.line), change);
            self.steps.push((Phase::Networks, step.changing(vec!["docker"])));
        }
    }

    /// Plans the file's choice of clear text, if the existing `network` has no choice yet.
    fn clear_text(&mut self, entry: &NetworkEntry, network: &Network) {
        if entry.request.encryption_choice() == Some(false) && network.lacks_encryption_choice() {
            let change = Change::ChooseClearText { network: network.name.clone() };
            let step = Step::new(&network.name, Some(entry.place.line), change);
            self.steps.push((Phase::Networks, step.changing(vec!["encrypted"])));
        }
    }

    /// Plans an update of the network's settings, if they differ from those in the file.
    fn settings(&mut self, entry: &NetworkEntry, existing: Option<&Existing>) {
        let from = existing.map_or_default(|existing| existing.settings.clone());
        // Reset an omitted setting only if this file owns the network, because other files may list
        // the network just to declare services on it.
        let is_owner = existing.is_none_or(|existing| self.owns(&existing.network.labels));
        let source = |key: &str| {
            if is_owner || entry.place.keys.contains_key(key) { &entry.settings } else { &from }
        };
        let to = SettingLists {
            label_ports: source("label-ports").label_ports.clone(),
            docker_api: source("docker-api").docker_api.clone(),
        };

        let keys = of_settings(&to).differences(&of_settings(&from));
        if !keys.is_empty() {
            self.problems.extend(ownership::reset_without_owner(self.manifest, entry, &keys));
            let update = UpdateNetwork {
                label_ports: Some(to.label_ports),
                docker_api: Some(to.docker_api),
            };
            let change = Change::UpdateNetwork { network: entry.request.name.clone(), update };
            let step = Step::new(&entry.request.name, Some(entry.place.line), change);
            self.steps.push((Phase::Settings, step.changing(keys)));
        }
    }

    /// Plans the `metrics` key. As with the other settings, only the network's owner resets it by
    /// omitting it.
    fn metrics(&mut self, entry: &NetworkEntry, existing: Option<&Existing>) {
        let is_owner = existing.is_none_or(|existing| self.owns(&existing.network.labels));
        let is_declared = is_owner || entry.place.keys.contains_key("metrics");
        let is_enabled = existing.is_some_and(|existing| existing.metrics);

        if is_declared && entry.metrics != is_enabled {
            let keys = vec!["metrics"];
            self.problems.extend(ownership::reset_without_owner(self.manifest, entry, &keys));
            let network = &entry.request.name;
            let change = Change::SetMetrics { network: network.clone(), enabled: entry.metrics };
            let step = Step::new(network, Some(entry.place.line), change);
            self.steps.push((Phase::Settings, step.changing(keys)));
        }
    }

    /// Plans the creation of the service `to`, or the update of the existing one.
    fn service(&mut self, network: &Label, place: &Place, mut to: CreateService) {
        let line = Some(place.line);
        let Some(from) = self.index.services.get(&(network, &to.name)).copied().cloned() else {
            self.mark(&mut to.labels);
            let step = Step::new(network, line, Change::CreateService(to));
            return self.steps.push((Phase::Services, step));
        };

        // Copy the existing owner into `to`, so that the owner does not count as a change. Do the
        // same for the existing VIPs if they satisfy the file.
        let is_adopted = self.adopts(owner_of(&from));
        let owner = if is_adopted { Some(self.manifest.owner()) } else { owner_of(&from) };
        if let Some(owner) = owner {
            to.labels.insert(OWNER_LABEL.to_owned(), owner.to_owned());
        }
        if has_vips(&from.vip, &to.vip) {
            to.vip = from.vip.clone();
        }

        let mut keys = of_service(&to).differences(&of_service(&from));
        if is_adopted {
            keys.push("owner");
        }
        if keys.is_empty() {
            return;
        }

        // If the file removes all `allow-from` ranges from a port, close the port first and publish
        // it again. A plain update would keep the ranges.
        let loses_ranges = |port: &Publication| {
            port.is_restricted()
                && to.published.iter().any(|new| new.listens_like(port) && !new.is_restricted())
        };
        let after_release = self.release_ports(network, line, from, loses_ranges);
        if is_adopted || of_service(&to) != of_service(&after_release) {
            let step = Step::update_service(network, line, &after_release, to);
            self.steps.push((Phase::Services, step.changing(keys)));
        }
    }

    /// Closes the ports of `service` that another service takes or that `must_close` selects, and
    /// returns the remaining definition.
    fn release_ports(
        &mut self,
        network: &Label,
        line: Option<usize>,
        service: CreateService,
        must_close: impl Fn(&Publication) -> bool,
    ) -> CreateService {
        let mut released = service.clone();
        released.published.retain(|port| !must_close(port) && !self.moves(&service, port));
        if released.published != service.published {
            let step = Step::update_service(network, line, &service, released.clone());
            self.steps.push((Phase::ReleasePorts, step.changing(vec!["publish"])));
        }
        released
    }

    /// Returns whether the file gives a port of `service` to another service.
    fn moves(&self, service: &CreateService, port: &Publication) -> bool {
        self.index.declared_ports.of(port).any(|other| !is_same(other, service))
    }

    /// Plans the addition of `policy`, unless the file can rely on an equal policy in `existing`.
    fn policy(
        &mut self,
        network: &Label,
        place: &Place,
        policy: PolicyFields,
        existing: &BTreeMap<PolicyKey, Vec<&Label>>,
    ) {
        let owner = self.manifest.owner();
        let equal_policies = existing.get(&PolicyKey::of(&policy)).into_iter().flatten().copied();
        // The owner is part of a policy's name, so an adopted policy is removed after this file's
        // copy has been added.
        let (adopted, others): (Vec<_>, Vec<_>) =
            equal_policies.partition(|name| self.adopts(Policy::owner(name)));

        // An equal policy that belongs to another file disappears when that file is pruned. Rely on
        // such a policy only if this file has the default owner and adopts no equal policy. An
        // export has that owner, and a copy of another file's allow would outlive its removal.
        let accepts_any_owner = owner == DEFAULT_OWNER && adopted.is_empty();
        let suffices = |name: &&Label| match Policy::owner(name) {
            Some(other) => other == owner || accepts_any_owner,
            None => true,
        };

        let phase = match policy.action {
            PolicyAction::Allow => Phase::Allow,
            PolicyAction::Deny => Phase::Deny,
        };
        if !others.iter().any(suffices) {
            let owner = Label::standing_for(owner);
            let change =
                Change::AddPolicy { network: network.clone(), owner, policy: policy.clone() };
            self.steps.push((phase, Step::new(network, Some(place.line), change)));
        }
        for name in adopted {
            self.steps.push((phase, Step::remove_policy(network, name, &policy)));
        }
    }

    /// Reports each VIP that the file assigns to two services. The agent's dry run does not detect
    /// a duplicate if another host must delegate the address first.
    fn check_vips(&mut self, entry: &NetworkEntry) {
        let mut holders = BTreeMap::new();
        for (place, service) in &entry.services {
            let Vip::Addresses(fixed) = &service.vip else { continue };
            for ip in fixed {
                if let Some(other) = holders.insert(ip, service.name.as_service()) {
                    let message = format!("VIP {ip} is also assigned to service {other}");
                    self.problems.push(place.problem("vip", message));
                }
            }
        }
    }

    /// Reports the host ports that two services would publish.
    fn check_ports(&mut self) {
        let existing = self.current.0.iter().flat_map(|existing| &existing.services);
        // Start with the services that the file leaves alone. Then check each declared service
        // against all services before it.
        let mut earlier = Publishers::default();
        for service in existing.filter(|service| self.is_left_alone(service)) {
            earlier.add(service);
        }

        for (place, service) in self.declared() {
            for port in &service.published {
                if let Some(other) = earlier.of(port).next() {
                    let name = other.name.as_service();
                    let network = &other.network;
                    let message = format!(
                        "host port {}/{} is also published by service {name} on network {network}",
                        port.ports(),
                        port.protocol
                    );
                    self.problems.push(place.problem("publish", message));
                }
            }
            earlier.add(service);
        }
    }

    /// Handles the services and policies on `existing` that the file does not declare: each is
    /// either removed or listed as undeclared. With `--prune`, also removes the network itself if
    /// the file owns it and no longer declares it.
    fn prune(&mut self, existing: &Existing) {
        let name = &existing.network.name;
        let entry = self.index.entries.get(name.as_str()).copied();
        let mut kept = self.prune_services(existing, entry);
        kept.extend(self.prune_policies(existing, entry));
        if entry.is_some() {
            return self.undeclared.extend(kept);
        }

        if !(self.options.prune && self.owns(&existing.network.labels)) {
            return;
        }

        let mut obstacles: Vec<_> =
            kept.iter().map(|object| format!("{} {}", object.kind, object.name)).collect();
        if !existing.containers.is_empty() {
            obstacles.push("attached containers".to_owned());
        }
        if obstacles.is_empty() {
            let change = Change::RemoveNetwork { network: name.clone() };
            self.push_pruned(Phase::RemoveNetworks, Step::new(name, None, change));
        } else {
            let message = format!(
                "cannot prune network {name}: it still has {}; remove them, or keep \
                 [network.{name}] in the file",
                obstacles.join(", ")
            );
            self.problems.push(Problem { line: None, message });
        }
    }

    /// Plans the removal of the undeclared services that `--prune` covers, and returns the other
    /// undeclared services.
    fn prune_services(
        &mut self,
        existing: &Existing,
        entry: Option<&NetworkEntry>,
    ) -> Vec<Undeclared> {
        let network = &existing.network.name;
        let mut kept = Vec::new();
        for service in &existing.services {
            if self.is_declared(service) {
                continue;
            }

            let name = service.name.clone();
            let owner = owner_of(service);
            let is_owned = self.may_remove(owner, entry.is_some());
            if is_owned && self.options.prune {
                // If another service takes over one of this service's ports, remove this service
                // early. A separate update that only releases the port would conflict with a
                // concurrent `weft apply` that removes the service.
                let is_in_the_way = service.published.iter().any(|port| self.moves(service, port));
                let phase = if is_in_the_way { Phase::ReleasePorts } else { Phase::RemoveServices };
                let change = Change::RemoveService { network: network.clone(), service: name };
                self.push_pruned(phase, Step::new(network, None, change));
            } else {
                kept.push(Undeclared {
                    kind: "service",
                    network: network.clone(),
                    name,
                    rule: None,
                    owner: owner.map(str::to_owned),
                    is_owned,
                    is_audit: false,
                    grants_access: true,
                });
            }
        }
        kept
    }

    /// Plans the removal of the undeclared policies that `--prune` covers or that the manifest
    /// lists in `ends`. Returns the other undeclared policies.
    fn prune_policies(
        &mut self,
        existing: &Existing,
        entry: Option<&NetworkEntry>,
    ) -> Vec<Undeclared> {
        let network = &existing.network.name;
        let mut kept = Vec::new();
        let declared = entry.iter().flat_map(|entry| &entry.policies);
        let declared: BTreeSet<_> =
            declared.map(|(_, policy)| PolicyKey::of(policy)).collect_tree();

        for (name, policy) in &existing.policies {
            if declared.contains(&PolicyKey::of(policy)) {
                continue;
            }

            let owner = Policy::owner(name);
            let is_owned = self.may_remove(owner, entry.is_some());
            let is_ended = self
                .manifest
                .ends
                .iter()
                .any(|audit| (&audit.network, &audit.name) == (network, name));
            let is_allow = policy.action == PolicyAction::Allow;
            let phase = if is_allow { Phase::RemoveAllow } else { Phase::RemoveDeny };
            if is_ended {
                self.steps.push((phase, Step::remove_policy(network, name, policy)));
            } else if is_owned && self.options.prune {
                self.push_pruned(phase, Step::remove_policy(network, name, policy));
            } else {
                kept.push(Undeclared {
                    kind: "policy",
                    network: network.clone(),
                    name: name.clone(),
                    rule: Some(describe(policy)),
                    owner: owner.map(str::to_owned),
                    is_owned,
                    is_audit: policy.audit,
                    grants_access: is_allow,
                });
            }
        }
        kept
    }

    fn push_pruned(&mut self, phase: Phase, step: Step) {
        self.pruned.push(step.clone());
        self.steps.push((phase, step));
    }

    /// Returns whether the file takes over a service or policy that it declares, and that has
    /// `owner` so far. A file that has just got its own owner still has objects of the default one.
    fn adopts(&self, owner: Option<&str>) -> bool {
        let is_adoptable = match owner {
            Some(owner) => owner == DEFAULT_OWNER && owner != self.manifest.owner(),
            None => true,
        };
        self.options.adopt && is_adoptable
    }

    fn declared(&self) -> impl Iterator<Item = &'a (Place, CreateService)> + use<'a> {
        self.manifest.networks.iter().flat_map(|entry| &entry.services)
    }

    fn is_declared(&self, service: &CreateService) -> bool {
        self.index.declared.contains(&(service.network.as_str(), &service.name))
    }

    /// Returns whether the plan neither declares nor prunes the existing `service`.
    fn is_left_alone(&self, service: &CreateService) -> bool {
        let is_in_file = self.index.entries.contains_key(service.network.as_str());
        let is_pruned = self.options.prune && self.may_remove(owner_of(service), is_in_file);
        !(self.is_declared(service) || is_pruned)
    }

    /// Returns whether the file owns a service or policy. `is_in_file` is whether the file declares
    /// the object's network.
    fn may_remove(&self, owner: Option<&str>, is_in_file: bool) -> bool {
        owner.map_or(self.options.adopt && is_in_file, |owner| owner == self.manifest.owner())
    }

    fn owns(&self, labels: &Labels) -> bool {
        labels.get(OWNER_LABEL).is_some_and(|owner| owner == self.manifest.owner())
    }

    /// Adds the label that makes this file the owner of an object.
    fn mark(&self, labels: &mut Labels) {
        labels.insert(OWNER_LABEL.to_owned(), self.manifest.owner().to_owned());
    }
}

/// Returns whether the existing `network` has everything that `request` specifies, apart from its
/// Docker mode.
pub fn describes(request: &CreateNetwork, network: &Network) -> bool {
    request.driver == network.driver
        && immutable_differences(request, &Place::default(), network).is_empty()
}

/// Reports the keys of `given` that contradict the existing `network`. Omitted keys match anything.
fn immutable_differences(given: &CreateNetwork, place: &Place, network: &Network) -> Vec<Problem> {
    let mut network = network.clone();
    // Give the copy of the network the requested Docker mode. The mode of an existing network can
    // be changed, so a difference must not be reported.
    if let Some(mode) = DockerMode::of(&given.labels) {
        mode.mark(&mut network.labels);
    }

    let actual = of_definition(&network);
    let wanted = match validate::network(&with_omitted_keys(given, place, &network)) {
        Ok(wanted) => of_definition(&wanted),
        Err(refusal) => return vec![refused(place, &refusal)],
    };

    let mut problems = Vec::new();
    for key in wanted.differences(&actual) {
        if is_contradiction(key, &wanted, &actual, given, place) {
            problems.push(place.problem(key, cannot_change(&network, key, actual.get(key))));
        }
    }
    problems
}

/// Returns whether the difference in `key` between the `wanted` and the `actual` definition
/// contradicts the file. `given` and `place` show which keys the file sets explicitly.
fn is_contradiction(
    key: &str,
    wanted: &Keys,
    actual: &Keys,
    given: &CreateNetwork,
    place: &Place,
) -> bool {
    match (wanted.get(key), actual.get(key)) {
        // The network may have more items than the file lists, because engines add labels and
        // macvlan networks reserve the host's addresses.
        (Some(Value::Array(wanted)), Some(Value::Array(actual)))
            if ["label", "aux-address"].contains(&key) =>
        {
            !wanted.iter().all(|item| actual.contains(item))
        }
        // Compare `internal` only if the file sets it. A macvlan network also appears internal
        // when the file merely omits its parent interface.
        (Some(_), _) if key == "internal" => given.internal,
        // A plain network can still get the choice of clear text.
        (Some(Value::Bool(false)), None) if key == "encrypted" => false,
        (Some(_), _) => true,
        // `wanted` lacks the key because it has its default value. That is a contradiction only if
        // the file sets the key explicitly.
        (None, _) => place.keys.contains_key(key),
    }
}

/// Returns `given` with the driver and subnets of `network` where the file leaves them open.
fn with_omitted_keys(given: &CreateNetwork, place: &Place, network: &Network) -> CreateNetwork {
    let mut request = given.clone();
    // Use a substitute name, because validation would reject a predefined name such as `bridge`.
    request.name = Label::unique(network.name.as_str());
    if !place.keys.contains_key("driver") {
        request.driver = network.driver;
    }

    let has_v6_subnet = given.subnets.iter().any(|subnet| subnet.family() == Family::V6);
    for pool in &network.pools {
        let is_automatic_v6 = pool.subnet.family() == Family::V6 && given.ipv6 && !has_v6_subnet;
        if given.subnets.is_empty() || is_automatic_v6 {
            request.subnets.push(pool.subnet);
        }
    }
    request
}

/// Explains why a file cannot change `key` of `network` from its `actual` value.
fn cannot_change(network: &Network, key: &str, actual: Option<&Value>) -> String {
    let name = &network.name;
    if key == "encrypted" && !network.encrypted {
        let update = weft_shell::command!("weft network update {} --encrypted", name);
        return format!(
            "cannot change encrypted of network {name} from a file, because that cannot be \
             undone; run `{update}` first"
        );
    }

    let actual = actual.map_or_else(|| "the default".to_owned(), Value::to_string);
    format!(
        "cannot change {key} of network {name} from {actual}: a network's definition is fixed; \
         correct the file, or declare a network with another name"
    )
}

/// Returns whether the `existing` VIPs satisfy the `wanted` ones.
fn has_vips(existing: &Vip, wanted: &Vip) -> bool {
    match (existing, wanted) {
        (Vip::Addresses(_), Vip::Auto) => true,
        (Vip::Addresses(assigned), Vip::Addresses(fixed)) => {
            fixed.iter().all(|ip| assigned.contains(ip))
        }
        _ => false,
    }
}

fn owner_of(service: &CreateService) -> Option<&str> {
    service.labels.get(OWNER_LABEL).map(String::as_str)
}

fn is_same(one: &CreateService, other: &CreateService) -> bool {
    (&one.network, &one.name) == (&other.network, &other.name)
}

/// Converts a refusal into a problem on the line of the request field that caused it.
fn refused(place: &Place, refusal: &Refusal) -> Problem {
    let key = match refusal.field.unwrap_or_default() {
        "published" => "publish",
        "options" => "opt",
        "aux_addresses" => "aux-address",
        plural => plural.trim_end_matches('s'),
    };
    place.problem(&key.replace('_', "-"), refusal)
}
