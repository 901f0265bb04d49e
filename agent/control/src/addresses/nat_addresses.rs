//! The host's NAT range. The host's firewall sees containers and services under NAT addresses
//! from this range.

use std::{
    collections::BTreeMap,
    net::{Ipv6Addr, SocketAddr},
};

use ipnet::{Ipv4Net, Ipv6Net};
use weft_desired::{HostPort, UplinkPools};

use crate::host_context::{HostContext, link_pools};

/// The NAT settings of one agent run.
#[derive(Clone, Debug, Default)]
pub struct NatSettings {
    /// The IPv4 range. `None` if the host uses no NAT addresses in either family.
    pub range: Option<Ipv4Net>,
    /// The targets of the published ports that were in the kernel when the agent started.
    pub adopted: BTreeMap<HostPort, SocketAddr>,
}

impl NatSettings {
    /// Returns the host's NAT ranges and link pools.
    pub fn pools(&self, context: HostContext) -> UplinkPools {
        let nat_ranges = match self.range {
            Some(range) => vec![range.into(), RANGE_V6.into()],
            None => Vec::new(),
        };
        UplinkPools { nat_ranges, links: link_pools(context).into() }
    }
}

/// The IPv6 NAT range. It is fixed, because a unique local prefix (RFC 4193) cannot collide in
/// practice.
const RANGE_V6: Ipv6Net =
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd77, 0x6566, 0x7401, 1, 0, 0, 0, 0), 64);
