//! Decides whether other policies match all the connections of a deny.
//!
//! Several policies can do that together, such as one for each port. Verdicts change only at the
//! edges of port ranges, so only those ports are tested.

use std::{cell::OnceCell, fmt};

use weft_model::{
    Cidr, Endpoint, Label, NO_PROJECT, Network, Policy, PolicyAction, PolicyPorts, Selector,
    project_labels,
};

use crate::{
    cluster::Cluster,
    policies::host_access::only_closes_host,
    request::{Planned, PlannedOnNetwork},
};

/// A stored or planned policy.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Rule<'a> {
    /// `None` until the policy is stored.
    pub(super) name: Option<&'a Label>,
    pub(super) policy: &'a Policy,
}

impl<'a> Rule<'a> {
    pub(super) fn stored((name, policy): (&'a Label, &'a Policy)) -> Self {
        Self { name: Some(name), policy }
    }

    pub(super) fn planned(policy: &'a Policy) -> Self {
        Self { name: None, policy }
    }
}

impl fmt::Display for Rule<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Policy { action, from, .. } = self.policy;
        match self.name {
            Some(name) => write!(f, "policy {name}"),
            None => write!(f, "the new {} from {from}", action.as_str()),
        }
    }
}

/// Returns the policies that `network` has after the `planned` changes to its `stored` ones.
pub(super) fn resulting<'a>(
    cluster: &Cluster,
    network: &Network,
    stored: impl Iterator<Item = Rule<'a>>,
    planned: &'a Planned,
) -> Vec<Rule<'a>> {
    let mut rules: Vec<_> = stored.collect();
    for changes in changes_to(cluster, network, planned) {
        rules.retain(|rule| rule.name.is_none_or(|name| !changes.removed.contains(name)));
        rules.extend(changes.added.iter().map(Rule::planned));
    }
    rules
}

/// Iterates over the planned changes to `network`, which may refer to it by name and by ID.
pub(super) fn changes_to<'a>(
    cluster: &Cluster,
    network: &Network,
    planned: &'a Planned,
) -> impl Iterator<Item = &'a PlannedOnNetwork> {
    planned.networks().filter_map(move |(text, changes)| {
        let named = cluster.find_network(text)?;
        (named.id == network.id).then_some(changes)
    })
}

/// A deny policy, which is compared with allows.
pub(super) struct Deny<'a> {
    network: &'a Network,
    policy: &'a Policy,
    from: End<'a>,
    /// `None` for egress.
    to: Option<End<'a>>,
}

impl<'a> Deny<'a> {
    pub(super) fn new(cluster: &'a Cluster, network: &'a Network, policy: &'a Policy) -> Self {
        let end = |selector| End { cluster, network, selector, named: OnceCell::new() };
        Self { network, policy, from: end(&policy.from), to: policy.to().map(end) }
    }

    /// Returns the allows among `rules` that together match all connections of the deny. The result
    /// is empty if the deny still blocks something.
    pub(super) fn overriding<'r>(&self, rules: &[Rule<'r>]) -> Vec<Rule<'r>> {
        if only_closes_host(self.policy) {
            return Vec::new();
        }

        let allows: Vec<_> =
            rules.iter().copied().filter(|rule| self.has_ends_within(rule.policy)).collect();
        covering(self.policy, self.network, &allows)
    }

    /// Returns whether `allow` is an allow policy that selects all sources of the deny, and all the
    /// containers that are its destinations.
    pub(super) fn has_ends_within(&self, allow: &Policy) -> bool {
        // Test the ports first, because that often saves matching the containers.
        let lacks_ports = self.policy.ports == PolicyPorts::All && allow.ports != PolicyPorts::All;
        if allow.action != PolicyAction::Allow || lacks_ports {
            return false;
        }

        let has_destinations = match (&self.to, allow.to()) {
            (Some(denied), Some(allowed)) => denied.is_within(allowed),
            (None, None) => !allow.ranges().is_empty(),
            (Some(_), None) | (None, Some(_)) => false,
        };
        has_destinations && self.from.is_within(&allow.from)
    }
}

/// The source or the destination of a deny.
struct End<'a> {
    cluster: &'a Cluster,
    network: &'a Network,
    selector: &'a Selector,
    /// The endpoints that the selector matches, if it has a name.
    named: OnceCell<Vec<&'a Endpoint>>,
}

