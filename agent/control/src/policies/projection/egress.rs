//! Compiles the verdicts for connections that leave a network.
//!
//! Most verdicts come from egress policies. If the destination is a [published
//! port](super::published) that leads back into the network, the policies between endpoints apply
//! too.
//!
//! Sources that the policies treat alike form a *group*, and destinations that they treat alike
//! form a *class*. The kernel looks up the group, the class and the port of each new connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    net::{IpAddr, Ipv4Addr},
};

use ipnet::IpNet;
use weft_desired::{Decision, EgressConnection, EgressPolicy, Verdict};
use weft_model::{CollectTree as _, Egress, Endpoint, Label, Network, Node, Policy, PolicyPorts};

use super::{
    Names, Policies,
    domains::host_addresses,
    groups::Groups,
    own_addresses,
    published::{PublishedPorts, Restrictions},
    table::Table,
};
use crate::{
    balancer::published_paths::PublishedRange,
    state::{EndpointState, LocalState},
};

/// Compiles the egress verdicts for the local endpoints of `network`. `host` is this host's record,
/// and `paths` are the published ports that lead back into the network.
///
/// The result is empty if the network is internal, or if no policy concerns an external address.
pub(super) fn compile(
    host: Option<&Node>,
    policies: &Policies<'_>,
    paths: &[PublishedRange<'_>],
    state: &LocalState,
    network: &Network,
) -> EgressPolicy {
    let mut result = EgressPolicy::default();
    if network.internal {
        return result;
    }

    // Divide the external addresses into classes.
    let is_external = |ip: &IpAddr| network.pool_of(*ip).is_none();
    let published = PublishedPorts::of(policies, paths, is_external);
    let domain_policies: Vec<_> =
        policies.by_name.iter().filter(|(_, policy)| policy.has_domains()).collect();
    let has_domains = !domain_policies.is_empty();
    let listed = listed_prefixes(host, policies, &published, has_domains);
    let classes = classes(&listed, &mut result.classes);
    if classes.is_empty() {
        return result;
    }

    // Divide the local endpoints into groups.
    let unknown_source = Source::new(policies, &published, None);
    let mut groups = Groups::new(unknown_source);
    for local in state.endpoints.of(network.id) {
        if local.state != EndpointState::Detaching {
            let source = Source::new(policies, &published, Some(&local.endpoint));
            result.groups.insert(local.endpoint.mac, groups.id(source));
        }
    }

    // Add the verdicts from each group to each class.
    for (group, source) in groups.iter() {
        for (destination, class) in &classes {
            let table = source.table_for(destination, policies, &published);
            add_decisions(&mut result, group, *class, &table);
        }

        // Allow the group to reach the destination class of each domain policy that selects it. The
        // DNS server adds addresses to that class as it resolves the domains.
        for (class, (name, policy)) in (EgressPolicy::DOMAIN_CLASS..).zip(&domain_policies) {
            if source.policies.contains(*name) {
                allow_domains(&mut result, group, class, name, policy);
            }
        }
    }
    result
}

/// Adds the entries of `table` for the connections from `group` to `class`.
fn add_decisions(result: &mut EgressPolicy, group: u32, class: u32, table: &Table<'_>) {
    for (tag, port, (verdict, name)) in table.entries() {
        // An entry can cover a block of consecutive ports. `tag` encodes the size of that block, in
        // bits that class numbers do not use.
        let connection = EgressConnection { group, class: class | tag, port };
        result.decisions.insert(connection, Decision { verdict, policy: Some(name.clone()) });
    }
}

/// Allows `group` to reach the addresses that the DNS server adds to the destination `class`, on
/// the ports of the domain `policy`.
fn allow_domains(result: &mut EgressPolicy, group: u32, class: u32, name: &Label, policy: &Policy) {
    // List single ports, because the kernel does not match port ranges for addresses that came from
    // DNS answers.
    let ports = policy.ports.listed().into_iter().map(|range| Some(range.ends().0));
    let any_port = (policy.ports == PolicyPorts::All).then_some(None);

    for port in ports.chain(any_port) {
        let decision = Decision { verdict: Verdict::Allowed, policy: Some(name.clone()) };
        result.decisions.insert(EgressConnection { group, class, port }, decision);
    }
}

/// Everything that determines the egress verdicts of one source.
#[derive(Eq, Hash, PartialEq)]
struct Source<'a> {
    policies: Names<'a>,
    paths: Restrictions<'a>,
}

