//! Applies the policies between endpoints to connections through a published port. The backend's
//! host cannot check such a connection, because it sees only the address of a host.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_desired::Verdict;
use weft_model::{Endpoint, EndpointId, PolicyPort};

use super::{
    Names, Policies,
    table::{Outcome, Table, strictest},
};
use crate::projection::published_paths::PublishedPath;

/// The published ports on some addresses.
pub(super) struct PublishedPorts<'a> {
    ports: Vec<PublishedPort<'a>>,
    /// The indexes of the ports on each address.
    pub(super) by_address: BTreeMap<IpAddr, BTreeSet<usize>>,
}

/// One source's restriction on each published port, by index.
pub(super) type Restrictions<'a> = Vec<Option<Outcome<'a>>>;

struct PublishedPort<'a> {
    port: PolicyPort,
    target: PolicyPort,
    /// The backends, grouped by the policies that protect them.
    alike: BTreeMap<Names<'a>, Vec<EndpointId>>,
}

impl<'a> PublishedPorts<'a> {
    /// Collects the `paths` on the addresses that `is_checked` selects.
    pub(super) fn of(
        policies: &Policies<'a>,
        paths: &[PublishedPath<'_>],
        is_checked: impl Fn(&IpAddr) -> bool,
    ) -> Self {
        let mut all = Self { ports: Vec::new(), by_address: BTreeMap::new() };
        for path in paths.iter().filter(|path| path.addresses.iter().any(&is_checked)) {
            for ip in path.addresses.iter().copied().filter(&is_checked) {
                all.by_address.entry(ip).or_default().insert(all.ports.len());
            }
            let mut alike: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for backend in &path.backends {
                alike.entry(policies.with_destination(Some(backend))).or_default().push(backend.id);
            }
            all.ports.push(PublishedPort { port: path.port, target: path.target, alike });
        }
        all
    }

    /// Returns for each port the strictest outcome of a connection from `source` to a backend other
    /// than itself, unless all of them are allowed. `from` are the policies that select `source`.
    pub(super) fn restrictions(
        &self,
        policies: &Policies<'a>,
        from: &Names<'a>,
        source: Option<&Endpoint>,
    ) -> Restrictions<'a> {
        let is_other = |id: &EndpointId| source.is_none_or(|source| source.id != *id);
        let restriction = |port: &PublishedPort<'a>| {
            let others = port.alike.iter().filter(|(_, ids)| ids.iter().any(is_other));
            let outcomes =
                others.filter_map(|(to, _)| policies.table(&(from & to)).get(Some(port.target)));
            strictest(outcomes).filter(|(verdict, _)| *verdict != Verdict::Allowed)
        };
        self.ports.iter().map(restriction).collect()
    }

    /// Adds a source's `restrictions` to its `table` for an address with the ports at `indexes`.
    pub(super) fn restrict(
        &self,
        table: Table<'a>,
        indexes: &BTreeSet<usize>,
        restrictions: &Restrictions<'a>,
    ) -> Table<'a> {
        let of =
            |&index: &usize| Some(Table::of_port(self.ports[index].port, restrictions[index]?));
        indexes.iter().filter_map(of).fold(table, Table::strictest)
    }
}
