//! Compiles the verdicts for connections that leave a network.
//!
//! They come from egress policies, and from the policies between endpoints if the destination is a
//! [published port](super::published).
//!
//! Sources that the policies treat alike form a *group*, and such destinations form a *class*. The
//! kernel looks up the group, the class and the port of each new connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    net::Ipv4Addr,
};

use ipnet::IpNet;
use weft_desired::{Decision, EgressConnection, EgressPolicy, Verdict};
use weft_model::{
    CollectTree as _, Egress, Endpoint, Label, Network, Node, PolicyPorts, PolicyRule,
};

use super::{
    Names, Policies,
    domains::host_addresses,
    groups::Groups,
    own_addresses,
    published::{PublishedPorts, Restrictions},
};
use crate::{
    services::published_paths::PublishedRange,
    state::{EndpointState, LocalState},
};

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

    let published = PublishedPorts::of(policies, paths, |ip| network.pool_of(*ip).is_none());
    let with_domains =
        Vec::from_iter(policies.by_name.iter().filter(|(_, policy)| policy.has_domains()));
    let has_domains = !with_domains.is_empty();
    let listed = listed_prefixes(host, policies, &published, has_domains);
    let classes = classes(&listed, &mut result.classes);
    if classes.is_empty() {
        return result;
    }

    let source = |endpoint: Option<&Endpoint>| Source {
        policies: policies.applying(|policy| {
            policies.test(&policy.from, endpoint).and(policy.is_egress().into())
        }),
        paths: published.restrictions(policies, &policies.with_source(endpoint), endpoint),
    };
    let mut groups = Groups::new(source(None));
    for local in
        state.endpoints.of(network.id).filter(|local| local.state != EndpointState::Detaching)
    {
        result.groups.insert(local.endpoint.mac, groups.id(source(Some(&local.endpoint))));
    }

    for (group, source) in groups.iter() {
        for (destination, class) in &classes {
            let table = policies.table(&(&source.policies & &destination.policies));
            let table = published.restrict(table, &destination.paths, &source.paths);
            for (tag, port, (verdict, name)) in table.entries() {
                let connection = EgressConnection { group, class: class | tag, port };
                result
                    .decisions
                    .insert(connection, Decision { verdict, policy: Some(name.clone()) });
            }
        }

        for (class, (name, policy)) in (EgressPolicy::DOMAIN_CLASS..).zip(&with_domains) {
            if source.policies.contains(*name) {
                allow_domains(&mut result, group, class, name, policy);
            }
        }
    }
    result
}

/// Lets `group` reach the addresses that DNS admits to `class`, on the ports of the domain `policy`.
fn allow_domains(
    result: &mut EgressPolicy,
    group: u32,
    class: u32,
    name: &Label,
    policy: &PolicyRule,
) {
    // List single ports, because the kernel looks up no port blocks for admitted addresses.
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
            // The DNS server admits a domain's addresses to a class of their own.
            Egress::Domains(_) | Egress::Lookups(_) => Vec::new(),
        });
        for prefix in prefixes {
            listed.entry(prefix).or_default().policies.insert(name);
        }
    }

    // A learning policy lifts the denies of all addresses, so it applies wherever those do.
    let learning = policies.by_name.iter().filter(|(_, policy)| policy.is_learning());
    for (_, whole) in listed.iter_mut().filter(|(prefix, _)| prefix.prefix_len() == 0) {
        whole.policies.extend(learning.clone().map(|(name, _)| *name));
    }

    for (ip, paths) in &published.by_address {
        listed.entry(IpNet::from(*ip)).or_default().paths.clone_from(paths);
    }
    if has_domains {
        // The loopback address keeps the list from being empty before any node's record is known.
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

        let next = classes.len() as u32 + if *is_host { EgressPolicy::HOST_CLASS } else { 1 };
        let destination = Destination { policies, paths: paths.clone(), is_host: *is_host };
        let class = classes.entry(destination).or_insert(next);
        by_prefix.insert(*prefix, *class);
    }
    classes
}