impl<'a> Source<'a> {
    /// Matches the policies against `endpoint`. `None` is a source of unknown identity.
    fn new(
        policies: &Policies<'a>,
        published: &PublishedPorts<'a>,
        endpoint: Option<&Endpoint>,
    ) -> Self {
        let for_egress = policies.selecting(&policies.egress_by_source, endpoint);
        let for_endpoints = policies.with_source(endpoint);
        let paths = published.restrictions(policies, &for_endpoints, endpoint);
        Self { policies: for_egress, paths }
    }

    /// Returns the verdicts for the connections to `destination`: those of the policies that select
    /// both ends, and the restrictions on the ports that are published there.
    fn table_for(
        &self,
        destination: &Destination<'a>,
        policies: &Policies<'a>,
        published: &PublishedPorts<'a>,
    ) -> Table<'a> {
        let selecting_both = &self.policies & &destination.policies;
        published.restrict(policies.table(&selecting_both), &destination.paths, &self.paths)
    }
}

/// Everything that determines the egress verdicts for one prefix.
#[derive(Default, Eq, Ord, PartialEq, PartialOrd)]
struct Destination<'a> {
    policies: Names<'a>,
    /// The indexes of the published ports on this address.
    paths: BTreeSet<usize>,
    /// Whether this is a host's address on a network with domain policies.
    is_host: bool,
}

/// Returns the prefixes that the policies name, and the addresses of hosts and published ports.
fn listed_prefixes<'a>(
    host: Option<&Node>,
    policies: &Policies<'a>,
    published: &PublishedPorts<'_>,
    has_domains: bool,
) -> BTreeMap<IpNet, Destination<'a>> {
    let mut listed: BTreeMap<IpNet, Destination<'a>> = BTreeMap::new();
    for (&name, policy) in &policies.by_name {
        let prefixes = policy.egress().iter().flat_map(|egress| match egress {
            Egress::Ranges(ranges) => ranges.iter().map(|range| range.net()).collect(),
            Egress::Host => host.into_iter().flat_map(own_addresses).map(IpNet::from).collect(),
            // Domains have no fixed prefixes. The DNS server adds their addresses to a separate
            // class as it resolves them.
            Egress::Domains(_) | Egress::Lookups(_) => Vec::new(),
        });
        for prefix in prefixes {
            listed.entry(prefix).or_default().policies.insert(name);
        }
    }

    // Add the learning policies to the /0 prefixes, because they suspend the denies that cover all
    // addresses.
    let learning = policies.by_name.iter().filter(|(_, policy)| policy.is_learning());
    for (_, whole) in listed.iter_mut().filter(|(prefix, _)| prefix.prefix_len() == 0) {
        whole.policies.extend(learning.clone().map(|(name, _)| *name));
    }

    for (ip, paths) in &published.by_address {
        listed.entry(IpNet::from(*ip)).or_default().paths.clone_from(paths);
    }
    // A domain policy must not open the hosts' own addresses, even if a name resolves to them. Mark
    // those addresses, so that they get classes of their own.
    if has_domains {
        // Include the loopback address, so that the list of hosts is not empty even before any
        // node's record is known.
        let others = published.by_address.keys().copied().chain([Ipv4Addr::LOCALHOST.into()]);
        for ip in host_addresses(policies.cluster).into_iter().chain(others) {
            listed.entry(IpNet::from(ip)).or_default().is_host = true;
        }
    }
    listed
}

/// Stores the class of each `listed` prefix in `by_prefix`, and returns the classes.
///
/// A prefix inherits the policies of the prefixes that contain it, so the kernel needs only the
/// longest match.
fn classes<'a>(
    listed: &BTreeMap<IpNet, Destination<'a>>,
    by_prefix: &mut BTreeMap<IpNet, u32>,
) -> BTreeMap<Destination<'a>, u32> {
    let mut classes = BTreeMap::new();
    for (prefix, Destination { paths, is_host, .. }) in listed {
        let outer = iter::successors(Some(*prefix), IpNet::supernet)
            .filter_map(|supernet| listed.get(&supernet));
        let policies = outer.flat_map(|outer| &outer.policies).copied().collect_tree();

        let first_class = if *is_host { EgressPolicy::HOST_CLASS } else { 1 };
        let next = first_class + classes.len() as u32;
        let destination = Destination { policies, paths: paths.clone(), is_host: *is_host };
        let class = classes.entry(destination).or_insert(next);
        by_prefix.insert(*prefix, *class);
    }
    classes
}
