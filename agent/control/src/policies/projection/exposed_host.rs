//! Applies egress policies to the address that `weft expose` gives a host.
//!
//! That address leads to the same servers as the host's underlay address, so it must not lift an
//! egress deny. A connection to it therefore has to pass two sets of policies: those between
//! endpoints, and those that [`ExposedHost::is_reached_by`] selects.

use std::net::IpAddr;

use weft_model::{Endpoint, Family, Match, Node, Policy, PolicyAction, PolicyTarget, Selector};

use crate::request::Sandbox;

/// The addresses by which egress policies match a host that has its own endpoint on a network.
#[derive(Debug)]
pub struct ExposedHost {
    exposed: Vec<IpAddr>,
    underlay: Option<IpAddr>,
}

impl ExposedHost {
    pub fn new(exposed: Vec<IpAddr>, underlay: Option<IpAddr>) -> Self {
        // Ignore an address in a family that the network lacks, which no container can connect to.
        let is_usable = |ip: &IpAddr| exposed.iter().any(|own| Family::of(*own) == Family::of(*ip));
        let underlay = underlay.filter(is_usable);
        Self { exposed, underlay }
    }

    /// Returns `None` unless `endpoint` belongs to a host. `node` is the record of that host.
    pub(super) fn of(endpoint: &Endpoint, node: Option<&Node>) -> Option<Self> {
        let underlay = node.map(|node| node.vtep.ip());
        is_host(endpoint).then(|| Self::new(endpoint.ips().collect(), underlay))
    }

    /// Tests whether `policy` governs the egress of a container to this host. `source` is the place
    /// where the container runs, and `selects` tests a selector against the host's endpoint.
    pub fn is_reached_by(
        &self,
        policy: &Policy,
        source: SourcePlace,
        selects: impl Fn(&Selector) -> Match,
    ) -> Match {
        let covers_underlay = self.underlay.is_some_and(|ip| policy.covers_address(ip));
        match (&policy.target, policy.action) {
            (PolicyTarget::Outside(_), PolicyAction::Deny) => {
                let covers_exposed = self.exposed.iter().any(|ip| policy.covers_address(*ip));
                (covers_underlay || covers_exposed).into()
            }
            // Ignore the exposed address, because a range that only contains it was meant for other
            // machines.
            (PolicyTarget::Outside(_), PolicyAction::Allow) => {
                let is_to_own_host = policy.is_to_host() && source == SourcePlace::ThisHost;
                (covers_underlay || is_to_own_host).into()
            }
            // An allow for all containers does not count, because it was not written for a host.
            (PolicyTarget::Containers(to), PolicyAction::Allow) if to.name.is_some() => selects(to),
            (PolicyTarget::Containers(_), _) => Match::No,
            (PolicyTarget::Learning { .. }, _) => Match::Yes,
        }
    }
}

/// The place where a container runs, relative to an exposed host.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SourcePlace {
    ThisHost,
    Elsewhere,
}

impl SourcePlace {
    pub fn this_host_if(is_there: bool) -> Self {
        if is_there { Self::ThisHost } else { Self::Elsewhere }
    }
}

pub(super) fn is_host(endpoint: &Endpoint) -> bool {
    endpoint.sandbox == Sandbox::HOST_ID
}
