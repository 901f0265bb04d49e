//! Decides which external names a container may resolve, and whether it may then connect to the
//! addresses in the answer.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use weft_model::{
    CollectTree as _, Egress, Endpoint, Family, Label, Match, Network, Policy, PolicyAction,
    PolicyPort, PolicyPorts, is_admissible,
};

use super::{Ruling, Target, decide, exposed_host::is_host, ruling, test};
use crate::{cluster::Cluster, request::has_default_route};

/// The effect of one network's policies on an endpoint's queries for external names.
#[derive(Clone, Debug, Default)]
pub struct NameRules<'a> {
    /// The policies with `--to-domain` that certainly select the endpoint.
    pub admitting: Vec<(&'a Label, &'a Policy)>,
    /// The policies with `--resolve` that certainly select the endpoint.
    pub resolving: Vec<(&'a Label, &'a Policy)>,
    /// Whether a domain policy may select the endpoint.
    pub has_domains: bool,
    /// Whether an allow policy that [gives egress](gives_egress) certainly selects the endpoint.
    pub has_egress: bool,
    /// Whether a policy denies or audits some of the endpoint's egress.
    pub is_restricted: bool,
    /// Whether a policy denies some of the endpoint's egress.
    pub is_enforced: bool,
    /// The deny policy to report if all egress is denied except to listed destinations. `None`
    /// otherwise.
    pub closed_by: Option<&'a Label>,
    /// Whether the endpoint has its container's default route.
    has_route: bool,
    families: BTreeSet<Family>,
}

impl<'a> NameRules<'a> {
    /// Derives the rules for `endpoint`. `None` is a source of unknown identity.
    pub fn of(cluster: &'a Cluster, network: &Network, endpoint: Option<&Endpoint>) -> Self {
        let mut rules = Self::default();
        if network.internal {
            return rules;
        }

        rules.has_route = endpoint.is_some_and(has_default_route);
        rules.families = network.pools.iter().map(|pool| pool.subnet.family()).collect_tree();

        let is_learning = endpoint.is_some_and(|endpoint| is_learning(cluster, network, endpoint));
        let mut ranges = EgressRanges::default();
        for (name, policy) in cluster.policies(network.id) {
            // A dismissal only records that refusing some names is intended, and denies nothing.
            if !policy.is_egress() || policy.is_dismissal() {
                continue;
            }

            // `Match::Unknown` means that the source's identity is too uncertain to tell whether
            // the policy selects it. A deny then applies, but an allow grants nothing.
            let selects_source = test(cluster, &policy.from, endpoint);
            match (policy.action, selects_source) {
                (_, Match::No) => {}
                (PolicyAction::Allow, Match::Unknown) => rules.has_domains |= policy.has_domains(),
                (PolicyAction::Allow, Match::Yes) => {
                    rules.add_allow(name, policy);
                    ranges.allow(policy);
                }
                (PolicyAction::Deny, Match::Unknown | Match::Yes) => {
                    rules.is_restricted = true;
                    rules.is_enforced |= !policy.audit;
                    if blocks_all_ports(policy, is_learning) {
                        ranges.deny(name, policy);
                    }
                }
            }
        }

        // If the denied ranges cover every address and the allowed ranges do not, the endpoint can
        // reach only listed destinations. Record the policy that is responsible.
        rules.closed_by = ranges.closing_policy(network);
        rules
    }

    /// Returns whether a container may resolve only the names that its policies list. `by_network`
    /// holds its rules on each of its networks that is not internal.
    ///
    /// That is the case if it has no egress at all, or if all of its networks close its egress and
    /// one lists domains. With egress only by address, weft cannot know which names it needs.
    pub fn limit_names(by_network: &[Self]) -> bool {
        if by_network.is_empty() {
            return false;
        }

        let is_closed = |rules: &Self| rules.closed_by.is_some();
        let lacks_egress = by_network.iter().all(|rules| {
            !rules.has_egress && (is_closed(rules) || rules.is_unrouted_among(by_network))
        });
        let has_domains = by_network.iter().any(|rules| rules.has_domains);
        lacks_egress || (has_domains && by_network.iter().all(is_closed))
    }

    /// Returns whether another network takes all the egress that this one could carry.
    fn is_unrouted_among(&self, by_network: &[Self]) -> bool {
        let takes_over = |other: &Self| other.has_route && self.families.is_subset(&other.families);
        !self.has_route && by_network.iter().any(takes_over)
    }

    /// Records an allow policy that certainly selects the endpoint.
    fn add_allow(&mut self, name: &'a Label, policy: &'a Policy) {
        self.has_egress |= gives_egress(policy);
        if policy.has_domains() {
            self.has_domains = true;
            self.admitting.push((name, policy));
        }
        if policy.is_lookup() {
            self.resolving.push((name, policy));
        }
    }

    /// Returns the first policy that allows DNS queries for `name`.
    pub fn allowing(&self, name: &str) -> Option<&'a Label> {
        let mut policies = self.admitting.iter().chain(&self.resolving);
        policies.find(|(_, policy)| policy.resolves(name)).map(|(name, _)| *name)
    }
}

/// Returns whether `policy` allows connections to some destination outside the network.
pub fn gives_egress(policy: &Policy) -> bool {
    policy.action == PolicyAction::Allow
        && policy.egress().iter().any(|egress| !matches!(egress, Egress::Lookups(_)))
}

