//! Compiles the verdicts for connections that leave a network.
//!
//! They come from egress policies, and from the policies between endpoints if the destination is a
//! [published port](super::published).

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
};

use ipnet::IpNet;
use weft_desired::{Decision, EgressConnection, EgressPolicy};
use weft_model::{Endpoint, Network};

use super::{
    Names, Policies,
    groups::Groups,
    published::{PublishedPorts, Restrictions},
};
use crate::{
    projection::published_paths::PublishedRange,
    state::{EndpointState, LocalState},
};

pub(super) fn compile(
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
    let classes = classes(policies, &published, &mut result.classes);
    if classes.is_empty() {
        return result;
    }

    let source = |endpoint: Option<&Endpoint>| Source {
        policies: policies
            .applying(|it| policies.test(&it.from, endpoint).and(it.is_egress().into())),
        paths: published.restrictions(policies, &policies.with_source(endpoint), endpoint),
    };
    let mut groups = Groups::new(source(None));
    for local in state.endpoints.of(network.id).filter(|it| it.state != EndpointState::Detaching) {
        result.groups.insert(local.endpoint.mac, groups.id(source(Some(&local.endpoint))));
    }
    for (group, source) in groups.iter() {
        for (destination, class) in &classes {
            let table = policies.table(&(&source.policies & &destination.policies));
            let table = published.restrict(table, &destination.paths, &source.paths);
            for (port, (verdict, name)) in table.entries() {
                let decision = Decision { verdict, policy: Some(name.clone()) };
                result.decisions.insert(EgressConnection { group, class: *class, port }, decision);
            }
        }
    }
    result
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
}

/// Assigns a class to each prefix in `by_prefix`, and returns the classes.
///
/// A prefix inherits the policies of the prefixes that contain it, so the kernel needs only the
/// longest match.
fn classes<'a>(
    policies: &Policies<'a>,
    published: &PublishedPorts<'_>,
    by_prefix: &mut BTreeMap<IpNet, u32>,
) -> BTreeMap<Destination<'a>, u32> {
    let mut listed: BTreeMap<IpNet, Destination<'a>> = BTreeMap::new();
    for (name, policy) in policies.by_name {
        for cidr in &policy.to_cidr {
            listed.entry(cidr.net()).or_default().policies.insert(name);
        }
    }
    for (ip, paths) in &published.by_address {
        listed.entry(IpNet::from(*ip)).or_default().paths.clone_from(paths);
    }
    let mut classes = BTreeMap::new();
    for (prefix, Destination { paths, .. }) in &listed {
        let outer =
            iter::successors(Some(*prefix), IpNet::supernet).filter_map(|it| listed.get(&it));
        let policies = outer.flat_map(|outer| &outer.policies).copied().collect();
        let next = classes.len() as u32 + 1;
        let class = classes.entry(Destination { policies, paths: paths.clone() }).or_insert(next);
        by_prefix.insert(*prefix, *class);
    }
    classes
}
