//! Finds the interfaces through which a container can bypass an egress policy.
//!
//! A policy applies only to the interface on its own network. A container can bypass the policy
//! through another interface, unless that interface has policies which are at least as strict for
//! every destination.
//!
//! The two sets of policies cannot be compared for every possible destination. Their verdicts
//! change only where an address range or port range starts or ends, so they are compared at those
//! points, and for each name that a policy allows.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_api::types::FindingId;
use weft_control::{Snapshot, cluster::Cluster, request::Sandbox, state::LocalEndpoint};
use weft_host::container::naming::subject;
use weft_inspect::netns_state::{InterfaceState, NetnsState};
use weft_model::{
    Cidr, CollectTree as _, Endpoint, Family, Label, Network, Policy, PolicyAction, PolicyPort,
};

use crate::findings::{Found, found};

/// An egress policy that applies to an endpoint, with its name.
type Rule<'a> = (&'a Label, &'a Policy);

/// Another interface of a sandbox, through which a policy can be bypassed.
struct WiderPath<'a> {
    policy: &'a Label,
    /// The interface's network, if weft manages it.
    network: Option<&'a Label>,
    description: String,
}

/// Returns whether a policy denies or audits some egress of `endpoint`.
pub(super) fn is_restricted(cluster: &Cluster, endpoint: &Endpoint) -> bool {
    rules(cluster, endpoint).iter().any(|(_, policy)| policy.action == PolicyAction::Deny)
}

/// Returns the egress policies that apply to `endpoint`. If its identity is incomplete, a deny
/// policy that might select it applies, but an allow policy does not.
fn rules<'a>(cluster: &'a Cluster, endpoint: &Endpoint) -> Vec<Rule<'a>> {
    let applying = cluster.policies(endpoint.network).filter(|(_, policy)| {
        let selected = || policy.from.matches(cluster.identity(endpoint));
        policy.is_egress()
            && match policy.action {
                PolicyAction::Deny => selected().is_possible(),
                PolicyAction::Allow => selected().is_certain(),
            }
    });
    applying.collect()
}

/// Returns a finding if an egress policy selects `local` and its sandbox has an interface to which
/// the policy does not apply.
pub(super) fn bypass(
    snapshot: &Snapshot,
    local: &LocalEndpoint,
    inside: &NetnsState,
) -> Option<Found> {
    let cluster = &snapshot.cluster;
    let endpoint = &local.endpoint;
    let network = cluster.network(endpoint.network)?;
    let paths = wider_paths(snapshot, endpoint, inside);
    let policy = paths.first()?.policy;
    let interfaces: Vec<_> = paths.iter().map(|path| path.description.as_str()).collect();

    let name = &endpoint.name;
    let problem = format!(
        "container {name} can bypass egress policy {policy} of network {} through {}",
        network.name,
        interfaces.join(" and ")
    );
    let remedy = remedy(cluster, local, network);
    let finding = found(FindingId::EgressBypass, subject(name, &network.name), problem, remedy);
    Some(paths.iter().map(|path| path.network).fold(finding, Found::about_network))
}

/// Returns advice on closing a bypass. A Docker container whose gateway is not weft needs an extra
/// step, because its egress uses `docker_gwbridge`.
fn remedy(cluster: &Cluster, local: &LocalEndpoint, network: &Network) -> String {
    let has_gateway_bridge =
        matches!(local.sandbox, Sandbox::Engine(_)) && local.gateway_priority.is_none();
    let other_networks = "disconnect the container from its other networks, or give those \
                          that are weft networks the same deny and allow policies";
    if !has_gateway_bridge {
        return other_networks.to_owned();
    }

    let switch = cluster.gateway_switch(network);
    format!("the container's egress uses docker_gwbridge; {switch}; also {other_networks}")
}

