//! Finds the traffic that the same policies treat differently in release 0.9.0. Performs no I/O.
//!
//! The sources that it considers are the running containers, and the names that policies have in
//! `--from`. The latter stand for jobs and stopped containers.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    num::NonZeroU16,
};

use ipnet::IpNet;
use weft_api::types::EndpointStatus;
use weft_control::projection::{ExposedHost, SourcePlace, closed_to_host, gives_egress};
use weft_host::container::labels::stable_selector;
use weft_model::{
    DockerMode, Driver, EndpointId, Family, Label, NO_PROJECT, Network, Policy, PolicyAction,
    PolicyPort, PolicyPorts, PortRange, Protocol, Selector,
};

use crate::networks::selectors::selects;

/// Traffic that only one of the two releases allows.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum Difference {
    /// Only 0.9.0 lets `sources` route through a `weft.forward` container.
    Routing { forwarder: Selector, sources: BTreeSet<String> },
    /// Only 0.9.0 lets `source` reach the exposed `node`, whose endpoint `host` selects. `ports` is
    /// empty if an allow for all ports would open nothing else.
    ExposedHost { source: Selector, host: Selector, node: Label, ports: Vec<PortRange> },
    /// Only 0.9.0 lets `source` resolve external names.
    Lookups { source: Selector },
    /// Only 0.9.0 carries broadcast and multicast.
    Multicast,
    /// Only 0.9.0 closes these containers to their hosts.
    HostAccess { to: Selector },
}

/// A network with its policies and endpoints.
pub(super) struct NetworkFacts {
    pub(super) network: Network,
    /// The policies that are neither audits nor temporary.
    policies: Vec<Policy>,
    containers: Vec<EndpointStatus>,
    hosts: Vec<Host>,
}

/// A host that has its own endpoint on a network.
struct Host {
    endpoint: EndpointStatus,
    addresses: ExposedHost,
}

/// A running container, or a name that only a policy has.
struct Source<'a> {
    selector: Selector,
    endpoint: Option<&'a EndpointStatus>,
    /// The policies that select it.
    policies: Vec<&'a Policy>,
}

/// Returns the differences on the network of `facts`, which is one of `all`.
pub(super) fn find(facts: &NetworkFacts, all: &[NetworkFacts]) -> Vec<Difference> {
    let sources = facts.sources();

    let mut found = facts.routing(&sources);
    for source in &sources {
        found.extend(facts.hosts.iter().filter_map(|host| source.exposure(host)));
        if facts.loses_lookups(source, all) {
            found.push(Difference::Lookups { source: source.selector.clone() });
        }
    }
    if facts.drops_multicast() {
        found.push(Difference::Multicast);
    }
    found.extend(facts.host_access());

    // Replicas have the same selector, and so the same differences.
    let mut distinct = Vec::new();
    for difference in found {
        if !distinct.contains(&difference) {
            distinct.push(difference);
        }
    }
    distinct
}

impl NetworkFacts {
    /// `exposed` maps the endpoints of exposed hosts to those hosts' underlay addresses.
    pub(super) fn new(
        network: Network,
        mut policies: Vec<Policy>,
        endpoints: Vec<EndpointStatus>,
        exposed: &BTreeMap<EndpointId, IpAddr>,
    ) -> Self {
        policies.retain(|policy| !policy.audit && !policy.is_learning());

        let mut containers = Vec::new();
        let mut hosts = Vec::new();
        for endpoint in endpoints {
            match exposed.get(&endpoint.id) {
                Some(underlay) => {
                    let ips = endpoint.addresses.iter().map(|net| net.addr()).collect();
                    let addresses = ExposedHost::new(ips, Some(*underlay));
                    hosts.push(Host { endpoint, addresses });
                }
                None => containers.push(endpoint),
            }
        }
        Self { network, policies, containers, hosts }
    }

    fn sources(&self) -> Vec<Source<'_>> {
        let mut sources: Vec<_> =
            self.containers.iter().map(|endpoint| self.source(endpoint)).collect();

