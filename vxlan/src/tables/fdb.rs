use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    neighbour::{NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState},
};
use weft_model::{CollectTree as _, MacAddr, VtepAddr, differences};

use crate::{
    Table,
    sys::{
        neighbour::{self, Neighbour},
        netlink::{InNetwork, Netlink, NetlinkError, Request, ignore_existing, ignore_missing},
        reconcile::{KernelError, KernelTable},
    },
    tables::{
        ports::Ports,
        scope::Scope,
        vtep::{TAP, VXLAN},
    },
};

/// A network's forwarding database: the bridge port of each endpoint, and the VTEP of each remote
/// endpoint.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Fdb {
    /// The VXLAN device's unicast entries, from MAC address to VTEP.
    pub(crate) unicast: BTreeMap<MacAddr, VtepAddr>,
    /// The bridge's static entries, from MAC address to port. Without them, frames to remote
    /// endpoints would be flooded to every local port.
    pub(crate) bridged: BTreeMap<MacAddr, String>,
    /// The flood list: the VXLAN device's entries for the all-zero MAC address.
    pub(crate) flood: BTreeSet<VtepAddr>,
}

/// One FDB change. Displays as a `bridge fdb` command.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum FdbOp {
    Set(MacAddr, VtepAddr),
    Bridge(MacAddr, String),
    FloodTo(VtepAddr),
    Remove(MacAddr, VtepAddr),
    Unbridge(MacAddr, String),
    StopFloodTo(VtepAddr),
}

impl FdbOp {
    /// Returns whether the operation deletes an entry.
    pub(crate) fn is_removal(&self) -> bool {
        match self {
            Self::Set(..) | Self::Bridge(..) | Self::FloodTo(_) => false,
            Self::Remove(..) | Self::Unbridge(..) | Self::StopFloodTo(_) => true,
        }
    }
}

/// Returns the operations that turn `actual` into `desired`.
///
/// A moved MAC is replaced instead of deleted, and additions come first, so every address has a
/// destination throughout.
pub(crate) fn plan(desired: &Fdb, actual: &Fdb) -> Vec<FdbOp> {
    let (set, remove) = changes(&actual.unicast, &desired.unicast, [FdbOp::Set, FdbOp::Remove]);
    let (bridge, unbridge) =
        changes(&actual.bridged, &desired.bridged, [FdbOp::Bridge, FdbOp::Unbridge]);
    let flood = desired.flood.difference(&actual.flood).copied().map(FdbOp::FloodTo);
    let stop = actual.flood.difference(&desired.flood).copied().map(FdbOp::StopFloodTo);

    [set, bridge, flood.collect(), remove, unbridge, stop.collect()].concat()
}

/// Returns the operations that `set` the new and changed entries, and those that `remove` the rest.
fn changes<V: Clone + PartialEq>(
    actual: &BTreeMap<MacAddr, V>,
    desired: &BTreeMap<MacAddr, V>,
    [set, remove]: [fn(MacAddr, V) -> FdbOp; 2],
) -> (Vec<FdbOp>, Vec<FdbOp>) {
    let set =
        differences(actual, desired).filter_map(|(mac, _, new)| Some(set(*mac, new?.clone())));
    let gone = actual.iter().filter(|(mac, _)| !desired.contains_key(mac));
    (set.collect(), gone.map(|(mac, old)| remove(*mac, old.clone())).collect())
}

impl Fdb {
    /// Returns the flood list and the entries in `scope`.
    pub(crate) fn within(&self, scope: &Scope) -> Self {
        let unicast = scope.by_mac(&self.unicast);
        let bridged = scope.by_mac(&self.bridged);
        Self { unicast, bridged, flood: self.flood.clone() }
    }

    /// Updates the table with an applied operation.
    fn record(&mut self, op: &FdbOp) {
        match op.clone() {
            FdbOp::Set(mac, vtep) => drop(self.unicast.insert(mac, vtep)),
            FdbOp::Bridge(mac, port) => drop(self.bridged.insert(mac, port)),
            FdbOp::FloodTo(vtep) => drop(self.flood.insert(vtep)),
            FdbOp::Remove(mac, _) => drop(self.unicast.remove(&mac)),
            FdbOp::Unbridge(mac, _) => drop(self.bridged.remove(&mac)),
            FdbOp::StopFloodTo(vtep) => drop(self.flood.remove(&vtep)),
        }
    }
}