/// Finds the sandbox's other interfaces that allow egress which is denied to `endpoint`.
fn wider_paths<'a>(
    snapshot: &'a Snapshot,
    endpoint: &Endpoint,
    inside: &NetnsState,
) -> Vec<WiderPath<'a>> {
    let cluster = &snapshot.cluster;
    let own_rules = rules(cluster, endpoint);

    let mut paths = Vec::new();
    for (name, interface) in &inside.interfaces {
        let Some(ip) = other_path_address(interface, endpoint) else { continue };

        // If the interface belongs to another weft endpoint of this container, compare the policies
        // of the two endpoints.
        let mut endpoints = snapshot.state.endpoints.by_id.values().map(|local| &local.endpoint);
        let sibling = endpoints.find(|other| {
            other.sandbox == endpoint.sandbox && interface.mac == Some(other.mac.octets())
        });
        if let Some(sibling) = sibling
            && let Some(network) = cluster.network(sibling.network)
        {
            if let Some(policy) =
                bypassed(&own_rules, &rules(cluster, sibling), |family| has_egress(network, family))
            {
                let description = format!("interface {name} (network {})", network.name);
                paths.push(WiderPath { policy, network: Some(&network.name), description });
            }
        } else if let Some(policy) = bypassed(&own_rules, &[], |_| true) {
            // weft does not manage this interface, so no policy restricts it.
            let description = format!("interface {name} ({ip})");
            paths.push(WiderPath { policy, network: None, description });
        }
    }
    paths
}

/// Returns an address of `interface` if it is another egress of the sandbox. Returns `None` for
/// the interface of `endpoint` itself, and for interfaces through which no traffic can leave.
fn other_path_address(interface: &InterfaceState, endpoint: &Endpoint) -> Option<IpAddr> {
    // Skip loopback and tunnel devices, which have no MAC address. A tunnel's packets leave through
    // another interface.
    let mac = interface.mac?;
    if mac == [0; 6] || mac == endpoint.mac.octets() {
        return None;
    }

    let mut ips = interface.addresses.iter().map(|net| net.addr());
    ips.find(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))
}

fn has_egress(network: &Network, family: Family) -> bool {
    !network.internal && network.pool(family).is_some()
}

/// Returns a policy of `own` that restricts a destination more than the policies in `other` do.
/// Considers only the address families that `is_routed` selects.
fn bypassed<'a>(
    own: &[Rule<'a>],
    other: &[Rule<'a>],
    is_routed: impl Fn(Family) -> bool,
) -> Option<&'a Label> {
    bypassed_by_address(own, other, &is_routed).or_else(|| bypassed_by_name(own, other, is_routed))
}

/// Returns a policy of `own` that restricts some address more than the policies in `other` do.
///
/// This sweeps through the addresses in ascending order, and stops wherever a rule's range starts
/// or ends. Between two stops, the same rules apply, so one comparison covers all those addresses.
fn bypassed_by_address<'a>(
    own: &[Rule<'a>],
    other: &[Rule<'a>],
    is_routed: &impl Fn(Family) -> bool,
) -> Option<&'a Label> {
    // From here on, a rule is an index into `combined`. Indices below `own.len()` belong to `own`.
    let combined: Vec<Rule<'a>> = [own, other].concat();
    let mut sweep = Sweep::new(combined.len());
    let mut compared = BTreeSet::new();

    for edges in range_edges(&combined, is_routed).into_values() {
        let applying = sweep.cross(edges);
        // Compare each combination of rules only once.
        if !compared.insert(applying.clone()) {
            continue;
        }

        let own_here: Vec<_> = applying.range(..own.len()).map(|rule| combined[*rule]).collect();
        let other_here: Vec<_> = applying.range(own.len()..).map(|rule| combined[*rule]).collect();
        if let Some(policy) = bypassed_on_a_port(&own_here, &other_here) {
            return Some(policy);
        }
    }
    None
}

/// Tracks which rules apply to the current address during a sweep through all addresses.
struct Sweep {
    /// For each rule, the number of its ranges that contain the current address.
    open_ranges: Vec<i32>,
    /// The rules that have at least one such range.
    applying: BTreeSet<usize>,
}

impl Sweep {
    fn new(rule_count: usize) -> Self {
        Self { open_ranges: vec![0; rule_count], applying: BTreeSet::new() }
    }

