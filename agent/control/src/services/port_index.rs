//! Finds the owner of a host port without scanning all published ports.

use std::collections::BTreeMap;

use weft_desired::HostPort;
use weft_model::{Protocol, Publication};

use super::host_port::{host_ports, overlap};

/// Host ports, each with an owner of type `T`.
#[derive(Debug)]
pub struct PortIndex<T> {
    singles: BTreeMap<(Protocol, u16), Vec<(HostPort, T)>>,
    /// The first port and the last port number of each range.
    ranges: Vec<(HostPort, u16, T)>,
}

impl<T> PortIndex<T> {
    /// Returns the first owner of a port that overlaps `port`.
    pub fn get(&self, port: &HostPort) -> Option<&T> {
        self.within(*port, port.port)
    }

    /// Returns the owner of a port that overlaps any host port of `publication`.
    #[doc(hidden)]
    pub fn overlapping(&self, publication: &Publication) -> Option<&T> {
        let Publication { host_ip, protocol, port, .. } = *publication;
        let last = publication.ports().last.get();
        host_ports(host_ip, protocol, port.get()).find_map(|first| self.within(first, last))
    }

    fn within(&self, first: HostPort, last: u16) -> Option<&T> {
        let meets = |other: &HostPort| overlap(other, &HostPort { port: other.port, ..first });
        let singles = self.singles.range((first.protocol, first.port)..=(first.protocol, last));
        let single = singles.flat_map(|(_, all)| all).find(|(other, _)| meets(other));
        single.map(|(_, owner)| owner).or_else(|| {
            let mut near = self.ranges.iter().filter(|it| it.0.port <= last && first.port <= it.1);
            near.find(|(other, ..)| meets(other)).map(|(.., owner)| owner)
        })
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
                self.ranges.push((first, publication.ports().last.get(), owner.clone()));
            } else {
                self.insert(first, owner.clone());
            }
        }
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        self.singles.values_mut().for_each(|ports| ports.retain(|(_, owner)| keep(owner)));
        self.ranges.retain(|(.., owner)| keep(owner));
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
        services::host_port::{clash, places},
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
