//! One network's entries in the eBPF maps.
//!
//! All networks of a host share the same maps. Each network has a number, which is part of its
//! keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv6Addr},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use aya::Pod;
use weft_desired::{Counters, Frontend, NetworkBalance, Traffic};
use weft_model::{CollectTree as _, MacAddr};

use super::{
    bpf::Map,
    layout::{self, Address, Backend, Endpoint, Mac, Network, ROUTER},
    links::Links,
    object::Loaded,
};
use crate::{
    OverlayNetwork, Transport,
    rules::has_policies,
    sys::nft::protocol_number,
    tables::scope::{Part, Scope},
};

/// The addresses and TCP ports to which services forward connections. Port 0 stands for all ports
/// of the address.
pub(crate) type Backends = BTreeSet<(IpAddr, u16)>;

/// The traffic that the programs have counted for each frontend.
type Counts = Map<layout::Frontend, layout::Traffic>;

/// A network's entries in the shared maps. Dropping this leaves them in place, because the programs
/// outlive the agent.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) loaded: Arc<Loaded>,
    pub(super) number: u16,
    /// The settings that [`write_settings`](Self::write_settings) applies.
    pub(super) settings: Network,
    endpoints: BTreeMap<IpAddr, Endpoint>,
    routers: BTreeMap<IpAddr, Endpoint>,
    backends: BTreeMap<IpAddr, Backend>,
    frontends: BTreeSet<Frontend>,
    /// The previous agent's counters and its number for the network, until they have been copied.
    inherited: Option<(Counts, u16)>,
}

impl Tables {
    /// Allocates a network number and starts with no entries. `predecessor` is the program id and
    /// network number of the previous agent's filter, whose traffic counters are carried over.
    pub(super) fn new(loaded: Arc<Loaded>, predecessor: Option<(u32, u16)>) -> io::Result<Self> {
        let inherit = |(id, number)| Some((Map::of_program(id, "frontends")?, number));
        Ok(Self {
            number: loaded.allocate().ok_or_else(|| io::Error::other("too many networks"))?,
            settings: Network::default(),
            endpoints: BTreeMap::new(),
            routers: BTreeMap::new(),
            backends: BTreeMap::new(),
            frontends: BTreeSet::new(),
            inherited: predecessor.and_then(inherit),
            loaded,
        })
    }

    /// Writes the settings with a new epoch. The next packet of each flow then takes the slow path.
    pub(super) fn write_settings(&mut self) -> io::Result<()> {
        // Cache entries are valid only for the epoch in which they were written. All networks draw
        // their epochs from one counter, so that a network that reuses a number cannot match the
        // cache entries of that number's previous owner. Epochs are odd, and therefore never 0.
        static EPOCHS: AtomicU32 = AtomicU32::new(0);
        self.settings.epoch = EPOCHS.fetch_add(2, Ordering::Relaxed) | 1;
        self.loaded.settings.put(self.number.into(), &self.settings)
    }

    /// Writes the endpoints in `changed`, except the `refused` addresses. Then writes the routers
    /// and settings of `network`.
    pub(super) fn set_network(
        &mut self,
        network: &OverlayNetwork,
        changed: Part<'_>,
        links: Links,
        refused: Option<&BTreeSet<IpAddr>>,
    ) -> io::Result<()> {
        let map = &self.loaded.endpoints;
        let mut endpoints = endpoints(changed, links.trunk);
        if let Some(refused) = refused {
            endpoints.retain(|ip, _| !refused.contains(ip));
        }
        set(map, self.number, &mut self.endpoints, changed.scope, endpoints)?;
        set(map, self.number, &mut self.routers, &Scope::All, routers(network))?;

        // In the settings, 0 stands for a missing link and for the absence of VXLAN.
        let (vni, vtep, port) = match network.transport {
            Transport::Vxlan { vni, local, port, .. } => (vni.into(), vtep(local.ip()), port),
            Transport::Sealed | Transport::Local | Transport::Macvlan { .. } => (0, 0, 0),
        };
        self.settings = Network {
            trunk: links.trunk.unwrap_or(0),
            uplink: links.uplink.unwrap_or(0),
            transit: links.transit.map_or(0, |ends| ends.inside),
            host_transit: links.transit.map_or(0, |ends| ends.host),
            vni,
            vtep,
            mtu: network.mtu.into(),
            vxlan_port: port.to_be(),
            gateway: mac(network.gateway_mac),
            has_policies: has_policies(network).into(),
            may_enter: links.may_enter.into(),
            may_encapsulate: links.may_encapsulate.into(),
            may_copy: links.may_copy.into(),
            ..self.settings
        };
        self.write_settings()
    }