    /// Moves to the address that has these `edges`, and returns the rules that apply there.
    fn cross(&mut self, edges: Vec<Edge>) -> &BTreeSet<usize> {
        for Edge { rule, change } in edges {
            self.open_ranges[rule] += change;
            if self.open_ranges[rule] > 0 {
                self.applying.insert(rule);
            } else {
                self.applying.remove(&rule);
            }
        }
        &self.applying
    }
}

/// The start or the end of an address range.
struct Edge {
    /// The index of the range's rule.
    rule: usize,
    /// 1 at the range's first address, and -1 after its last.
    change: i32,
}

/// Returns the edges of the routed ranges in `rules`, by address.
fn range_edges(
    rules: &[Rule<'_>],
    is_routed: &impl Fn(Family) -> bool,
) -> BTreeMap<(Family, u128), Vec<Edge>> {
    let mut edges: BTreeMap<_, Vec<Edge>> = BTreeMap::new();
    for (rule, (_, policy)) in rules.iter().enumerate() {
        for range in policy.ranges().iter().filter(|range| is_routed(range.family())) {
            let first = number(range.net().network());
            let after = number(range.net().broadcast()).saturating_add(1);
            edges.entry((range.family(), first)).or_default().push(Edge { rule, change: 1 });
            edges.entry((range.family(), after)).or_default().push(Edge { rule, change: -1 });
        }
    }
    edges
}

/// Compares the rules for one address. Returns a policy of `own` that is stricter for some port.
fn bypassed_on_a_port<'a>(own: &[Rule<'a>], other: &[Rule<'a>]) -> Option<&'a Label> {
    let policies = own.iter().chain(other).map(|(_, policy)| *policy);
    for port in ports(policies) {
        let Some(required) = restriction(own, port) else { continue };
        let is_weaker = match restriction(other, port) {
            Some(actual) => required.is_enforced && !actual.is_enforced,
            None => true,
        };
        if is_weaker {
            return Some(required.policy);
        }
    }
    None
}

/// Looks for a domain, or the host, that `other` allows on some port but `own` does not, and
/// returns the policy in `own` that denies it.
///
/// The addresses behind a name are unknown here. A policy in `own` therefore counts only if it
/// names the same destination or covers all addresses.
fn bypassed_by_name<'a>(
    own: &[Rule<'a>],
    other: &[Rule<'a>],
    is_routed: impl Fn(Family) -> bool,
) -> Option<&'a Label> {
    let covers_all_addresses =
        |range: &Cidr| range.net().prefix_len() == 0 && is_routed(range.family());

    for (_, allow) in other {
        for destination in Named::in_rule(allow) {
            let mut applying = own.to_vec();
            applying.retain(|(_, policy)| {
                destination.is_in(policy) || policy.ranges().iter().any(covers_all_addresses)
            });

            let ports = ports(applying.iter().map(|(_, policy)| *policy).chain([*allow]));
            let mut opened = ports.into_iter().filter(|port| allow.ports.covers(*port));
            if let Some(restriction) = opened.find_map(|port| restriction(&applying, port)) {
                return Some(restriction.policy);
            }
        }
    }
    None
}

/// A destination that a policy gives by name.
enum Named {
    Domain(String),
    Host,
}

impl Named {
    fn in_rule(policy: &Policy) -> Vec<Self> {
        let mut named: Vec<_> =
            policy.domains().iter().map(|domain| Self::Domain(domain.to_string())).collect();
        if policy.is_to_host() {
            named.push(Self::Host);
        }
        named
    }

    fn is_in(&self, policy: &Policy) -> bool {
        match self {
            Self::Domain(name) => policy.covers_name(name),
            Self::Host => policy.is_to_host(),
        }
    }
}

/// Returns one representative port for each range of ports that `policies` treat alike, plus `None`
/// for traffic without ports.
fn ports<'a>(policies: impl Iterator<Item = &'a Policy>) -> BTreeSet<Option<PolicyPort>> {
    policies.flat_map(|policy| policy.ports.edges()).map(Some).chain([None]).collect_tree()
}

