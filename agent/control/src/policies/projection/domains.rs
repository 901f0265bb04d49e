//! Decides which external names a container may resolve, and which of them admit their addresses.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use weft_model::{
    CollectTree as _, Endpoint, Family, Label, Match, Network, PolicyAction, PolicyPort,
    PolicyPorts, PolicyRule, is_admissible,
};

use super::{Ruling, Target, decide, ruling, test};
use crate::cluster::Cluster;

/// The effect of one network's policies on an endpoint's queries for external names.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct NameRules<'a> {
    /// The domain policies that certainly select the endpoint.
    pub admitting: Vec<(&'a Label, &'a PolicyRule)>,
    /// The lookup policies that certainly select the endpoint.
    pub resolving: Vec<(&'a Label, &'a PolicyRule)>,
    /// Whether a domain policy may select the endpoint.
    pub has_domains: bool,
    /// Whether a policy denies or audits some of the endpoint's egress.
    pub is_restricted: bool,
    /// Whether a policy denies some of the endpoint's egress.
    pub is_enforced: bool,
    /// A responsible policy, if all egress is denied except to listed destinations.
    pub closed_by: Option<&'a Label>,
}

impl<'a> NameRules<'a> {
    /// Derives the rules for `endpoint`. `None` is a source of unknown identity.
    pub fn of(cluster: &'a Cluster, network: &Network, endpoint: Option<&Endpoint>) -> Self {
        let mut rules = Self::default();
        let is_learning = cluster.rules(network.id).any(|(_, policy)| {
            let selects = |endpoint| policy.from.matches(cluster.identity(endpoint)).is_certain();
            policy.is_learning() && endpoint.is_some_and(selects)
        });

        let mut denied = Vec::new();
        let mut allowed = Vec::new();
        let mut responsible = None;
        let policies = cluster.rules(network.id);
        for (name, policy) in policies.filter(|(_, policy)| policy.is_egress() && !network.internal)
        {
            let selected = test(cluster, &policy.from, endpoint);
            let ranges = policy.ranges().iter().map(|range| range.net());
            match (policy.action, selected) {
                (_, Match::No) => {}
                _ if policy.is_dismissal() => {}
                (PolicyAction::Allow, Match::Unknown) => rules.has_domains |= policy.has_domains(),
                (PolicyAction::Allow, Match::Yes) => {
                    rules.has_domains |= policy.has_domains();
                    if policy.has_domains() {
                        rules.admitting.push((name, policy));
                    }
                    if policy.is_lookup() {
                        rules.resolving.push((name, policy));
                    }
                    allowed.extend(ranges);
                }
                (PolicyAction::Deny, Match::Unknown | Match::Yes) => {
                    rules.is_restricted = true;
                    rules.is_enforced |= !policy.audit;

                    let is_lifted = is_learning && policy.is_default_deny();
                    if !policy.audit && policy.ports == PolicyPorts::All && !is_lifted {
                        // The policy with the widest range explains a refusal best.
                        let widest = ranges.clone().map(|net| (net.prefix_len(), name)).min();
                        responsible = responsible.into_iter().chain(widest).min();
                        denied.extend(ranges);
                    }
                }
            }
        }

        let mut families = network.pools.iter().map(|pool| pool.subnet.family());
        if families.all(|family| covers(&denied, family) && !covers(&allowed, family)) {
            rules.closed_by = responsible.map(|(_, name)| name);
        }
        rules
    }

    /// Returns the first policy that allows DNS queries for `name`.
    pub fn allowing(&self, name: &str) -> Option<&'a Label> {
        let mut policies = self.admitting.iter().chain(&self.resolving);
        policies.find(|(_, policy)| policy.resolves(name)).map(|(name, _)| *name)
    }

    /// Returns the policy that closes egress, unless another allows queries for `name`.
    fn closing(&self, name: &str) -> Option<&'a Label> {
        self.closed_by.filter(|_| self.allowing(name).is_none())
    }
}

/// Returns whether `ranges` together contain every address of `family`.
fn covers(ranges: &Vec<IpNet>, family: Family) -> bool {
    let is_whole = |net: &IpNet| net.prefix_len() == 0 && Family::of(net.addr()) == family;
    IpNet::aggregate(ranges).iter().any(is_whole)
}

/// Returns the deny policy for which DNS refuses the external `name` to the container of `from`. The
/// empty name stands for one that no policy lists.
#[doc(hidden)]
pub fn refusing_name(
    cluster: &Cluster,
    network: &Network,
    from: &Endpoint,
    name: &str,
) -> Option<Label> {
    let rules = NameRules::of(cluster, network, Some(from));
    let policy = rules.closing(name)?;

    // All of the container's networks must be closed to the name, and one must have a domain policy.
    let mut has_domains = rules.has_domains;
    for (network, sibling) in siblings(cluster, from).filter(|(network, _)| !network.internal) {
        let rules = NameRules::of(cluster, network, Some(sibling));
        rules.closing(name)?;
        has_domains |= rules.has_domains;
    }
    has_domains.then(|| policy.clone())
}

/// Returns the other endpoints of the container that has `endpoint`, if that is running.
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
#[doc(hidden)]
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

    let is_named = |policy: &PolicyRule| names.iter().any(|name| policy.covers_name(name));
    ruling(cluster, network, from, port, |policy| {
        (policy.covers_address(ip) || is_named(policy) || policy.is_learning()).into()
    })
}

/// Returns the addresses of the cluster's hosts. No name admits them, because they lead to the hosts'
/// own services and to published ports.
#[doc(hidden)]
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