/// The [`KernelTable`] for the FDB of a network's bridge and VXLAN device.
pub(crate) struct KernelFdb<'a> {
    pub(crate) netlink: &'a mut Netlink<InNetwork>,
    /// The addresses whose entries are planned. A partial scope requires that `known` is set,
    /// because the kernel can be read only with the full list of ports.
    pub(crate) scope: &'a Scope,
    /// The ports in `scope`.
    pub(crate) ports: &'a Ports,
    /// The cached FDB, or `None` if it must be read from the kernel.
    pub(crate) known: &'a mut Option<Fdb>,
}

impl KernelTable for KernelFdb<'_> {
    const TABLE: Table = Table::Fdb;
    type State = Fdb;
    type Op = FdbOp;

    fn read(&mut self) -> Result<Fdb, KernelError> {
        if let Some(known) = &mut *self.known {
            // Drop the cached entries of ports that no longer exist, because the kernel deletes a
            // link's FDB entries with the link.
            let names: BTreeSet<&str> =
                self.ports.values().map(|port| port.name.as_str()).collect_tree();
            let exists = |port: &str| [VXLAN, TAP].contains(&port) || names.contains(port);
            known.bridged.retain(|mac, port| !self.scope.has_mac(mac) || exists(port));
            return Ok(known.within(self.scope));
        }

        let names: BTreeMap<u32, String> =
            self.indexes()?.into_iter().map(|(name, index)| (index, name)).collect_tree();
        let mut fdb = Fdb::default();
        for entry in self.netlink.dump::<Neighbour>(&neighbour::all(AddressFamily::Bridge, 0))? {
            if let Some(port) = names.get(&entry.header.ifindex) {
                learn(&mut fdb, port, &entry);
            }
        }
        *self.known = Some(fdb.clone());
        Ok(fdb)
    }

    fn apply(&mut self, ops: &[FdbOp]) -> Vec<Result<(), KernelError>> {
        if ops.is_empty() {
            return Vec::new();
        }
        let indexes = match self.indexes() {
            Ok(indexes) => indexes,
            // No operation can be applied, so report a single error.
            Err(error) => return vec![Err(error.into())],
        };

        let requests: Vec<_> = ops.iter().map(|op| request(op, &indexes)).collect();
        let results = self.netlink.batch(&requests);
        let results: Vec<_> =
            ops.iter().zip(results).map(|(op, result)| ignore_if_applied(op, result)).collect();

        match &mut *self.known {
            Some(known) if results.iter().all(Result::is_ok) => {
                ops.iter().for_each(|op| known.record(op));
            }
            known => *known = None,
        }
        results.into_iter().map(|result| result.map_err(KernelError::from)).collect()
    }
}

