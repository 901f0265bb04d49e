//! The host's access to its own containers.
//!
//! The host connects from the gateway's address, and the released structs cannot gain fields. Its
//! access is therefore stored in [`NetworkPolicy::allowed`], under the gateway's group, which no
//! policy uses. A deny policy and the loss of access thus reach the kernel in one transaction.

use std::net::{IpAddr, Ipv4Addr};

use crate::{Connection, EgressPolicy, NetworkPolicy};

#[doc(hidden)]
impl NetworkPolicy {
    /// The marker entry in `allowed` that turns host access on. It is present even if the host may
    /// not connect to any container.
    pub const HOST_ACCESS: Connection = from_host(IpAddr::V4(Ipv4Addr::UNSPECIFIED));

    /// Makes the host appear as the gateway, and lets it connect to the local addresses `open`.
    pub fn admit_host(&mut self, open: impl IntoIterator<Item = IpAddr>) {
        self.allowed.insert(Self::HOST_ACCESS);
        self.allowed.extend(open.into_iter().map(from_host));
    }

    pub fn has_host_access(&self) -> bool {
        self.allowed.contains(&Self::HOST_ACCESS)
    }

    pub fn admits_host_to(&self, ip: IpAddr) -> bool {
        self.allowed.contains(&from_host(ip))
    }

    /// Returns whether the host may connect to any address.
    pub fn admits_host(&self) -> bool {
        // `HOST_ACCESS` sorts first in the gateway's group, so an open address directly follows it.
        self.allowed
            .range(Self::HOST_ACCESS..)
            .nth(1)
            .is_some_and(|entry| entry.group == Self::GATEWAY)
    }

    /// Returns whether anything other than the host's access is set.
    pub fn has_policies(&self) -> bool {
        let Self { groups, denied, audited, allowed, allowed_by, egress, verdicts, record, owners } =
            self;

        // The set is sorted by group, so any other group appears at one of its ends.
        let mut ends = allowed.first().into_iter().chain(allowed.last());
        let allows_endpoints = ends.any(|entry| entry.group != Self::GATEWAY);
        let has_entries = allows_endpoints
            || [denied, audited, allowed_by].iter().any(|entries| !entries.is_empty());
        let has_metadata = !groups.is_empty() || !verdicts.is_empty() || !owners.is_empty();

        *record || has_entries || has_metadata || *egress != EgressPolicy::default()
    }
}

const fn from_host(to: IpAddr) -> Connection {
    Connection { group: NetworkPolicy::GATEWAY, to, port: None }
}
