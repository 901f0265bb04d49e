//! Applies the policies between endpoints to the connections that a container makes to a port that
//! is published on a host. The client's host has to do this. The backend's host cannot, because it
//! sees a host's address as the source.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_desired::Verdict;
use weft_model::{CollectTree as _, Endpoint, EndpointId, PolicyPort};

use super::{
    Names, Policies,
    table::{Outcome, Table, strictest},
};
use crate::balancer::published_paths::{PublishedRange, after};

/// The published ports to which policies must be applied, indexed by the addresses that they listen
/// on.
pub(super) struct PublishedPorts<'a> {
    ports: Vec<PublishedPort>,
    /// Numbers the *classes* of backends. The same policies protect all backends of a class.
    classes: BTreeMap<Names<'a>, usize>,
    /// The indexes of the ports on each address.
    pub(super) by_address: BTreeMap<IpAddr, BTreeSet<usize>>,
}

/// The outcome that restricts one source on each published port, by the port's index. `None` means
/// that the source may connect.
pub(super) type Restrictions<'a> = Vec<Option<Outcome<'a>>>;

/// Consecutive ports that every policy treats alike.
struct PublishedPort {
    port: PolicyPort,
    count: u16,
    target: PolicyPort,
    backends_by_class: BTreeMap<usize, Vec<EndpointId>>,
}

impl PublishedPort {
    /// Returns the strictest outcome of a connection from `source` to any backend other than itself,
    /// or `None` if all those connections are allowed. `tables` has the source's verdicts for each
    /// class of backends.
    fn restriction<'a>(
        &self,
        tables: &BTreeMap<usize, Table<'a>>,
        source: Option<EndpointId>,
    ) -> Option<Outcome<'a>> {
        let outcomes = self
            .backends_by_class
            .iter()
            .filter(|(_, backends)| backends.iter().any(|id| Some(*id) != source))
            .filter_map(|(class, _)| tables[class].get(Some(self.target)));
        strictest(outcomes).filter(|(verdict, _)| *verdict != Verdict::Allowed)
    }
}

impl<'a> PublishedPorts<'a> {
    /// Collects the `paths` on the addresses that `is_checked` selects. A range of ports is split
    /// wherever a policy treats its ports differently.
    pub(super) fn of(
        policies: &Policies<'a>,
        paths: &[PublishedRange<'_>],
        is_checked: impl Fn(&IpAddr) -> bool,
    ) -> Self {
        let mut published =
            Self { ports: Vec::new(), classes: BTreeMap::new(), by_address: BTreeMap::new() };
        for range in paths.iter().filter(|range| range.first.addresses.iter().any(&is_checked)) {
            let path = &range.first;
            // Group the backends by the policies that select them as a destination.
            let mut backends_by_class: BTreeMap<usize, Vec<EndpointId>> = BTreeMap::new();
            for backend in &path.backends {
                let protecting = policies.with_destination(Some(backend));
                let next = published.classes.len();
                let class = *published.classes.entry(protecting).or_insert(next);
                backends_by_class.entry(class).or_default().push(backend.id);
            }

            // Each pair of adjacent offsets delimits one part. For ports 8000-8009, the offsets
            // 0, 4 and 10 give 8000-8003 and 8004-8009.
            for &[offset, end] in boundaries(policies, range).array_windows() {
                let index = published.ports.len();
                for ip in path.addresses.iter().copied().filter(&is_checked) {
                    published.by_address.entry(ip).or_default().insert(index);
                }
                published.ports.push(PublishedPort {
                    port: after(path.port, offset),
                    count: end - offset,
                    target: after(path.target, offset),
                    backends_by_class: backends_by_class.clone(),
                });
            }
        }
        published
    }

    /// Returns the [restriction](PublishedPort::restriction) of `source` on each port. `from` are
    /// the policies that select `source`.
    pub(super) fn restrictions(
        &self,
        policies: &Policies<'a>,
        from: &Names<'a>,
        source: Option<&Endpoint>,
    ) -> Restrictions<'a> {
        let tables: BTreeMap<usize, Table<'a>> = self
            .classes
            .iter()
            .map(|(to, class)| (*class, policies.table(&(from & to))))
            .collect_tree();

        let source_id = source.map(|source| source.id);
        self.ports.iter().map(|port| port.restriction(&tables, source_id)).collect()
    }

    /// Returns `table`, which holds one source's verdicts for one address, with the source's
    /// `restrictions` added. `indexes` selects the ports that are published on that address.
    pub(super) fn restrict(
        &self,
        mut table: Table<'a>,
        indexes: &BTreeSet<usize>,
        restrictions: &Restrictions<'a>,
    ) -> Table<'a> {
        for &index in indexes {
            let Some(outcome) = restrictions[index] else { continue };
            let PublishedPort { port, count, .. } = self.ports[index];
            table.restrict((port, after(port, count - 1)), outcome);
        }
        table
    }
}

/// Returns the sorted offsets at which `range` must be split, so that every policy treats the
/// backend ports of each part alike. The first offset is 0, and the last is the range's length.
fn boundaries(policies: &Policies<'_>, range: &PublishedRange<'_>) -> Vec<u16> {
    let first = range.first.target;
    let mut offsets = BTreeSet::from([0, range.count]);
    if range.count > 1 {
        let edges = policies.by_name.values().flat_map(|policy| policy.ports.edges());
        let edges = edges.filter(|edge| edge.protocol == first.protocol);
        let edges = edges.filter_map(|edge| edge.port.get().checked_sub(first.port.get()));
        offsets.extend(edges.filter(|offset| *offset < range.count));
    }
    offsets.into_iter().collect()
}