/// A deny policy that applies to some traffic. Sorts by strictness, with enforced policies above
/// those that only audit.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Restriction<'a> {
    is_enforced: bool,
    policy: &'a Label,
}

/// Returns the strictest deny policy for `port`, unless one of `rules` allows the port.
fn restriction<'a>(rules: &[Rule<'a>], port: Option<PolicyPort>) -> Option<Restriction<'a>> {
    let matching = rules.iter().filter(|(_, rule)| rule.ports.covers(port));
    if matching.clone().any(|(_, rule)| rule.action == PolicyAction::Allow) {
        return None;
    }
    matching.map(|(policy, rule)| Restriction { is_enforced: !rule.audit, policy }).max()
}

fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use weft_model::{Egress, PolicyPorts, Selector};

    use super::*;

    #[test]
    fn other_path_is_judged_by_all_of_its_policies() {
        let all = "deny 0.0.0.0/0";
        for (own, other, expected) in [
            (&[all][..], &[][..], true),
            (&[all], &[all], false),
            (&[all], &["deny 0.0.0.0/1", "deny 128.0.0.0/1"], false),
            (&[all], &["deny 0.0.0.0/1"], true),
            (&[all], &["audit 0.0.0.0/0"], true),
            (&["audit 0.0.0.0/0"], &[all], false),
            (&[all], &["deny 0.0.0.0/0 80"], true),
            (&["deny 0.0.0.0/0 80"], &[all], false),
            (&[all], &[all, "allow 192.0.2.0/24 443"], true),
            (&[all, "allow 192.0.2.0/24"], &[all, "allow 192.0.2.7/32 443"], false),
            (&[all, "allow 192.0.2.0/24 443"], &[all, "allow 192.0.2.0/24"], true),
            (&["deny 192.0.2.0/24", "allow 192.0.0.0/16"], &[], false),
            (&[all, "deny ::/0"], &[all], true),
            (&[all], &[all, "allow example.com"], true),
            (&[all, "allow *.example.com"], &[all, "allow *.eu.example.com 443"], false),
            (&[all, "allow example.com 443"], &[all, "allow example.com"], true),
            (&[all], &[all, "allow (host) 25"], true),
            (&[all, "allow (host)"], &[all, "allow (host) 25"], false),
            (&[all, "allow 192.0.2.0/24 100-200"], &[all, "allow 192.0.2.0/24 100-201"], true),
            (&[all, "allow 192.0.2.0/24 100-200"], &[all, "allow 192.0.2.0/24 120-199"], false),
            (&["deny ::/0"], &["deny ::/1", "deny 8000::/1"], false),
        ] {
            assert_eq!(is_bypassed(own, other, |_| true), expected, "{own:?} {other:?}");
        }
        assert!(!is_bypassed(&[all, "deny ::/0"], &[all], |family| family == Family::V4));
    }

    fn is_bypassed(own: &[&str], other: &[&str], is_routed: impl Fn(Family) -> bool) -> bool {
        let name: Label = "policy".parse().unwrap();
        let policies =
            [own, other].map(|texts| texts.iter().map(|it| policy(it)).collect::<Vec<_>>());
        let [own, other] =
            policies.each_ref().map(|all| all.iter().map(|it| (&name, it)).collect::<Vec<_>>());
        bypassed(&own, &other, is_routed).is_some()
    }

    fn policy(text: &str) -> Policy {
        let words: Vec<&str> = text.split(' ').collect();
        let action = if words[0] == "allow" { PolicyAction::Allow } else { PolicyAction::Deny };
        let egress = if words[1] == "(host)" {
            Egress::Host
        } else if let Ok(range) = words[1].parse() {
            Egress::Ranges(vec![range])
        } else {
            Egress::Domains(vec![words[1].parse().unwrap()])
        };

        let mut policy = Policy::new(action, Selector::default(), egress);
        policy.audit = words[0] == "audit";
        policy.ports =
            PolicyPorts::new(Vec::new(), words[2..].iter().map(|port| port.parse().unwrap()));
        policy
    }
}