        for Policy { from, .. } in self.policies.iter().filter(|rule| rule.from.name.is_some()) {
            let mut endpoints = self.endpoints();
            if !endpoints.any(|endpoint| selects(from, endpoint)) {
                let policies = self.policies.iter().filter(|rule| includes(&rule.from, from));
                let policies = policies.collect();
                sources.push(Source { selector: Selector::clone(from), endpoint: None, policies });
            }
        }
        sources
    }

    fn source<'a>(&'a self, endpoint: &'a EndpointStatus) -> Source<'a> {
        let policies = self.policies.iter().filter(|rule| selects(&rule.from, endpoint)).collect();
        Source { selector: exact_selector(endpoint), endpoint: Some(endpoint), policies }
    }

    fn endpoints(&self) -> impl Iterator<Item = &EndpointStatus> {
        self.containers.iter().chain(self.hosts.iter().map(|host| &host.endpoint))
    }

    /// Finds the forwarders to which a container or an exposed host is denied some port.
    fn routing(&self, containers: &[Source<'_>]) -> Vec<Difference> {
        let hosts: Vec<_> = self.hosts.iter().map(|host| self.source(&host.endpoint)).collect();

        let mut found = Vec::new();
        for endpoint in self.containers.iter().filter(|endpoint| forwards(endpoint)) {
            let forwarder = exact_selector(endpoint);
            let mut sources = BTreeSet::new();
            for source in containers.iter().chain(&hosts) {
                let policies = source.policies_to(endpoint);
                let is_denied = probes(&policies).any(|port| denies(&policies, port));
                if is_denied && source.selector != forwarder {
                    sources.insert(source.selector.to_string());
                }
            }
            if !sources.is_empty() {
                found.push(Difference::Routing { forwarder, sources });
            }
        }
        found
    }

    /// Returns whether `source` has no egress here, and no allow on another network lets it resolve
    /// all names. The API does not show which network has the default route, so this one may.
    fn loses_lookups(&self, source: &Source<'_>, all: &[Self]) -> bool {
        if !source.has_no_egress(&self.network) {
            return false;
        }
        let Some(endpoint) = source.endpoint else { return true };

        // The API does not show which endpoints share a container, so compare their hosts and names.
        let is_sibling = |other: &&EndpointStatus| {
            (other.node_id, &other.name) == (endpoint.node_id, &endpoint.name)
        };
        all.iter().filter(|facts| !facts.network.internal).all(|facts| {
            let mut siblings = facts.containers.iter().filter(is_sibling);
            siblings.all(|sibling| !facts.source(sibling).may_resolve_all())
        })
    }

    fn drops_multicast(&self) -> bool {
        let is_allow = |rule: &Policy| rule.action == PolicyAction::Allow && rule.to().is_some();
        self.network.options.isolated && !self.policies.iter().any(is_allow)
    }

    /// Finds the destinations of the denies with `--from` that no deny without it closes too.
    fn host_access(&self) -> Vec<Difference> {
        if !self.may_admit_hosts() {
            return Vec::new();
        }

        let closed: Vec<_> = self.policies.iter().filter_map(closed_to_host).collect();
        let denies = self.policies.iter().filter(|rule| rule.action == PolicyAction::Deny);
        denies
            .filter_map(Policy::to)
            .filter(|to| !closed.iter().any(|wide| includes(wide, to)))
            .map(|to| Difference::HostAccess { to: to.clone() })
            .collect()
    }

    /// Returns whether the network may have been created with access from the hosts. The API does
    /// not show that, but only a network for Docker can have it.
    fn may_admit_hosts(&self) -> bool {
        let Self { network, containers, .. } = self;
        let is_for_docker = DockerMode::of(&network.labels).is_some()
            || network.options.transient
            || containers.iter().any(|own| own.labels.contains_key("weft.engine.container"));
        is_for_docker && network.driver == Driver::Overlay && !network.internal
    }
}