    pub(super) fn set_backends(&mut self, desired: &Backends) -> io::Result<()> {
        set(&self.loaded.backends, self.number, &mut self.backends, &Scope::All, backends(desired))
    }

    /// Adds and removes traffic counters so that each frontend of `services` has one. Existing
    /// counters keep their values.
    pub(super) fn set_frontends(&mut self, services: Option<&NetworkBalance>) -> io::Result<()> {
        let frontends = services.into_iter().flat_map(|services| services.frontends.keys());
        let desired: BTreeSet<_> = frontends.copied().collect_tree();
        let map = &self.loaded.frontends;
        if desired.len() > MAX_FRONTENDS {
            return Err(io::Error::other(format!("more than {MAX_FRONTENDS} frontends")));
        }

        for frontend in &self.frontends - &desired {
            map.remove(&key(&frontend, self.number))?;
            self.frontends.remove(&frontend);
        }

        let inherited = self.inherited.take();
        for frontend in &desired - &self.frontends {
            let read = |(map, number): &(Counts, u16)| map.get(&key(&frontend, *number)).ok();
            let start = inherited.as_ref().and_then(read).unwrap_or_default();
            map.put(&key(&frontend, self.number), &start)?;
            self.frontends.insert(frontend);
        }
        Ok(())
    }

    pub(super) fn reset_counters(&self) {
        for frontend in &self.frontends {
            // This fails only when memory is exhausted. The counter then keeps its old value.
            let _ =
                self.loaded.frontends.put(&key(frontend, self.number), &layout::Traffic::default());
        }
    }

    /// Adds the fast path's traffic of `frontend` to `counters`.
    pub(super) fn add_to(&self, frontend: &Frontend, counters: &mut Counters) {
        let counted = self.loaded.frontends.get(&key(frontend, self.number));
        let Ok(layout::Traffic { packets, bytes }) = counted else { return };
        counters.answers += Traffic { packets: packets[0], bytes: bytes[0] };
        counters.requests += Traffic { packets: packets[1], bytes: bytes[1] };
    }

    /// Removes the network's entries and frees its number. Its filters must already be detached.
    pub(super) fn release(mut self) -> io::Result<()> {
        self.set_frontends(None)?;
        self.set_backends(&Backends::new())?;
        for known in [&mut self.endpoints, &mut self.routers] {
            set(&self.loaded.endpoints, self.number, known, &Scope::All, BTreeMap::new())?;
        }
        self.loaded.release(self.number);
        Ok(())
    }
}

/// Updates the entries of network `number` in `map`, so that those within `scope` equal `desired`.
/// `known` mirrors the network's entries, and is updated too.
fn set<V: Pod + Eq>(
    map: &Map<Address, V>,
    number: u16,
    known: &mut BTreeMap<IpAddr, V>,
    scope: &Scope,
    desired: BTreeMap<IpAddr, V>,
) -> io::Result<()> {
    let key = |ip| Address { ip: words(ip), network: number.into() };
    for ip in scope.by_ip(known).into_keys().filter(|ip| !desired.contains_key(ip)) {
        map.remove(&key(ip))?;
        known.remove(&ip);
    }

    for (ip, value) in desired {
        match known.get(&ip) {
            Some(before) if *before == value => continue,
            None if known.len() >= MAX_ADDRESSES => {
                return Err(io::Error::other(format!("more than {MAX_ADDRESSES} addresses")));
            }
            Some(_) | None => map.put(&key(ip), &value)?,
        }
        known.insert(ip, value);
    }
    Ok(())
}

/// Returns the endpoints of `network`. `trunk` is the index of its VTEP device.
///
/// Floating addresses are left to the slow path. As in the FDB, a local port takes precedence over
/// a remote endpoint with the same MAC or IP address.
fn endpoints(
    Part { network, ports, .. }: Part<'_>,
    trunk: Option<u32>,
) -> BTreeMap<IpAddr, Endpoint> {
    let mut entries = BTreeMap::new();
    let mut add = |ips: &BTreeSet<IpAddr>, link, vtep, address| {
        for ip in ips.iter().filter(|ip| !network.floating.contains_key(ip)) {
            let kind = ip.is_ipv6().into();
            entries.insert(*ip, Endpoint { link, vtep, mac: mac(address), kind });
        }
    };

    let local: BTreeSet<_> = ports.values().map(|port| port.identity.mac).collect_tree();
    if let Some(trunk) = trunk {
        for (mac, remote) in network.remotes.iter().filter(|(mac, _)| !local.contains(mac)) {
            add(&remote.ips, trunk, vtep(remote.vtep.ip()), *mac);
        }
    }
    for port in ports.values() {
        add(&port.identity.ips, port.index, 0, port.identity.mac);
    }
    entries
}