impl KernelFdb<'_> {
    /// Returns the interface index of each bridge port.
    fn indexes(&mut self) -> Result<BTreeMap<String, u32>, NetlinkError> {
        let mut indexes: BTreeMap<_, _> =
            self.ports.values().map(|port| (port.name.clone(), port.index)).collect_tree();
        for vtep_device in [VXLAN, TAP] {
            match self.netlink.index(vtep_device) {
                Ok(index) => drop(indexes.insert(vtep_device.to_owned(), index)),
                Err(NetlinkError::NoInterface { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(indexes)
    }
}

/// Returns the VTEPs to which the namespace's VXLAN device has sent a frame within `window`.
pub(crate) fn used_vteps(
    netlink: &mut Netlink<InNetwork>,
    window: Duration,
) -> Result<BTreeSet<VtepAddr>, NetlinkError> {
    let all = neighbour::all(AddressFamily::Bridge, netlink.index(VXLAN)?);
    let mut entries: Vec<Neighbour> = netlink.dump_matching(&all)?;
    // Skip the flood entries. Flooded frames go to every host, so they do not show which paths are
    // busy.
    entries.retain(|entry| entry.idle.is_some_and(|idle| idle < window) && entry.mac().is_some());
    Ok(entries.iter().filter_map(|entry| entry.ip).map(VtepAddr::from).collect_tree())
}

/// Adds a dumped `entry` of `port` to `fdb`, if it is a static entry or part of the flood list.
fn learn(fdb: &mut Fdb, port: &str, entry: &Neighbour) {
    let static_states = entry.header.state & (NeighbourState::NoArp | NeighbourState::Permanent);
    match (entry.is_bridged, entry.mac(), entry.ip.map(VtepAddr::from)) {
        // Skip `permanent` bridge entries, which the kernel creates for the bridge's own addresses.
        (true, Some(mac), _) if static_states == NeighbourState::NoArp => {
            fdb.bridged.insert(mac, port.to_owned());
        }
        // Skip entries that age out, so that the plan replaces them with static entries.
        (false, Some(mac), Some(vtep)) if port == VXLAN && !static_states.is_empty() => {
            fdb.unicast.insert(mac, vtep);
        }
        (false, None, Some(vtep)) if port == VXLAN && entry.octets == FLOOD_MAC => {
            fdb.flood.insert(vtep);
        }
        _ => {}
    }
}

/// Encodes `op` as a netlink request. `indexes` has the interface index of each bridge port.
fn request(op: &FdbOp, indexes: &BTreeMap<String, u32>) -> Request {
    let index = |name: &str| indexes.get(name).copied().unwrap_or_default();
    let add = |entry, mode| Request {
        message: RouteNetlinkMessage::NewNeighbour(entry),
        flags: NLM_F_CREATE | mode,
    };
    let delete = |entry| Request { message: RouteNetlinkMessage::DelNeighbour(entry), flags: 0 };

    match op {
        FdbOp::Set(mac, vtep) => add(vxlan_entry(index(VXLAN), mac.octets(), vtep), NLM_F_REPLACE),
        FdbOp::Bridge(mac, port) => add(bridge_entry(index(port), mac), NLM_F_REPLACE),
        // The flood list has many VTEPs for one MAC, and only `NLM_F_APPEND` keeps the existing
        // ones.
        FdbOp::FloodTo(vtep) => add(vxlan_entry(index(VXLAN), FLOOD_MAC, vtep), NLM_F_APPEND),
        FdbOp::Remove(mac, vtep) => delete(vxlan_entry(index(VXLAN), mac.octets(), vtep)),
        FdbOp::Unbridge(mac, port) => delete(bridge_entry(index(port), mac)),
        FdbOp::StopFloodTo(vtep) => delete(vxlan_entry(index(VXLAN), FLOOD_MAC, vtep)),
    }
}

/// Builds the VXLAN device's own entry, which sends the frames for `mac` to `vtep`.
fn vxlan_entry(device: u32, mac: [u8; 6], vtep: &VtepAddr) -> NeighbourMessage {
    let mut message = static_entry(device, mac, NeighbourFlags::Own);
    message.attributes.push(NeighbourAttribute::Destination(vtep.ip().into()));
    message
}

/// Builds the bridge's entry, which sends the frames for `mac` to the link with the index `port`.
fn bridge_entry(port: u32, mac: &MacAddr) -> NeighbourMessage {
    static_entry(port, mac.octets(), NeighbourFlags::Controller)
}

fn static_entry(link: u32, mac: [u8; 6], flags: NeighbourFlags) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = link;
    // As `bridge fdb … static`. The bridge requires the first state, and VXLAN the second.
    message.header.state = NeighbourState::NoArp | NeighbourState::Reachable;
    message.header.flags = flags;
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.to_vec()));
    message
}

fn ignore_if_applied(op: &FdbOp, result: Result<(), NetlinkError>) -> Result<(), NetlinkError> {
    match op {
        FdbOp::Set(..) | FdbOp::Bridge(..) => result,
        FdbOp::FloodTo(_) => ignore_existing(result),
        FdbOp::Remove(..) | FdbOp::Unbridge(..) | FdbOp::StopFloodTo(_) => ignore_missing(result),
    }
}

