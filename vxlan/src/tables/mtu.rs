//! Updates the MTU of attached ports when a network's MTU changes.
//!
//! A veth silently drops packets that exceed its peer's MTU. The sandbox end is therefore lowered
//! first and raised last. A sandbox end that another program has lowered, such as a chained CNI
//! plugin, is not raised.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use netlink_packet_route::link::LinkAttribute;
use weft_model::{CollectTree as _, EndpointId};

use crate::{
    Table, Transport,
    sys::{
        link::Link,
        namespace::{self, Namespace},
        netlink::{InNetwork, Netlink, NetlinkError},
        reconcile::{KernelError, KernelTable},
    },
    tables::ports,
};

/// The MTUs of a network's ports.
pub(crate) type PortMtus = BTreeMap<EndpointId, PortMtu>;

/// The MTUs of both ends of a port, in bytes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct PortMtu {
    /// The name of the bridge end.
    name: String,
    bridge_mtu: u32,
    /// The MTU of the sandbox end, or `None` if it cannot be read.
    sandbox_mtu: Option<u32>,
    sandbox_end: SandboxEnd,
    /// The port's own MTU setting, which overrides the network's.
    pinned: Option<u16>,
}

/// A reference to the sandbox end of a veth.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct SandboxEnd {
    /// The sandbox's nsid, or `None` if the peer is in the network's own namespace.
    nsid: Option<i32>,
    index: u32,
}

impl SandboxEnd {
    fn of(bridge_end: &Link) -> Option<Self> {
        Some(Self { nsid: bridge_end.peer_nsid, index: bridge_end.peer? })
    }
}

/// A change to one end of the port whose bridge end is called `name`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum MtuOp {
    BridgeEnd { name: String, mtu: u32 },
    SandboxEnd { name: String, endpoint: EndpointId, end: SandboxEnd, mtu: u32 },
}

/// Returns the operations that lower port MTUs. They run first, so that no port sends packets that
/// the network would drop.
pub(crate) fn plan_narrower(network: u16, actual: &PortMtus) -> Vec<MtuOp> {
    let mut ops = Vec::new();
    for (&endpoint, port) in actual {
        let mtu = port.wanted(network);
        if port.sandbox_mtu.unwrap_or(port.bridge_mtu) > mtu {
            ops.push(port.set_sandbox_end(endpoint, mtu));
        }
        if port.bridge_mtu > mtu {
            ops.push(MtuOp::BridgeEnd { name: port.name.clone(), mtu });
        }
    }
    ops
}

/// Returns the operations that raise port MTUs. They run last, after all other links have been
/// raised.
pub(crate) fn plan_wider(network: u16, actual: &PortMtus) -> Vec<MtuOp> {
    let mut ops = Vec::new();
    for (&endpoint, port) in actual {
        let mtu = port.wanted(network);
        if port.bridge_mtu < mtu {
            ops.push(MtuOp::BridgeEnd { name: port.name.clone(), mtu });
        }
        let raises_sandbox_end = match port.sandbox_mtu {
            // Another program has lowered this end, so leave it alone.
            Some(sandbox_mtu) if sandbox_mtu < port.bridge_mtu => false,
            Some(sandbox_mtu) => sandbox_mtu < mtu,
            None => true,
        };
        if raises_sandbox_end {
            ops.push(port.set_sandbox_end(endpoint, mtu));
        }
    }
    ops
}

/// Returns the link attributes for the sandbox end of a port with the given `mtu`.
///
/// A sandbox passes up to 64 KiB of TCP data at once. On an encrypted network this becomes one UDP
/// GSO send, which has a size limit. Any excess would need a second send and a second wakeup on the
/// receiver (measured: 7% of the tunnel's CPU time per byte), so the segment count is capped at the
/// source.
///
/// The TAP, the bridge and the bridge ends have no cap. They would split larger bursts from other
/// sources into single packets, which halves throughput.
pub(crate) fn sandbox_end(mtu: u32, transport: Transport) -> Vec<LinkAttribute> {
    let attributes = [LinkAttribute::Mtu(mtu)].into_iter();
    match transport {
        Transport::Vxlan { .. } | Transport::Local | Transport::Macvlan { .. } => {
            attributes.collect()
        }
        Transport::Sealed => {
            let segments = (MAX_DATAGRAM / (mtu + SEALED_OVERHEAD)).clamp(1, UDP_MAX_SEGMENTS);
            attributes.chain([LinkAttribute::GsoMaxSegs(segments)]).collect()
        }
    }
}

/// The maximum UDP payload over IPv4 in bytes, which also limits one GSO send.
const MAX_DATAGRAM: u32 = 65_507;
/// The maximum number of segments in one UDP GSO send (`include/linux/udp.h`). Linux 6.9 doubled
/// the limit, but this value works on every kernel.
const UDP_MAX_SEGMENTS: u32 = 64;
/// The overhead per IP packet in a tunnel datagram, in bytes: the Ethernet header plus encryption.
const SEALED_OVERHEAD: u32 = 14 + 40;

impl PortMtu {
    fn wanted(&self, network: u16) -> u32 {
        self.pinned.unwrap_or(network).into()
    }

