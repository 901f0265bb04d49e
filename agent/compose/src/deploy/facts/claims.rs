//! The things that only one container on a host can have: ports, addresses and a name. Performs no
//! I/O.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use weft_model::CollectTree as _;

use crate::read::project::{Attachment, Service};

#[derive(Clone, Default)]
pub(crate) struct Claims {
    pub(crate) ports: Vec<HostPort>,
    /// The fixed addresses on networks.
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) name: Option<String>,
    /// Whether the container can listen on any of the host's ports.
    pub(crate) uses_host_network: bool,
}

/// A single published port.
#[derive(Clone, Eq, PartialEq)]
pub(crate) struct HostPort {
    /// `None` for all addresses of both families.
    pub(crate) address: Option<IpAddr>,
    number: u16,
    protocol: String,
}

impl Claims {
    pub(crate) fn of(service: &Service) -> Self {
        let ports = service.ports.iter().filter_map(|port| {
            HostPort::parse(&port.host_ip, port.published.as_deref()?, &port.protocol)
        });
        let addresses = service.networks.values().flatten().flat_map(Attachment::addresses);
        Self {
            ports: ports.collect(),
            addresses: addresses.filter_map(|text| text.parse().ok()).collect_tree(),
            name: service.container_name.clone(),
            uses_host_network: service.uses_host_network(),
        }
    }

    /// Describes something that both claim, as in "the port 80/tcp".
    pub(crate) fn conflict(&self, other: &Self) -> Option<String> {
        if let Some(port) = self.common_port(other) {
            return Some(format!("the port {port}"));
        }
        if let Some(address) = self.addresses.intersection(&other.addresses).next() {
            return Some(format!("the address {address}"));
        }
        let name = self.name.as_ref().filter(|_| self.name == other.name)?;
        Some(format!("the name {name}"))
    }

    pub(crate) fn common_port(&self, other: &Self) -> Option<&HostPort> {
        self.ports.iter().find(|port| other.ports.iter().any(|held| port.overlaps(held)))
    }

    /// Returns whether the two conflict, or may do so through the host's network.
    pub(crate) fn may_conflict(&self, other: &Self) -> bool {
        let listens = |claims: &Self| claims.uses_host_network || !claims.ports.is_empty();
        let has_unknown_ports = self.uses_host_network || other.uses_host_network;
        self.conflict(other).is_some() || (has_unknown_ports && listens(self) && listens(other))
    }
}

impl HostPort {
    /// Returns `None` for a range or an automatic port, from which Docker picks a free one.
    pub(crate) fn parse(address: &str, number: &str, protocol: &str) -> Option<Self> {
        Some(Self {
            address: address.trim_matches(['[', ']']).parse().ok(),
            number: number.parse().ok().filter(|number| *number != 0)?,
            protocol: if protocol.is_empty() { "tcp" } else { protocol }.into(),
        })
    }

    fn overlaps(&self, other: &Self) -> bool {
        let share_address = match (self.address, other.address) {
            (Some(ours), Some(theirs)) => {
                let has_wildcard = ours.is_unspecified() || theirs.is_unspecified();
                ours == theirs || (has_wildcard && ours.is_ipv4() == theirs.is_ipv4())
            }
            _ => true,
        };
        share_address && self.number == other.number && self.protocol == other.protocol
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.number, self.protocol)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_conflict_on_a_common_address() {
        let claims = |address, number| Claims {
            ports: HostPort::parse(address, number, "tcp").into_iter().collect::<Vec<_>>(),
            ..Claims::default()
        };

        for (first, second, conflicts) in [
            ("", "127.0.0.1", true),
            ("0.0.0.0", "127.0.0.1", true),
            ("0.0.0.0", "[::1]", false),
            ("127.0.0.1", "127.0.0.2", false),
        ] {
            let conflict = claims(first, "80").conflict(&claims(second, "80"));
            assert_eq!(conflict.is_some(), conflicts, "{first} and {second}");
        }
        assert_eq!(claims("", "80-89").conflict(&claims("", "80-89")), None);
    }
}
