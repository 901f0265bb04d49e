//! Compiles the verdicts for connections that leave a network.
//!
//! They come from egress policies, and from the policies between endpoints if the destination is a
//! published port. The backend's host cannot check such a connection, because it sees only the
//! address of the source's host.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
};

use ipnet::IpNet;
use weft_desired::{Decision, EgressConnection, EgressPolicy, Verdict};
use weft_model::{Endpoint, EndpointId, Network, NodeId, PolicyAction, PolicyPort};

use super::{
    Names, Policies,
    groups::Groups,
    table::{Outcome, Table, strictest},
};
use crate::{
    projection::published_paths::{PublishedPath, published_paths},
    state::{EndpointState, LocalState},
};

pub(super) fn compile(
    policies: &Policies<'_>,
    me: NodeId,
    state: &LocalState,
    network: &Network,
) -> EgressPolicy {
    let mut result = EgressPolicy::default();
    if network.internal {
        return result;
    }
    let restricts_endpoints =
        policies.by_name.values().any(|it| it.action == PolicyAction::Deny && !it.is_egress());
    let paths = restricts_endpoints.then(|| published_paths(me, policies.cluster, state, network));
    let paths = paths.unwrap_or_default();
    let classes = classes(policies, &paths, &mut result.classes);
    if classes.is_empty() {
        return result;
    }

    let backends: Vec<_> = paths.iter().map(|path| Backends::of(policies, path)).collect();
    let source = |endpoint: Option<&Endpoint>| {
        let from = policies.with_source(endpoint);
        let id = endpoint.map(|endpoint| endpoint.id);
        Source {
            policies: policies
                .applying(|it| policies.test(&it.from, endpoint).and(it.is_egress().into())),
            paths: backends.iter().map(|it| it.restriction(policies, &from, id)).collect(),
        }
    };
    let mut groups = Groups::new(source(None));
    for local in state.endpoints.of(network.id).filter(|it| it.state != EndpointState::Detaching) {
        result.groups.insert(local.endpoint.mac, groups.id(source(Some(&local.endpoint))));
    }
    for (group, source) in groups.iter() {
        for (destination, class) in &classes {
            let restricted = destination
                .paths
                .iter()
                .filter_map(|&index| Some(Table::of_port(paths[index].port, source.paths[index]?)));
            let table = policies.table(&(&source.policies & &destination.policies));
            for (port, (verdict, name)) in restricted.fold(table, Table::strictest).entries() {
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
    /// The restriction on each published port, by index.
    paths: Vec<Option<Outcome<'a>>>,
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
    paths: &[PublishedPath<'_>],
    by_prefix: &mut BTreeMap<IpNet, u32>,
) -> BTreeMap<Destination<'a>, u32> {
    let mut listed: BTreeMap<IpNet, Destination<'a>> = BTreeMap::new();
    for (name, policy) in policies.by_name {
        for cidr in &policy.to_cidr {
            listed.entry(cidr.net()).or_default().policies.insert(name);
        }
    }
    for (index, path) in paths.iter().enumerate() {
        for ip in &path.addresses {
            listed.entry(IpNet::from(*ip)).or_default().paths.insert(index);
        }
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

/// The backends of a published port, grouped by the policies that protect them.
struct Backends<'a> {
    port: PolicyPort,
    alike: BTreeMap<Names<'a>, Vec<EndpointId>>,
}

impl<'a> Backends<'a> {
    fn of(policies: &Policies<'a>, path: &PublishedPath<'_>) -> Self {
        let mut alike: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for backend in &path.backends {
            alike.entry(policies.with_destination(Some(backend))).or_default().push(backend.id);
        }
        Self { port: path.target, alike }
    }

    /// Returns the strictest outcome for a connection from `source` to a backend other than itself,
    /// unless all of them are allowed.
    fn restriction(
        &self,
        policies: &Policies<'a>,
        from: &Names<'a>,
        source: Option<EndpointId>,
    ) -> Option<Outcome<'a>> {
        let others = self.alike.iter().filter(|(_, ids)| ids.iter().any(|id| Some(*id) != source));
        let outcomes =
            others.filter_map(|(to, _)| policies.table(&(from & to)).get(Some(self.port)));
        strictest(outcomes).filter(|(verdict, _)| *verdict != Verdict::Allowed)
    }
}
