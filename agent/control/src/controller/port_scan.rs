//! Results of scanning for host ports that other processes have bound.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use weft_desired::{HostPort, Taken};

/// The scan results for the host ports that one request needs.
#[derive(Debug, Default)]
pub(crate) struct PortScan {
    /// The scanned ports. Ports in use map to an error message that names the owner.
    seen: BTreeMap<HostPort, Option<String>>,
    under_way: bool,
}

/// The availability of a host port.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum PortUse<'a> {
    Unknown,
    Free,
    /// The port is in use. Holds an error message that names the owner.
    Taken(&'a str),
}

impl PortScan {
    pub(crate) fn of(&self, port: &HostPort) -> PortUse<'_> {
        match self.seen.get(port) {
            None => PortUse::Unknown,
            Some(None) => PortUse::Free,
            Some(Some(why)) => PortUse::Taken(why),
        }
    }

    /// Returns whether no scan has been started.
    pub(crate) fn is_unused(&self) -> bool {
        !self.under_way && self.seen.is_empty()
    }

    /// Marks a scan as running. Returns `false` if a scan was already running.
    pub(crate) fn begin(&mut self) -> bool {
        !mem::replace(&mut self.under_way, true)
    }

    pub(crate) fn note(&mut self, ports: BTreeSet<HostPort>, taken: &BTreeMap<HostPort, Taken>) {
        self.under_way = false;
        let results = ports.into_iter().map(|port| (port, taken.get(&port).map(Taken::to_string)));
        self.seen.extend(results);
    }
}