    fn set_sandbox_end(&self, endpoint: EndpointId, mtu: u32) -> MtuOp {
        MtuOp::SandboxEnd { name: self.name.clone(), endpoint, end: self.sandbox_end, mtu }
    }
}

/// The [`KernelTable`] for the MTUs of both ends of a network's ports.
pub(crate) struct KernelMtus<'a> {
    pub(crate) inside: &'a mut Netlink<InNetwork>,
    /// The host's namespace, which holds veth peers that the engine has not moved yet.
    pub(crate) host: &'a Namespace,
    pub(crate) transport: Transport,
}

impl KernelTable for KernelMtus<'_> {
    const TABLE: Table = Table::Mtu;
    type State = PortMtus;
    type Op = MtuOp;

    fn read(&mut self) -> Result<PortMtus, KernelError> {
        let mut mtus = PortMtus::new();
        for link in self.inside.links()?.into_values() {
            let Some(label) = link.alias.as_deref().and_then(ports::Label::parse) else { continue };
            let Some(sandbox_end) = SandboxEnd::of(&link) else { continue };
            let sandbox_mtu =
                self.inside.link_in(sandbox_end.nsid, sandbox_end.index).ok().map(|link| link.mtu);
            let bridge_mtu = link.mtu;
            let pinned = label.mtu;
            let port = PortMtu { name: link.name, bridge_mtu, sandbox_mtu, sandbox_end, pinned };
            mtus.insert(label.endpoint, port);
        }
        Ok(mtus)
    }

    fn apply(&mut self, ops: &[MtuOp]) -> Vec<Result<(), KernelError>> {
        let nsids = ops.iter().filter_map(|op| match op {
            MtuOp::SandboxEnd { end, .. } => end.nsid,
            MtuOp::BridgeEnd { .. } => None,
        });
        let sandboxes = self.find(nsids.collect_tree());
        let apply = |op| self.apply_one(op, &sandboxes).or_else(|error| self.follow(op, error));
        ops.iter().map(apply).collect()
    }
}

impl KernelMtus<'_> {
    /// Repeats a failed `op` if the engine has moved the port's sandbox end since the read, as it
    /// does when a container starts. Succeeds if the port is gone, and otherwise returns `error`.
    fn follow(&mut self, op: &MtuOp, error: KernelError) -> Result<(), KernelError> {
        let (MtuOp::BridgeEnd { name, .. } | MtuOp::SandboxEnd { name, .. }) = op;
        let Some(bridge_end) = self.inside.find_link(name)? else { return Ok(()) };

        match (op, SandboxEnd::of(&bridge_end)) {
            (&MtuOp::SandboxEnd { endpoint, end, mtu, .. }, Some(moved)) if moved != end => {
                let op = MtuOp::SandboxEnd { name: name.clone(), endpoint, end: moved, mtu };
                let sandboxes = self.find(moved.nsid.into_iter().collect_tree());
                self.apply_one(&op, &sandboxes)
            }
            _ => Err(error),
        }
    }

    fn apply_one(
        &mut self,
        op: &MtuOp,
        sandboxes: &BTreeMap<i32, Namespace>,
    ) -> Result<(), KernelError> {
        match *op {
            MtuOp::BridgeEnd { ref name, mtu } => {
                Ok(self.inside.change_link(name, vec![LinkAttribute::Mtu(mtu)])?)
            }
            MtuOp::SandboxEnd { end: SandboxEnd { nsid: None, index }, mtu, .. } => {
                Ok(self.inside.change_link_at(index, sandbox_end(mtu, self.transport))?)
            }
            MtuOp::SandboxEnd { end: SandboxEnd { nsid: Some(nsid), index }, mtu, .. } => {
                let sandbox = sandboxes.get(&nsid).ok_or(KernelError::HiddenSandbox)?;
                let mut netlink = Netlink::in_sandbox(sandbox)?;
                Ok(netlink.change_link_at(index, sandbox_end(mtu, self.transport))?)
            }
        }
    }

    /// Opens the namespaces with the nsids in `wanted`. An nsid is enough to read a link, but not
    /// to change it.
    fn find(&mut self, mut wanted: BTreeSet<i32>) -> BTreeMap<i32, Namespace> {
        let mut sandboxes = BTreeMap::new();
        if wanted.is_empty() {
            return sandboxes;
        }
        for namespace in std::iter::once(self.host.clone()).chain(namespace::visible()) {
            match self.inside.nsid(&namespace) {
                Ok(Some(nsid)) if wanted.remove(&nsid) => {
                    sandboxes.insert(nsid, namespace);
                    if wanted.is_empty() {
                        break;
                    }
                }
                // The namespace is not a wanted sandbox, or no longer exists.
                Ok(_) | Err(NetlinkError::Refused { .. }) => {}
                Err(_) => break,
            }
        }
        sandboxes
    }
}