/// Returns the endpoint map entries for the other hosts' ingress routers. Each key encodes the
/// router's MAC address as an IPv6 multicast address, so that it cannot collide with an endpoint's
/// key.
fn routers(network: &OverlayNetwork) -> BTreeMap<IpAddr, Endpoint> {
    let routers = network.ingress.iter().flat_map(|routes| &routes.routers).map(|(node, host)| {
        let mac = mac(MacAddr::for_router(network.id, *node));
        let [_, high, low] = mac.words.map(u16::from_be);
        let key = Ipv6Addr::new(0xffff, 0xffff, 0, 0, high, 0, low, 0);
        (key.into(), Endpoint { link: 0, vtep: vtep(host.ip()), mac, kind: ROUTER })
    });
    routers.collect_tree()
}

fn backends(backends: &Backends) -> BTreeMap<IpAddr, Backend> {
    let mut ports: BTreeMap<IpAddr, Vec<u16>> = BTreeMap::new();
    for (ip, port) in backends {
        ports.entry(*ip).or_default().push(*port);
    }

    let encode = |(ip, ports): (IpAddr, Vec<u16>)| {
        let mut backend = Backend::default();
        // Repeat the ports to fill the array. If they do not fit, leave it zeroed, which matches
        // every port.
        if ports.len() <= backend.ports.len() {
            backend.ports = std::array::from_fn(|at| ports[at % ports.len()].to_be());
        }
        (ip, backend)
    };
    ports.into_iter().map(encode).collect_tree()
}

fn key(&Frontend { ip, protocol, port }: &Frontend, number: u16) -> layout::Frontend {
    layout::Frontend {
        ip: words(ip),
        port: port.unwrap_or(0).to_be(),
        protocol: protocol_number(protocol),
        is_v6: ip.is_ipv6().into(),
        network: number.into(),
    }
}

fn words(ip: IpAddr) -> [u32; 4] {
    match ip {
        IpAddr::V4(ip) => [ip.to_bits().to_be(), 0, 0, 0],
        IpAddr::V6(ip) => {
            std::array::from_fn(|at| u32::from_ne_bytes(ip.octets().as_chunks().0[at]))
        }
    }
}

/// Encodes a host's address, which is 0 unless it is IPv4.
pub(super) fn vtep(ip: IpAddr) -> u32 {
    if ip.is_ipv4() { words(ip)[0] } else { 0 }
}

fn mac(mac: MacAddr) -> Mac {
    Mac { words: std::array::from_fn(|at| u16::from_ne_bytes(mac.octets().as_chunks().0[at])) }
}

/// The maximum number of addresses of one network. This limit and the next let a network fill at
/// most a quarter of each shared map.
const MAX_ADDRESSES: usize = 16_384;
const MAX_FRONTENDS: usize = 32_768;

#[cfg(test)]
mod tests {
    use super::{super::object::OBJECT, *};

    #[test]
    fn backend_with_many_ports_matches_all() {
        let ip = IpAddr::from([10, 0, 0, 7]);
        let of = |ports: &[u16]| {
            backends(&ports.iter().map(|port| (ip, *port)).collect())[&ip].ports.map(u16::from_be)
        };
        assert_eq!(of(&[80, 443])[..], [80, 443].repeat(4));
        assert_eq!(of(&[80, 0])[0], 0);
        assert_eq!(of(&[1, 2, 3, 4, 5, 6, 7, 8, 9]), [0; 8]);
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn network_cannot_fill_a_shared_map() {
        let loaded = Arc::new(Loaded::load(OBJECT).unwrap());
        let [mut large, mut small] = [(); 2].map(|()| Tables::new(loaded.clone(), None).unwrap());
        let many = |count: u32| (0..count).map(|n| (IpAddr::from(n.to_be_bytes()), 80)).collect();
        let error = large.set_backends(&many(70_000)).unwrap_err();
        assert_eq!(error.to_string(), "more than 16384 addresses");
        small.set_backends(&many(1)).unwrap();

        let numbers = [large.number, small.number];
        large.release().unwrap();
        let has_first = |number: u16| {
            let key = Address { ip: [0; 4], network: number.into() };
            loaded.backends.get(&key).is_ok()
        };
        assert_eq!(numbers.map(has_first), [false, true]);
        assert_eq!(loaded.allocate(), Some(numbers[0]));
    }
}
