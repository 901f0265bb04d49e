//! Finds the owner of a host port without scanning all published ports.

use std::collections::BTreeMap;

use weft_desired::HostPort;
use weft_model::Protocol;

use crate::host_port::overlap;

/// Host ports, each with an owner of type `T`.
#[derive(Debug)]
pub struct PortIndex<T>(BTreeMap<(Protocol, u16), Vec<(HostPort, T)>>);

impl<T> PortIndex<T> {
    /// Returns the first owner of a port that overlaps `port`.
    pub fn get(&self, port: &HostPort) -> Option<&T> {
        let mut same_number = self.0.get(&(port.protocol, port.port))?.iter();
        same_number.find(|(other, _)| overlap(other, port)).map(|(_, owner)| owner)
    }

    pub(crate) fn insert(&mut self, port: HostPort, owner: T) {
        self.0.entry((port.protocol, port.port)).or_default().push((port, owner));
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        self.0.values_mut().for_each(|ports| ports.retain(|(_, owner)| keep(owner)));
    }
}

impl<T> FromIterator<(HostPort, T)> for PortIndex<T> {
    fn from_iter<I: IntoIterator<Item = (HostPort, T)>>(ports: I) -> Self {
        let mut index = Self(BTreeMap::new());
        ports.into_iter().for_each(|(port, owner)| index.insert(port, owner));
        index
    }
}
