use std::{collections::BTreeMap, fmt, net::IpAddr};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::{RouteNetlinkMessage, neighbour::NeighbourState};
use weft_model::MacAddr;

use crate::{
    Table,
    sys::{
        neighbour,
        netlink::{InNetwork, Netlink, NetlinkError, Request, ignore_missing},
        reconcile::{KernelError, KernelTable},
    },
    tables::{scope::Scope, vtep::VXLAN},
};

/// The IP-to-MAC entries from which a VXLAN device answers ARP and neighbour solicitations.
pub(crate) type Neighbours = BTreeMap<IpAddr, MacAddr>;

/// One neighbour table change. Displays as an `ip neigh` command.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum NeighbourOp {
    Set(IpAddr, MacAddr),
    Remove(IpAddr),
}

impl NeighbourOp {
    pub(crate) fn is_removal(&self) -> bool {
        matches!(self, Self::Remove(_))
    }
}

/// Returns the operations that turn `actual` into `desired`: replacements first, then removals.
pub(crate) fn plan(desired: &Neighbours, actual: &Neighbours) -> Vec<NeighbourOp> {
    let set = desired
        .iter()
        .filter(|(ip, mac)| actual.get(ip) != Some(mac))
        .map(|(&ip, &mac)| NeighbourOp::Set(ip, mac));
    let remove =
        actual.keys().filter(|ip| !desired.contains_key(ip)).copied().map(NeighbourOp::Remove);
    set.chain(remove).collect()
}

/// The [`KernelTable`] for the permanent neighbour entries of a network's VXLAN device.
pub(crate) struct KernelNeighbours<'a> {
    pub(crate) netlink: &'a mut Netlink<InNetwork>,
    pub(crate) scope: &'a Scope,
    /// The cached entries, or `None` if they must be read from the kernel.
    pub(crate) known: &'a mut Option<Neighbours>,
}

impl KernelTable for KernelNeighbours<'_> {
    const TABLE: Table = Table::Neighbours;
    type State = Neighbours;
    type Op = NeighbourOp;

    fn read(&mut self) -> Result<Neighbours, KernelError> {
        if let Some(known) = &*self.known {
            return Ok(self.scope.by_ip(known));
        }
        let device = self.netlink.index(VXLAN)?;
        let mut entries = self.netlink.neighbours(device)?;
        entries.retain(|entry| entry.header.state == NeighbourState::Permanent);
        let entries = entries.iter().filter_map(|entry| entry.ip.zip(entry.mac()));
        Ok(self.scope.by_ip(self.known.insert(entries.collect())))
    }

    fn apply(&mut self, ops: &[NeighbourOp]) -> Vec<Result<(), KernelError>> {
        if ops.is_empty() {
            return Vec::new();
        }
        let device = match self.netlink.index(VXLAN) {
            Ok(index) => index,
            Err(error) => return vec![Err(error.into())],
        };

        let requests: Vec<_> = ops.iter().map(|op| request(op, device)).collect();
        let results = self.netlink.batch(&requests);
        let results: Vec<_> =
            ops.iter().zip(results).map(|(op, result)| ignore_if_applied(op, result)).collect();

        // Apply the same changes to the cache. After a failure, discard it instead.
        match &mut *self.known {
            Some(known) if results.iter().all(Result::is_ok) => {
                for op in ops {
                    match *op {
                        NeighbourOp::Set(ip, mac) => drop(known.insert(ip, mac)),
                        NeighbourOp::Remove(ip) => drop(known.remove(&ip)),
                    }
                }
            }
            known => *known = None,
        }
        results.into_iter().map(|result| result.map_err(KernelError::from)).collect()
    }
}

/// Treats the removal of an entry that is already gone as a success.
fn ignore_if_applied(
    op: &NeighbourOp,
    result: Result<(), NetlinkError>,
) -> Result<(), NetlinkError> {
    if op.is_removal() { ignore_missing(result) } else { result }
}

fn request(op: &NeighbourOp, device: u32) -> Request {
    let entry = |ip, mac| neighbour::entry(device, NeighbourState::Permanent, ip, mac);
    let (message, flags) = match *op {
        NeighbourOp::Set(ip, mac) => {
            (RouteNetlinkMessage::NewNeighbour(entry(ip, Some(mac))), NLM_F_CREATE | NLM_F_REPLACE)
        }
        NeighbourOp::Remove(ip) => (RouteNetlinkMessage::DelNeighbour(entry(ip, None)), 0),
    };
    Request { message, flags }
}

impl fmt::Display for NeighbourOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set(ip, mac) => write!(f, "replace {ip} lladdr {mac} dev {VXLAN} nud permanent"),
            Self::Remove(ip) => write!(f, "del {ip} dev {VXLAN}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_neighbours() -> impl Strategy<Value = Neighbours> {
        let ip = prop_oneof![
            (1..6u8).prop_map(|n| IpAddr::from([10, 0, 0, n])),
            (1..6u16).prop_map(|n| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, n])),
        ];
        let mac = (0..4u8).prop_map(|n| MacAddr::try_from([2, 0, 0, 0, 0, n]).unwrap());
        prop::collection::btree_map(ip, mac, 0..10)
    }

    proptest! {
        #[test]
        fn neighbours_converge_in_one_pass(
            desired in any_neighbours(),
            actual in any_neighbours(),
        ) {
            let mut kernel = actual;
            for op in plan(&desired, &kernel.clone()) {
                match op {
                    NeighbourOp::Set(ip, mac) => drop(kernel.insert(ip, mac)),
                    NeighbourOp::Remove(ip) => drop(kernel.remove(&ip)),
                }
            }
            prop_assert_eq!(kernel, desired);
        }
    }
}
