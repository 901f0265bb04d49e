//! A container's claim to a floating address.
//!
//! Each claim is a number, and the greatest one owns the address. Agents of every release compare
//! claims in this way.
//!
//! | Claim | The container |
//! |---|---|
//! | A Unix time | has announced the address at that time |
//! | [`ASSIGNED`] | has the address on its interface, but was not seen to announce it |
//! | A lower counter | has announced the address, but does not have it on its interface |
//!
//! The last kind covers a container that has released the address. It is not deleted, because it
//! also covers a virtual machine, whose addresses the agent cannot read.

use std::net::IpAddr;

use weft_model::EndpointId;

/// The lowest claim of a container that has the address.
pub(crate) const ASSIGNED: u64 = 1 << 24;

/// The result of looking for a floating address on the interface of a local endpoint.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FloatingReading {
    pub endpoint: EndpointId,
    pub ip: IpAddr,
    /// The endpoint's claim before its interface was read.
    pub claim: Option<u64>,
    pub is_assigned: bool,
}

impl FloatingReading {
    /// Returns whether the claim must change to match the interface.
    pub fn contradicts_claim(&self) -> bool {
        self.is_assigned != self.claim.is_some_and(|claim| claim >= ASSIGNED)
    }
}
