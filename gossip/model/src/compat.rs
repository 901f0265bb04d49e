//! Public methods that the agent no longer calls, kept for compatibility with released versions of
//! this crate.

use std::{net::IpAddr, num::NonZeroU16};

use crate::{Endpoint, Identity, NetworkSettings, Policy, PolicyPort, Protocol, Selector};

impl NetworkSettings {
    /// Returns whether a label may publish the host port.
    pub fn allows_port(&self, protocol: Protocol, port: NonZeroU16) -> bool {
        self.label_ports.iter().any(|range| range.contains(PolicyPort { protocol, port }))
    }
}

impl Policy {
    /// Returns whether this is an egress policy for the destination `ip`.
    pub fn covers_address(&self, ip: IpAddr) -> bool {
        self.to_cidr.iter().any(|range| range.contains(ip))
    }

    /// Returns whether the policy matches `port`. `None` stands for traffic without ports.
    pub fn covers_port(&self, port: Option<PolicyPort>) -> bool {
        self.rule().ports.covers(port)
    }
}

impl Selector {
    /// Returns whether the endpoint's record alone proves a match. To enforce a policy, use
    /// [`matches`](Self::matches).
    pub fn selects(&self, endpoint: &Endpoint) -> bool {
        self.matches(Identity::new(endpoint, &())).is_certain()
    }
}
