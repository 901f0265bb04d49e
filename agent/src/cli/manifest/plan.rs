//! Compares a file with the cluster, and lists the changes in a safe order.

use std::collections::BTreeSet;

use serde_json::Value;
use weft_control::{
    projection::{host_ports, overlap},
    refusal::Refusal,
    validate,
};
use weft_model::{
    Family, Label, Labels, Network, NetworkSettings, Policy, PolicyAction, Publication,
};

use super::{
    Current, Manifest, NetworkEntry, OWNER_LABEL, Place, Problem,
    current::Existing,
    step::{Change, Step},
    write::{of_network, of_policy, of_service, of_settings},
};
use crate::api::types::{CreateService, Vip};

/// The order of the changes. Ports are released before they are taken, policies are in place before
/// a port opens, and removals come last, because a VIP or a network cannot be restored at once.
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

/// Returns the steps that make the cluster match `manifest`. With `prune`, they also remove the
/// objects that have the same owner and are no longer declared.
pub(in crate::cli) fn plan(
    manifest: &Manifest,
    current: &Current,
    prune: bool,
) -> Result<Vec<Step>, Vec<Problem>> {
    let mut planner = Planner { manifest, current, prune, steps: vec![], problems: vec![] };
    for entry in &manifest.networks {
        planner.network(entry);
    }
    planner.check_ports();
    for existing in current.0.iter().filter(|_| prune) {
        planner.prune(existing);
    }
    let Planner { mut steps, problems, .. } = planner;
    steps.sort_by_key(|(phase, _)| *phase);
    let steps = steps.into_iter().map(|(_, step)| step);
    if problems.is_empty() { Ok(steps.collect()) } else { Err(problems) }
}

struct Planner<'a> {
    manifest: &'a Manifest,
    current: &'a Current,
    prune: bool,
    steps: Vec<(Phase, Step)>,
    problems: Vec<Problem>,
}

impl<'a> Planner<'a> {
    fn network(&mut self, entry: &NetworkEntry) {
        let (name, line) = (&entry.request.name, Some(entry.place.line));
        let existing = self.current.network(name);
        let network = match existing {
            Some(existing) => {
                self.problems.extend(immutable_differences(entry, &existing.network));
                existing.network.clone()
            }
            None => {
                let mut request = entry.request.clone();
                self.mark(&mut request.labels);
                let network = match validate::network(&request) {
                    Ok(network) => network,
                    Err(refusal) => return self.problems.push(refused(&entry.place, &refusal)),
                };
                let step = Step::new(name, line, Change::CreateNetwork(request));
                self.steps.push((Phase::Networks, step));
                network
            }
        };
        self.settings(entry, existing);
        for (place, service) in &entry.services {
            match validate::service(service, &network) {
                Ok(()) => self.service(name, place, service.clone()),
                Err(refusal) => self.problems.push(refused(place, &refusal)),
            }
        }
        let mut added = Vec::new();
        for (place, policy) in &entry.policies {
            match validate::policy(policy.clone(), &network) {
                Ok(policy) if added.contains(&of_policy(&policy)) => {}
                Ok(policy) => {
                    added.push(of_policy(&policy));
                    self.policy(name, place, policy);
                }
                Err(refusal) => self.problems.push(refused(place, &refusal)),
            }
        }
    }

    fn settings(&mut self, entry: &NetworkEntry, existing: Option<&Existing>) {
        let from = existing.map(|it| it.settings.clone()).unwrap_or_default();
        // Several files can declare services on one network. Only its owner resets omitted keys.
        let is_owner = existing.is_none_or(|it| self.owns(&it.network.labels));
        let source = |key: &str| {
            if is_owner || entry.place.keys.contains_key(key) { &entry.settings } else { &from }
        };
        let to = NetworkSettings {
            label_ports: source("label-ports").label_ports.clone(),
            docker_api: source("docker-api").docker_api.clone(),
        };
        let keys = of_settings(&to).differences(&of_settings(&from));
        if !keys.is_empty() {
            let change = Change::UpdateNetwork { from, to };
            let step = Step::new(&entry.request.name, Some(entry.place.line), change);
            self.steps.push((Phase::Settings, step.changing(keys)));
        }
    }

