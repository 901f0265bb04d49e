//! Finds the owner of a host port without scanning all published ports.

use std::collections::BTreeMap;

use weft_desired::HostPort;
use weft_model::{Endpoint, Protocol, Publication};

use crate::{
    host_port::{host_ports, overlap},
    state::LocalState,
};

/// Host ports, each with an owner of type `T`.
#[derive(Debug)]
pub struct PortIndex<T> {
    singles: BTreeMap<(Protocol, u16), Vec<(HostPort, T)>>,
    ranges: Vec<OwnedRange<T>>,
}

#[derive(Debug)]
struct OwnedRange<T> {
    first: HostPort,
    last: u16,
    owner: T,
}

impl<T> PortIndex<T> {
    /// Returns the first owner of a port that overlaps `port`.
    pub fn get(&self, port: &HostPort) -> Option<&T> {
        self.get_if(port, |_| true)
    }

    /// Like [`get`](Self::get), among the owners that `counts` accepts.
    pub(crate) fn get_if(&self, port: &HostPort, counts: impl Fn(&T) -> bool) -> Option<&T> {
        self.within(*port, port.port, counts)
    }

    /// Returns the owner of a port that overlaps any host port of `publication`.
    pub fn overlapping(&self, publication: &Publication) -> Option<&T> {
        let Publication { host_ip, protocol, port, .. } = *publication;
        let last = publication.ports().last.get();
        host_ports(host_ip, protocol, port.get())
            .find_map(|first| self.within(first, last, |_| true))
    }

    /// Returns the owner of a port from `first` to `last`. Single ports take precedence over ranges.
    fn within(&self, first: HostPort, last: u16, counts: impl Fn(&T) -> bool) -> Option<&T> {
        let shares_address =
            |other: &HostPort| overlap(other, &HostPort { port: other.port, ..first });

        let singles = self.singles.range((first.protocol, first.port)..=(first.protocol, last));
        let single = singles
            .flat_map(|(_, ports)| ports)
            .find(|(port, owner)| shares_address(port) && counts(owner));
        if let Some((_, owner)) = single {
            return Some(owner);
        }

        self.ranges
            .iter()
            .filter(|range| range.first.port <= last && first.port <= range.last)
            .find(|range| shares_address(&range.first) && counts(&range.owner))
            .map(|range| &range.owner)
    }

    fn insert(&mut self, port: HostPort, owner: T) {
        self.singles.entry((port.protocol, port.port)).or_default().push((port, owner));
    }

    /// Adds all host ports of `publication`.
    pub(crate) fn add(&mut self, publication: &Publication, owner: &T)
    where
        T: Clone,
    {
        for first in host_ports(publication.host_ip, publication.protocol, publication.port.get()) {
            if publication.is_range() {
                let last = publication.ports().last.get();
                self.ranges.push(OwnedRange { first, last, owner: owner.clone() });
            } else {
                self.insert(first, owner.clone());
            }
        }
    }
}

impl<'a> PortIndex<&'a Endpoint> {
    /// Indexes the ports that this host's containers publish for themselves.
    pub fn of_containers(state: &'a LocalState) -> Self {
        let ports = state.endpoints.by_id.values().flat_map(|local| {
            let ports = local.ports.iter();
            let ports =
                ports.flat_map(|port| host_ports(port.host_ip, port.protocol, port.host_port));
            ports.map(move |port| (port, &local.endpoint))
        });
        ports.collect()
    }
}

impl<T> FromIterator<(HostPort, T)> for PortIndex<T> {
    fn from_iter<I: IntoIterator<Item = (HostPort, T)>>(ports: I) -> Self {
        let mut index = Self { singles: BTreeMap::new(), ranges: Vec::new() };
        ports.into_iter().for_each(|(port, owner)| index.insert(port, owner));
        index
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        host_port::{clash, places},
        syntax::publication,
    };

    fn any_publication() -> impl Strategy<Value = Publication> {
        let place = prop::sample::select(vec![
            "",
            ",protocol=udp",
            ",host-ip=::",
            ",host-ip=192.0.2.1",
            ",host-ip=192.0.2.2",
        ]);
        (1..8, 0..4, place).prop_map(|(first, more, place)| {
            publication(&format!("target={first}-{}{place}", first + more)).unwrap()
        })
    }

    proptest! {
        #[test]
        fn ranges_clash_like_their_ports(one in any_publication(), other in any_publication()) {
            let expected = places(&one).any(|one| places(&other).any(|it| overlap(&one, &it)));
            let mut index = PortIndex::from_iter([]);
            index.add(&one, &());
            prop_assert_eq!(index.overlapping(&other).is_some(), expected);
            prop_assert_eq!(places(&other).any(|port| index.get(&port).is_some()), expected);
            prop_assert_eq!(clash(&one, &other), expected);
        }
    }
}
