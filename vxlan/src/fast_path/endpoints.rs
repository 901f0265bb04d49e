//! The tables from which the programs forward TCP between endpoints. See `network.h`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
};

use weft_model::MacAddr;

use super::bpf::{Map, address_bytes};
use crate::tables::scope::{Part, Scope};

/// A hash map with addresses as keys, and its contents.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) map: Map,
    known: Entries,
}

pub(super) type Entries = BTreeMap<IpAddr, Vec<u8>>;

/// The TCP ports of each address that are the target of a service. Port 0 stands for all.
pub(crate) type Backends = BTreeSet<(IpAddr, u16)>;

impl Table {
    /// Wraps an empty map.
    pub(super) fn new(map: Map) -> Self {
        Self { map, known: Entries::new() }
    }

    /// Makes the map contain exactly `desired` within `scope`. Returns whether that changed it.
    pub(super) fn set(&mut self, scope: &Scope, desired: Entries) -> io::Result<bool> {
        let known = scope.by_ip(&self.known);
        if known == desired {
            return Ok(false);
        }
        for ip in known.into_keys().filter(|ip| !desired.contains_key(ip)) {
            self.map.remove(&address_bytes(ip))?;
            self.known.remove(&ip);
        }
        for (ip, value) in desired {
            if self.known.get(&ip) != Some(&value) {
                self.map.put(&address_bytes(ip), &value)?;
                self.known.insert(ip, value);
            }
        }
        Ok(true)
    }
}

/// Encodes the endpoints of `network` as `struct endpoint`. `trunk` is the index of its VTEP device.
///
/// Floating addresses are left to the slow path. As in the FDB, a local port takes precedence over
/// a remote endpoint with the same MAC or IP address.
pub(super) fn endpoints(Part { network, ports, .. }: Part<'_>, trunk: Option<u32>) -> Entries {
    let mut entries = Entries::new();
    let mut add = |ips: &BTreeSet<IpAddr>, link: u32, vtep: [u8; 4], mac: MacAddr| {
        for ip in ips.iter().filter(|ip| !network.floating.contains_key(ip)) {
            let is_v6 = u16::from(ip.is_ipv6()).to_ne_bytes();
            entries.insert(*ip, [&link.to_ne_bytes()[..], &vtep, &mac.octets(), &is_v6].concat());
        }
    };
    let local: BTreeSet<_> = ports.values().map(|port| port.identity.mac).collect();
    for (mac, remote) in network.remotes.iter().filter(|(mac, _)| !local.contains(mac)) {
        let Some(trunk) = trunk else { break };
        let vtep = match remote.vtep.ip() {
            IpAddr::V4(vtep) => vtep.octets(),
            IpAddr::V6(_) => [0; 4],
        };
        add(&remote.ips, trunk, vtep, *mac);
    }
    for port in ports.values() {
        add(&port.identity.ips, port.index, [0; 4], port.identity.mac);
    }
    entries
}

/// Encodes `backends` as `struct backend`.
pub(super) fn backends(backends: &Backends) -> Entries {
    let mut ports: BTreeMap<IpAddr, Vec<u16>> = BTreeMap::new();
    for (ip, port) in backends {
        ports.entry(*ip).or_default().push(*port);
    }
    let encode = |(ip, ports): (IpAddr, Vec<u16>)| {
        let ports = if ports.len() > MAX_PORTS { &[0] } else { &ports[..] };
        (ip, ports.iter().cycle().take(MAX_PORTS).flat_map(|port| port.to_be_bytes()).collect())
    };
    ports.into_iter().map(encode).collect()
}

const MAX_PORTS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_with_many_ports_matches_all() {
        let ip = IpAddr::from([10, 0, 0, 7]);
        let of =
            |ports: &[u16]| backends(&ports.iter().map(|port| (ip, *port)).collect())[&ip].clone();
        assert_eq!(of(&[80, 443]), [0, 80, 1, 187].repeat(4));
        assert_eq!(of(&[80, 0])[..2], [0, 0]);
        assert_eq!(of(&[1, 2, 3, 4, 5, 6, 7, 8, 9]), [0; 16]);
    }
}