impl fmt::Display for FdbOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const ZERO: &str = "00:00:00:00:00:00";
        match self {
            Self::Set(mac, vtep) => write!(f, "replace {mac} dev {VXLAN} dst {vtep} self static"),
            Self::Bridge(mac, port) => write!(f, "replace {mac} dev {port} master static"),
            Self::FloodTo(vtep) => write!(f, "append {ZERO} dev {VXLAN} dst {vtep} self"),
            Self::Remove(mac, vtep) => write!(f, "del {mac} dev {VXLAN} dst {vtep} self"),
            Self::Unbridge(mac, port) => write!(f, "del {mac} dev {port} master"),
            Self::StopFloodTo(vtep) => write!(f, "del {ZERO} dev {VXLAN} dst {vtep} self"),
        }
    }
}

/// The MAC address under which a VXLAN device lists the VTEPs that receive flooded frames.
const FLOOD_MAC: [u8; 6] = [0; 6];

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::prelude::*;

    use super::*;
    use crate::sys::reconcile::reconcile;

    /// An in-memory FDB. The kernel tests check the same behaviour against the real FDB.
    struct FakeFdb(Fdb);

    impl KernelTable for FakeFdb {
        const TABLE: Table = Table::Fdb;
        type State = Fdb;
        type Op = FdbOp;

        fn read(&mut self) -> Result<Fdb, KernelError> {
            Ok(self.0.clone())
        }

        fn apply(&mut self, ops: &[FdbOp]) -> Vec<Result<(), KernelError>> {
            ops.iter().for_each(|op| self.0.record(op));
            ops.iter().map(|_| Ok(())).collect()
        }
    }

    fn mac() -> impl Strategy<Value = MacAddr> {
        (0..8u8).prop_map(|n| MacAddr::try_from([2, 0, 0, 0, 0, n]).unwrap())
    }

    fn any_vtep() -> impl Strategy<Value = VtepAddr> {
        (1..4u8).prop_map(|n| VtepAddr::from(IpAddr::from([192, 0, 2, n])))
    }

    fn any_fdb() -> impl Strategy<Value = Fdb> {
        let port = prop_oneof![Just("vx0".to_owned()), Just("v00".to_owned())];
        (
            prop::collection::btree_map(mac(), any_vtep(), 0..8),
            prop::collection::btree_map(mac(), port, 0..8),
            prop::collection::btree_set(any_vtep(), 0..4),
        )
            .prop_map(|(unicast, bridged, flood)| Fdb { unicast, bridged, flood })
    }

    proptest! {
        #[test]
        fn fdb_converges_in_one_pass(desired in any_fdb(), actual in any_fdb()) {
            let mut kernel = FakeFdb(actual);
            let pass = reconcile(&mut kernel, |actual| plan(&desired, actual));
            prop_assert!(pass.errors.is_empty());
            prop_assert_eq!(&kernel.0, &desired);
            prop_assert!(plan(&desired, &kernel.0).is_empty());
        }
    }

    #[test]
    fn moved_mac_replaces_fdb_entry() {
        let mac = MacAddr::try_from([2, 0, 0, 0, 0, 7]).unwrap();
        let at = |host: u8| Fdb {
            unicast: [(mac, VtepAddr::from(IpAddr::from([192, 0, 2, host])))].into(),
            bridged: [(mac, VXLAN.to_owned())].into(),
            flood: BTreeSet::new(),
        };
        let ops = plan(&at(2), &at(1));
        let script = ops.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
        insta::assert_snapshot!(script, @"replace 02:00:00:00:00:07 dev vx0 dst 192.0.2.2 self static");
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn vtep_is_used_only_after_traffic() {
        let namespace = crate::Namespace::temporary().unwrap();
        // The echo request is sent even though it gets no reply.
        let script = "ip link add vx0 up type vxlan id 7 dstport 4789
            ip address add 10.0.0.1/24 dev vx0
            for n in 2 3; do
                bridge fdb add 02:00:00:00:00:0$n dev vx0 dst 192.0.2.$n self static
                ip neigh add 10.0.0.$n lladdr 02:00:00:00:00:0$n dev vx0
            done
            sleep 2; ping -c 1 -W 0.01 10.0.0.2 || true";
        let used = namespace.run(|| {
            let mut shell = std::process::Command::new("sh");
            assert!(shell.args(["-ec", script]).output()?.status.success());
            used_vteps(&mut Netlink::in_network(&namespace)?, Duration::from_secs(2))
        });
        assert_eq!(used.unwrap(), ["192.0.2.2".parse().unwrap()].into());
    }
}