impl<'a> Source<'a> {
    /// Returns the policies between endpoints that select this source and `destination`.
    fn policies_to(&self, destination: &EndpointStatus) -> Vec<&'a Policy> {
        let reaches = |rule: &&Policy| rule.to().is_some_and(|to| selects(to, destination));
        self.policies.iter().copied().filter(reaches).collect()
    }

    /// Finds the ports of `host` that only an egress policy closes to this source.
    fn exposure(&self, host: &Host) -> Option<Difference> {
        let is_there = self.endpoint.is_some_and(|own| own.node_id == host.endpoint.node_id);
        let place = SourcePlace::this_host_if(is_there);
        let selects_host = |to: &Selector| selects(to, &host.endpoint).into();
        let mut egress = self.policies.clone();
        egress.retain(|rule| host.addresses.is_reached_by(rule, place, selects_host).is_certain());
        let direct = self.policies_to(&host.endpoint);

        let is_lost = |port| denies(&egress, port) && !denies(&direct, port);
        if !probes(&self.policies).any(is_lost) {
            return None;
        }

        // List the ports if an allow for all of them would lift a deny between endpoints.
        let mut ports = Vec::new();
        if probes(&direct).any(|port| denies(&direct, port)) {
            let uniform = uniform_ranges(&self.policies).into_iter();
            ports = PortRange::merged(uniform.filter(|range| is_lost(Some(range.ends().0))));
        }
        Some(Difference::ExposedHost {
            source: self.selector.clone(),
            host: exact_selector(&host.endpoint),
            node: host.endpoint.node.clone(),
            ports,
        })
    }

    /// Returns whether a policy gives some egress, or allows all lookups.
    fn may_resolve_all(&self) -> bool {
        // Only `--resolve '*'` matches the empty name.
        self.policies.iter().any(|rule| gives_egress(rule) || rule.resolves(""))
    }

    /// Returns whether the policies deny all egress from `network`, and do not allow all lookups.
    fn has_no_egress(&self, network: &Network) -> bool {
        if network.internal || self.may_resolve_all() {
            return false;
        }

        let complete = self.policies.iter().filter(|rule| rule.ports == PolicyPorts::All);
        let denied = complete.flat_map(|rule| rule.ranges()).map(|range| range.net()).collect();
        let merged = IpNet::aggregate(&denied);
        network.pools.iter().all(|pool| {
            let family = pool.subnet.family();
            merged.iter().any(|net| net.prefix_len() == 0 && Family::of(net.addr()) == family)
        })
    }
}

/// Returns whether `policies`, which all select both ends of a connection, deny it.
fn denies(policies: &[&Policy], port: Option<PolicyPort>) -> bool {
    let has = |action| policies.iter().any(|rule| rule.action == action && rule.ports.covers(port));
    has(PolicyAction::Deny) && !has(PolicyAction::Allow)
}

/// Iterates over one port for each verdict that `policies` can have. `None` is the traffic without
/// ports.
fn probes(policies: &[&Policy]) -> impl Iterator<Item = Option<PolicyPort>> + use<> {
    uniform_ranges(policies).into_iter().map(|range| Some(range.ends().0)).chain([None])
}

/// Divides all ports into ranges within which each of `policies` treats all ports alike.
fn uniform_ranges(policies: &[&Policy]) -> Vec<PortRange> {
    let mut starts: BTreeSet<_> = policies.iter().flat_map(|rule| rule.ports.edges()).collect();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        starts.insert(PolicyPort { protocol, port: NonZeroU16::MIN });
    }

    let mut ranges = Vec::new();
    for first in &starts {
        let next = starts.range(first..).nth(1).filter(|next| next.protocol == first.protocol);
        let last = next.and_then(|next| NonZeroU16::new(next.port.get() - 1));
        let last = PolicyPort { port: last.unwrap_or(NonZeroU16::MAX), ..*first };
        ranges.push(PortRange::between(*first, last));
    }
    ranges
}

/// Returns a selector for `endpoint` and its replicas that matches no other project, also in 0.9.0.
fn exact_selector(EndpointStatus { name, service, labels, .. }: &EndpointStatus) -> Selector {
    let by_name = || Selector { name: Some(name.clone()), ..Selector::default() };
    let mut selector = stable_selector(name, service.as_ref(), labels).unwrap_or_else(by_name);
    if selector.labels.is_empty() {
        let (key, value) = NO_PROJECT;
        selector.labels.insert(key.to_owned(), value.to_owned());
    }
    selector
}

/// Returns whether `wide` matches every container that `narrow` does.
fn includes(wide: &Selector, narrow: &Selector) -> bool {
    (wide.name.is_none() || wide.name == narrow.name)
        && wide.labels.iter().all(|(key, value)| narrow.labels.get(key) == Some(value))
}

fn forwards(endpoint: &EndpointStatus) -> bool {
    endpoint.labels.get("weft.forward").is_some_and(|value| value == "true")
}