    fn service(&mut self, network: &Label, place: &Place, mut to: CreateService) {
        let step = |change| Step::new(network, Some(place.line), change);
        let mut existing = self.current.network(network).into_iter().flat_map(|it| &it.services);
        let Some(from) = existing.find(|service| service.name == to.name).cloned() else {
            self.mark(&mut to.labels);
            return self.steps.push((Phase::Services, step(Change::CreateService(to))));
        };
        if let Some(owner) = from.labels.get(OWNER_LABEL) {
            to.labels.insert(OWNER_LABEL.to_owned(), owner.clone());
        }
        if has_vips(&from.vip, &to.vip) {
            to.vip = from.vip.clone();
        }
        let keys = of_service(&to).differences(&of_service(&from));
        if keys.is_empty() {
            return;
        }
        // An update would keep the `allow-from` ranges of a port that no longer has any.
        let loses_ranges = |port: &Publication| {
            port.is_restricted()
                && to.published.iter().any(|new| new.listens_like(port) && !new.is_restricted())
        };
        let from = self.release_ports(network, Some(place.line), from, loses_ranges);
        if of_service(&to) != of_service(&from) {
            let change = Change::UpdateService { from: Box::new(from), to };
            self.steps.push((Phase::Services, step(change).changing(keys)));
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
        released.published.retain(|port| {
            let mut others = self.declared().filter(|(_, other)| !is_same(other, &service));
            !must_close(port)
                && !others.any(|(_, other)| other.published.iter().any(|it| clash(it, port)))
        });
        if released.published != service.published {
            let change = Change::UpdateService { from: Box::new(service), to: released.clone() };
            let step = Step::new(network, line, change).changing(vec!["publish"]);
            self.steps.push((Phase::ReleasePorts, step));
        }
        released
    }

    fn policy(&mut self, network: &Label, place: &Place, policy: Policy) {
        let owner = self.manifest.owner();
        // A named owner gets its own copy of a policy that another file could prune.
        let counts = |name: &Label| {
            self.manifest.owner.is_none() || Policy::owner(name).is_none_or(|other| other == owner)
        };
        let mut existing = self.current.network(network).into_iter().flat_map(|it| &it.policies);
        if !existing.any(|(name, other)| counts(name) && of_policy(other) == of_policy(&policy)) {
            let phase =
                if policy.action == PolicyAction::Allow { Phase::Allow } else { Phase::Deny };
            let change = Change::AddPolicy { policy, owner: Some(owner.to_owned()) };
            self.steps.push((phase, Step::new(network, Some(place.line), change)));
        }
    }

    /// Reports the host ports that two services would publish.
    fn check_ports(&mut self) {
        let existing = self.current.0.iter().flat_map(|existing| &existing.services);
        let mut earlier: Vec<_> = existing.filter(|it| self.is_left_alone(it)).collect();
        for (place, service) in self.declared() {
            for port in &service.published {
                let is_taken = |it: &&&CreateService| it.published.iter().any(|it| clash(it, port));
                if let Some(CreateService { name, network, .. }) = earlier.iter().find(is_taken) {
                    let message = format!(
                        "host port {}/{} is also published by service {name} on network {network}",
                        port.port, port.protocol
                    );
                    self.problems.push(place.problem("publish", message));
                }
            }
            earlier.push(service);
        }
    }

    fn prune(&mut self, existing: &Existing) {
        let Existing { network, endpoints, services, policies, .. } = existing;
        let name = &network.name;
        let entry = self.manifest.networks.iter().find(|entry| entry.request.name == *name);
        let mut kept = BTreeSet::new();
        for service in
            services.iter().filter(|service| !self.is_declared(service)).collect::<Vec<_>>()
        {
            if self.owns(&service.labels) {
                let released = self.release_ports(name, None, service.clone(), |_| false);
                let step = Step::new(name, None, Change::RemoveService(released));
                self.steps.push((Phase::RemoveServices, step));
            } else {
                kept.insert(format!("service {}", service.name));
            }
        }
        let declared = entry.iter().flat_map(|entry| &entry.policies);
        let declared: Vec<_> = declared.map(|(_, policy)| of_policy(policy)).collect();
        for (label, policy) in policies.iter().filter(|it| !declared.contains(&of_policy(&it.1))) {
            if Policy::owner(label) == Some(self.manifest.owner()) {
                let is_allow = policy.action == PolicyAction::Allow;
                let phase = if is_allow { Phase::RemoveAllow } else { Phase::RemoveDeny };
                let change = Change::RemovePolicy { name: label.clone(), policy: policy.clone() };
                self.steps.push((phase, Step::new(name, None, change)));
            } else {
                kept.insert(format!("policy {label}"));
            }
        }
        if entry.is_some() || !self.owns(&network.labels) {
            return;
        }
        kept.extend((*endpoints > 0).then(|| "attached containers".to_owned()));
        if kept.is_empty() {
            self.steps.push((Phase::RemoveNetworks, Step::new(name, None, Change::RemoveNetwork)));
        } else {
            let message = format!(
                "cannot prune network {name}: it still has {}; remove them, or keep \
                 [network.{name}] in the file",
                Vec::from_iter(kept).join(", ")
            );
            self.problems.push(Problem { line: None, message });
        }
    }

    fn declared(&self) -> impl Iterator<Item = &'a (Place, CreateService)> + use<'a> {
        self.manifest.networks.iter().flat_map(|entry| &entry.services)
    }

    fn is_declared(&self, service: &CreateService) -> bool {
        self.declared().any(|(_, declared)| is_same(declared, service))
    }

    fn is_left_alone(&self, service: &CreateService) -> bool {
        !(self.is_declared(service) || self.prune && self.owns(&service.labels))
    }

    fn owns(&self, labels: &Labels) -> bool {
        labels.get(OWNER_LABEL).is_some_and(|owner| owner == self.manifest.owner())
    }

    fn mark(&self, labels: &mut Labels) {
        labels.insert(OWNER_LABEL.to_owned(), self.manifest.owner().to_owned());
    }
}

/// Reports the keys of `entry` that contradict the existing `network`. Omitted keys match anything.
fn immutable_differences(entry: &NetworkEntry, network: &Network) -> Vec<Problem> {
    let (place, name, found) = (&entry.place, &network.name, of_network(network));
    let mut request = entry.request.clone();
    // The name of a predefined network cannot be requested.
    request.name = Label::unique(name.as_str());
    if !place.keys.contains_key("driver") {
        request.driver = network.driver;
    }
    let is_automatic = |family| match family {
        Family::V4 => entry.request.subnets.is_empty(),
        Family::V6 => {
            let given = &entry.request.subnets;
            (given.is_empty() || request.ipv6) && given.iter().all(|it| it.family() != Family::V6)
        }
    };
    let subnets = network.pools.iter().map(|pool| pool.subnet);
    let automatic: Vec<_> = subnets.filter(|subnet| is_automatic(subnet.family())).collect();
    request.subnets.extend(automatic);
    let wanted = match validate::network(&request) {
        Ok(wanted) => of_network(&wanted),
        Err(refusal) => return vec![refused(place, &refusal)],
    };
    let conflicts = |key: &&str| match (wanted.get(key), found.get(key)) {
        // Container engines add labels, and macvlan networks reserve the host's addresses.
        (Some(Value::Array(wanted)), Some(Value::Array(found)))
            if ["label", "aux-address"].contains(key) =>
        {
            !wanted.iter().all(|item| found.contains(item))
        }
        // A macvlan network is internal unless the file repeats its parent.
        (Some(_), _) if *key == "internal" => entry.request.internal,
        (Some(_), _) => true,
        (None, _) => place.keys.contains_key(*key),
    };
    let problem = |key: &str| {
        let found = found.get(key).map_or_else(|| "the default".to_owned(), Value::to_string);
        let message = format!(
            "cannot change {key} of network {name} from {found}: a network's definition is fixed; \
             correct the file, or declare a network with another name"
        );
        place.problem(key, message)
    };
    wanted.differences(&found).into_iter().filter(conflicts).map(problem).collect()
}

/// Returns whether the `existing` VIPs satisfy the `wanted` ones.
fn has_vips(existing: &Vip, wanted: &Vip) -> bool {
    match (existing, wanted) {
        (Vip::Addresses(_), Vip::Auto) => true,
        (Vip::Addresses(all), Vip::Addresses(fixed)) => fixed.iter().all(|ip| all.contains(ip)),
        _ => false,
    }
}

fn is_same(one: &CreateService, other: &CreateService) -> bool {
    (&one.network, &one.name) == (&other.network, &other.name)
}

fn clash(one: &Publication, other: &Publication) -> bool {
    let ports =
        |it: &Publication| Vec::from_iter(host_ports(it.host_ip, it.protocol, it.port.get()));
    one.port == other.port
        && ports(one).iter().any(|one| ports(other).iter().any(|other| overlap(one, other)))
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
