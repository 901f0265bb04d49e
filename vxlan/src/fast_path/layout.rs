//! The keys, values and constants that the agent shares with the programs.
//!
//! `.ci/bpf` translates each struct and constant below to C, line by line, and rejects implicit
//! padding. Addresses and ports are in network byte order. An IPv4 address is followed by zeros.

#![expect(unsafe_code, reason = "the kernel copies these structs as bytes")]

macro_rules! plain {
    ($($name:ty),*) => {$(
        // SAFETY: these consist of integers, and clang has checked that they have no padding.
        unsafe impl aya::Pod for $name {}
    )*};
}
plain!(Network, Address, Endpoint, Backend, Frontend, Traffic);

/// The length of the arrays that have an element for each network. Number 0 is unused.
pub(super) const NETWORKS: u16 = 8192;
/// The `kind` of an endpoint that is an ingress router.
pub(super) const ROUTER: u16 = 2;
/// The socket priority that marks a path probe for the tunnel shortcut. The program sends such a
/// probe without a UDP checksum, so that it tests the same kind of packet as the shortcut sends.
pub(crate) const SHORTCUT_PROBE: u32 = 0x7765_6670;

#[repr(C)]
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Mac {
    pub(super) words: [u16; 3],
}

/// The settings of a network. A missing link has the index 0.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Network {
    /// The VXLAN or TAP device.
    pub(super) trunk: u32,
    pub(super) uplink: u32,
    /// The ends of the veth pair that carries tunnel packets.
    pub(super) transit: u32,
    pub(super) host_transit: u32,
    pub(super) vni: u32,
    pub(super) vtep: u32,
    pub(super) mtu: u32,
    /// The version of these settings. The flow cache ignores entries from any other epoch, so a new
    /// value empties it. The epoch is never 0, because that value marks an invalid entry.
    pub(super) epoch: u32,
    pub(super) vxlan_port: u16,
    pub(super) gateway: Mac,
    pub(super) has_policies: u8,
    pub(super) has_services: u8,
    /// Whether the endpoint and backend tables are complete enough to replace the bridge.
    pub(super) may_bridge: u8,
    /// Whether the programs may redirect a packet straight to the peer end of a port or the uplink,
    /// which skips that link's qdisc.
    pub(super) may_enter: u8,
    /// Whether the programs may build VXLAN packets themselves, which skips the VXLAN device.
    pub(super) may_encapsulate: u16,
    /// Whether the programs may give conntrack a copy of a packet, instead of the packet itself.
    pub(super) may_copy: u16,
}

#[repr(C)]
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Address {
    pub(super) ip: [u32; 4],
    pub(super) network: u32,
}

#[repr(C)]
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Endpoint {
    /// The index of a local endpoint's bridge port, or of the trunk for a remote endpoint.
    pub(super) link: u32,
    /// The underlay address of the endpoint's host. It is 0 for a local endpoint, and for a host
    /// that VXLAN over IPv4 cannot reach.
    pub(super) vtep: u32,
    pub(super) mac: Mac,
    /// 0 for IPv4, 1 for IPv6, or [`ROUTER`].
    pub(super) kind: u16,
}

/// The TCP ports on which an address is the backend of a service. A 0 in the first element stands
/// for every port.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Backend {
    pub(super) ports: [u16; 8],
}

#[repr(C)]
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Frontend {
    pub(super) ip: [u32; 4],
    /// 0 for an all-ports frontend.
    pub(super) port: u16,
    pub(super) protocol: u8,
    pub(super) is_v6: u8,
    pub(super) network: u32,
}

/// The counters of a frontend's replies and requests, in that order.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Traffic {
    pub(super) packets: [u64; 2],
    pub(super) bytes: [u64; 2],
}