impl End<'_> {
    /// Returns whether an allow's selector `wide` matches everything that this end stands for.
    ///
    /// A name stands for the containers that have it now, so `web` is within `web.shop` while only
    /// the shop has one. A selector without a name describes an open group, for which it is normal
    /// that all of today's members are exceptions.
    fn is_within(&self, wide: &Selector) -> bool {
        if includes(wide, self.selector) {
            return true;
        }
        if self.selector.name.is_none() {
            return false;
        }

        let named = self.named.get_or_init(|| {
            let endpoints = self.cluster.endpoints(self.network.id).map(|placed| placed.endpoint);
            endpoints
                .filter(|endpoint| {
                    self.selector.matches(self.cluster.identity(endpoint)).is_possible()
                })
                .collect()
        });
        !named.is_empty()
            && named.iter().all(|endpoint| {
                wide.matches(self.cluster.identity(endpoint)).is_certain()
                    && !self.is_narrowed_by(wide, endpoint)
            })
    }

    /// Returns whether `allowed` picks some replicas of the denied service as an exception, by the
    /// name of `endpoint` or by a further label. A project's label makes no exception.
    fn is_narrowed_by(&self, allowed: &Selector, endpoint: &Endpoint) -> bool {
        let Some(name) = &allowed.name else { return false };
        if allowed.name != self.selector.name {
            return *name == endpoint.name;
        }

        let project = project_labels(&endpoint.labels);
        allowed.labels.keys().any(|key| {
            let names_project = project.contains_key(key) || key == NO_PROJECT.0;
            !names_project && !self.selector.labels.contains_key(key)
        })
    }
}

/// Returns those of `rules` that together match all ports and address ranges of `deny`, or nothing
/// if they leave a gap. Selectors are not compared.
pub(super) fn covering<'r>(deny: &Policy, network: &Network, rules: &[Rule<'r>]) -> Vec<Rule<'r>> {
    if !deny.is_egress() {
        return covering_ports(deny, rules);
    }

    let mut needed = Vec::new();
    for denied in routed_ranges(deny, network) {
        let mut containing = rules.to_vec();
        containing.retain(|rule| {
            rule.policy.ranges().iter().any(|range| range.net().contains(&denied.net()))
        });

        let for_range = covering_ports(deny, &containing);
        if for_range.is_empty() {
            return Vec::new();
        }
        for rule in for_range {
            if !needed.contains(&rule) {
                needed.push(rule);
            }
        }
    }
    needed
}

/// Returns those of `rules` that together match all ports of `deny`, or nothing if they leave a gap.
pub(super) fn covering_ports<'r>(deny: &Policy, rules: &[Rule<'r>]) -> Vec<Rule<'r>> {
    let edges = deny.ports.edges().chain(rules.iter().flat_map(|rule| rule.policy.ports.edges()));
    // `None` is the traffic without ports.
    let ports = [None].into_iter().chain(edges.map(Some));

    let mut needed = Vec::new();
    for port in ports.filter(|port| deny.ports.covers(*port)) {
        let covers = |rule: &Rule<'_>| rule.policy.ports.covers(port);
        if needed.iter().any(covers) {
            continue;
        }
        match rules.iter().copied().find(covers) {
            Some(rule) => needed.push(rule),
            None => return Vec::new(),
        }
    }
    needed
}

/// Iterates over the ranges of `deny` in the address families that `network` has.
pub(super) fn routed_ranges(deny: &Policy, network: &Network) -> impl Iterator<Item = Cidr> {
    deny.ranges().iter().copied().filter(|range| network.pool(range.family()).is_some())
}

/// Returns whether `wide` matches every container that `narrow` does, now and in future.
pub(super) fn includes(wide: &Selector, narrow: &Selector) -> bool {
    (wide.name.is_none() || wide.name == narrow.name)
        && wide.labels.iter().all(|(key, value)| narrow.labels.get(key) == Some(value))
}

/// Returns whether `policy` is meant to block connections.
pub(super) fn is_enforced_deny(policy: &Policy) -> bool {
    policy.action == PolicyAction::Deny && !policy.audit && !policy.is_dismissal()
}

/// Returns the selector of the service of `endpoint`, or of the container if it has none.
pub(super) fn service_selector(endpoint: &Endpoint) -> Selector {
    let name = endpoint.service.as_ref().unwrap_or(&endpoint.name);
    Selector { name: Some(name.clone()), labels: project_labels(&endpoint.labels) }
}
