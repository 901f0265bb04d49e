//! The connection attempts that the kernel records on networks with policies.

use std::{net::IpAddr, time::Duration};

use weft_model::Label;

use crate::Verdict;

/// The flows of one network that one host has recorded.
///
/// Each flow is recorded once in the cluster: on the destination's host, or on the source's host if
/// it leaves the network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Flows {
    pub flows: Vec<Flow>,
    /// The number of attempts that are missing from `flows` because a set was full.
    pub unrecorded: u64,
}

/// The connection attempts from one address to one destination that had the same verdict.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Flow {
    pub from: IpAddr,
    /// The destination address. For a connection through a VIP, this is the backend's address.
    pub to: IpAddr,
    /// The IP protocol number.
    pub protocol: u8,
    /// The destination port of a TCP or UDP flow.
    pub port: Option<u16>,
    /// Whether the destination is outside the network.
    pub egress: bool,
    pub verdict: Verdict,
    /// The responsible policy. `None` if no policy matched, or if it has since been removed.
    pub policy: Option<Label>,
    /// The number of attempts. Each retransmission of a denied packet counts as one.
    pub count: u64,
    /// The time since the last attempt.
    pub idle: Duration,
}

impl Flows {
    /// How long the kernel keeps a flow after its last attempt.
    pub const RETENTION: Duration = Duration::from_hours(1);
    /// The maximum number of flows in one set. There are separate sets for each address family,
    /// for egress, and for allowed flows.
    pub const CAPACITY: u32 = 4096;
}
