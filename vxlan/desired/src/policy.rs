//! Network policies, resolved by the core to address groups that the data plane turns into
//! nftables rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_model::{Label, PolicyPort};

/// The rules that deny connections to local endpoints. Empty if all connections are allowed.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct NetworkPolicy {
    /// The policy group of each source address. The same rules apply to all members of a group.
    /// Unlisted addresses in the network belong to [`UNKNOWN`](Self::UNKNOWN).
    pub groups: BTreeMap<IpAddr, u32>,
    /// The denied connections, each with the name of the policy that denies it. An entry without a
    /// port covers all ports that are not in `allowed`.
    pub denied: BTreeMap<Connection, Label>,
    pub allowed: BTreeSet<Connection>,
}

/// A match on connections from a policy group to a local endpoint.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Connection {
    pub group: u32,
    pub to: IpAddr,
    pub port: Option<PolicyPort>,
}

impl NetworkPolicy {
    /// The policy group of endpoints whose records have not reached this host yet.
    pub const UNKNOWN: u32 = 0;
    /// The policy group of the gateway and the VIPs, which are exempt from policies.
    pub const GATEWAY: u32 = 1;

    /// Returns the addresses of local endpoints that have at least one deny rule.
    pub fn guarded(&self) -> BTreeSet<IpAddr> {
        self.denied.keys().map(|connection| connection.to).collect()
    }
}