/// Returns whether the policy `deny` currently blocks every port in its ranges. An audit policy
/// blocks nothing, and a default deny is suspended while the endpoint `is_learning`.
fn blocks_all_ports(deny: &Policy, is_learning: bool) -> bool {
    let is_suspended = is_learning && deny.is_default_deny();
    !deny.audit && deny.ports == PolicyPorts::All && !is_suspended
}

/// Returns whether a learning policy certainly selects `endpoint`. Such a policy suspends the
/// default denies for a limited time.
fn is_learning(cluster: &Cluster, network: &Network, endpoint: &Endpoint) -> bool {
    cluster.policies(network.id).any(|(_, policy)| {
        policy.is_learning() && policy.from.matches(cluster.identity(endpoint)).is_certain()
    })
}

/// The address ranges in the egress policies that select one endpoint.
#[derive(Default)]
struct EgressRanges<'a> {
    allowed: Vec<IpNet>,
    /// The ranges that are denied on all ports.
    denied: Vec<IpNet>,
    /// The prefix length and the policy of the widest denied range, which explains a refusal best.
    widest_deny: Option<(u8, &'a Label)>,
}

impl<'a> EgressRanges<'a> {
    fn allow(&mut self, policy: &Policy) {
        self.allowed.extend(policy.ranges().iter().map(|range| range.net()));
    }

    fn deny(&mut self, name: &'a Label, policy: &Policy) {
        for range in policy.ranges() {
            self.denied.push(range.net());

            let candidate = (range.net().prefix_len(), name);
            if self.widest_deny.is_none_or(|widest| candidate < widest) {
                self.widest_deny = Some(candidate);
            }
        }
    }

    /// Returns the responsible policy if egress is closed: in each IP family of `network`, the denies
    /// cover every address, and the allows do not.
    fn closing_policy(&self, network: &Network) -> Option<&'a Label> {
        let (_, name) = self.widest_deny?;
        let is_closed = network.pools.iter().all(|pool| {
            let family = pool.subnet.family();
            covers(&self.denied, family) && !covers(&self.allowed, family)
        });
        is_closed.then_some(name)
    }
}

/// Returns whether `ranges` together contain every address of `family`.
fn covers(ranges: &Vec<IpNet>, family: Family) -> bool {
    let is_whole = |net: &IpNet| net.prefix_len() == 0 && Family::of(net.addr()) == family;
    IpNet::aggregate(ranges).iter().any(is_whole)
}

/// Returns the deny policy that makes DNS refuse a query for the external `name` from the container
/// of `from`, or `None` if the query is allowed. An empty `name` stands for any name that no policy
/// lists.
pub fn refusing_name(
    cluster: &Cluster,
    network: &Network,
    from: &Endpoint,
    name: &str,
) -> Option<Label> {
    // Egress policies do not apply to an exposed host.
    if is_host(from) {
        return None;
    }
    let rules = NameRules::of(cluster, network, Some(from));
    let policy = rules.closed_by?;

    let mut by_network = vec![rules];
    for (other, sibling) in siblings(cluster, from).filter(|(other, _)| !other.internal) {
        by_network.push(NameRules::of(cluster, other, Some(sibling)));
    }

    let is_listed = by_network.iter().any(|rules| rules.allowing(name).is_some());
    (NameRules::limit_names(&by_network) && !is_listed).then(|| policy.clone())
}

/// Returns the other endpoints of the container that has `endpoint`, each with its network. The
/// result is empty if the container is not running.
fn siblings<'a>(
    cluster: &'a Cluster,
    endpoint: &'a Endpoint,
) -> impl Iterator<Item = (&'a Network, &'a Endpoint)> {
    let host = cluster.members().find(|member| {
        member
            .endpoints
            .get(&endpoint.network)
            .is_some_and(|endpoints| endpoints.contains_key(&endpoint.id))
    });
    let endpoints =
        host.into_iter().flat_map(|host| host.endpoints.values()).flat_map(|by_id| by_id.values());
    endpoints
        .filter(|other| other.sandbox == endpoint.sandbox && other.id != endpoint.id)
        .filter_map(|other| Some((&**cluster.network(other.network)?, &**other)))
}

/// Like [`decide`], for egress to an address that `from` has received as the answer
/// for `names`.
pub fn decide_named(
    cluster: &Cluster,
    network: &Network,
    from: &Endpoint,
    (ip, names): (IpAddr, &[String]),
    port: Option<PolicyPort>,
) -> Option<Ruling> {
    if !is_admissible(ip) || addresses(cluster).any(|host| host == ip) {
        return decide(cluster, network, from, Target::Outside(ip), port);
    }

    let is_named = |policy: &Policy| names.iter().any(|name| policy.covers_name(name));
    ruling(cluster, network, from, port, |policy| {
        (policy.covers_address(ip) || is_named(policy) || policy.is_learning()).into()
    })
}

/// Returns the addresses of the cluster's hosts. A domain policy never allows egress to them,
/// because that would expose the hosts' own services and published ports.
pub fn host_addresses(cluster: &Cluster) -> BTreeSet<IpAddr> {
    addresses(cluster).collect_tree()
}

fn addresses(cluster: &Cluster) -> impl Iterator<Item = IpAddr> {
    let nodes = cluster.members().filter_map(|member| member.node.as_ref());
    nodes.flat_map(|node| {
        let listed = node.addresses.iter().copied().chain(node.public_ips());
        listed.chain([node.vtep.ip(), node.address.ip()])
    })
}