impl fmt::Display for MtuOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BridgeEnd { name, mtu } => write!(f, "set {name} mtu {mtu}"),
            Self::SandboxEnd { endpoint, mtu, .. } => {
                write!(f, "set mtu {mtu} in the sandbox of endpoint {endpoint}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        os::fd::AsRawFd as _,
        process::{self, Command},
    };

    use proptest::prelude::*;

    use super::*;
    use crate::sys::reconcile::reconcile;

    fn any_mtus() -> impl Strategy<Value = PortMtus> {
        let mtu = || 1400..1403u32;
        let port = (mtu(), mtu(), prop::option::of(1400..1403u16)).prop_map(
            |(bridge_mtu, sandbox_mtu, pinned)| {
                let sandbox_end = SandboxEnd { nsid: Some(1), index: 2 };
                PortMtu {
                    name: String::new(),
                    bridge_mtu,
                    sandbox_mtu: Some(sandbox_mtu),
                    sandbox_end,
                    pinned,
                }
            },
        );
        prop::collection::btree_map((0..9u8).prop_map(|n| EndpointId::from([n; 16])), port, 0..5)
            .prop_map(|mtus| {
                let named = mtus.into_iter().map(|(endpoint, port)| {
                    (endpoint, PortMtu { name: endpoint.to_string(), ..port })
                });
                named.collect()
            })
    }

    fn apply(kernel: &mut PortMtus, op: &MtuOp) {
        match op {
            MtuOp::BridgeEnd { name, mtu } => {
                kernel.values_mut().find(|port| port.name == *name).unwrap().bridge_mtu = *mtu;
            }
            MtuOp::SandboxEnd { endpoint, mtu, .. } => {
                kernel.get_mut(endpoint).unwrap().sandbox_mtu = Some(*mtu)
            }
        }
    }

    proptest! {
        #[test]
        fn mtus_converge_in_safe_order(
            network in 1400..1403u16,
            mut kernel in any_mtus(),
        ) {
            type Plan = fn(u16, &PortMtus) -> Vec<MtuOp>;
            let is_narrow = |port: &PortMtu| port.sandbox_mtu < Some(port.bridge_mtu);
            let narrow = kernel.iter().filter(|(_, port)| is_narrow(port));
            let narrow: BTreeSet<EndpointId> = narrow.map(|(endpoint, _)| *endpoint).collect();
            for plan in [plan_narrower as Plan, plan_wider] {
                for op in plan(network, &kernel.clone()) {
                    let before = kernel.clone();
                    apply(&mut kernel, &op);
                    for (endpoint, port) in &kernel {
                        let fits = |port: &PortMtu| port.sandbox_mtu <= Some(port.bridge_mtu);
                        prop_assert!(fits(port) || !fits(&before[endpoint]), "{op}");
                    }
                }
            }
            for (endpoint, port) in &kernel {
                let wanted = port.wanted(network);
                let was_narrow = narrow.contains(endpoint);
                let is_right = port.sandbox_mtu == Some(wanted) || was_narrow && port.sandbox_mtu < Some(wanted);
                prop_assert!(port.bridge_mtu == wanted && is_right, "{port:?}");
            }
        }
    }

    #[test]
    fn unreadable_sandbox_is_still_planned() {
        let end = SandboxEnd { nsid: Some(1), index: 2 };
        let (endpoint, mtu) = (EndpointId::from([1; 16]), 1400);
        let port = PortMtu {
            name: "v01".into(),
            bridge_mtu: 1400,
            sandbox_mtu: None,
            sandbox_end: end,
            pinned: None,
        };
        let mtus = [(endpoint, port)].into();
        assert_eq!(plan_narrower(1400, &mtus), []);
        let ops = plan_wider(1400, &mtus);
        assert_eq!(ops, [MtuOp::SandboxEnd { name: "v01".into(), endpoint, end, mtu }]);
        assert!(ops[0].to_string().contains(&endpoint.to_string()), "{}", ops[0]);
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn ports_may_move_or_vanish_after_the_read() {
        let [network, sandbox] = [(); 2].map(|()| Namespace::temporary().unwrap());
        let sh = |script: &str| {
            let output = network.run(|| {
                Ok::<_, KernelError>(Command::new("sh").args(["-ec", script]).output().unwrap())
            });
            assert!(output.as_ref().unwrap().status.success(), "{output:?}");
        };
        for n in [1, 2] {
            let endpoint = EndpointId::from([n; 16]);
            sh(&format!(
                "ip link add port{n} type veth peer name eth{n}
                 ip link set port{n} alias 'weft port {endpoint} 02:00:00:00:00:0{n}'"
            ));
        }

        let inside = &mut Netlink::in_network(&network).unwrap();
        let mut table = KernelMtus { inside, host: &sandbox, transport: Transport::Local };
        let pass = reconcile(&mut table, |actual| {
            let sandbox = format!("/proc/{}/fd/{}", process::id(), sandbox.file().as_raw_fd());
            sh(&format!("ip link set eth1 netns {sandbox}; ip link delete port2"));
            plan_narrower(1400, actual)
        });

        assert!(pass.errors.is_empty(), "{:?}", pass.errors);
        let ports = table.read().unwrap();
        let mtus: Vec<_> = ports.values().map(|port| (port.bridge_mtu, port.sandbox_mtu)).collect();
        assert_eq!(mtus, [(1400, Some(1400))]);
    }
}
