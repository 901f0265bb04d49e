//! The DNS name of another member, as given to `weft node connect`.

use std::{fmt, num::NonZeroU16, str::FromStr};

use weft_model::{DnsName, InvalidName};

use crate::config::AGENT_PORT;

/// A DNS name that leads to a member, and the port of that member's agent. Its text is
/// `NAME[:PORT]`.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct PeerName {
    name: DnsName,
    port: u16,
}

impl PeerName {
    pub fn name(&self) -> &DnsName {
        &self.name
    }

    pub fn port(&self) -> u16 {
        self.port
    }
}

impl FromStr for PeerName {
    type Err = InvalidPeerName;

    fn from_str(text: &str) -> Result<Self, InvalidPeerName> {
        let (name, port) = match text.rsplit_once(':') {
            Some((name, port)) => (name, Some(port)),
            None => (text, None),
        };
        let name: DnsName = name.parse()?;

        // Refuse a mistyped address such as `192.0.2`, which the C library would read as 192.0.0.2.
        // No top-level domain is a number (RFC 3696 §2).
        let is_number = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
        if name.labels().next_back().is_some_and(is_number) {
            return Err(InvalidPeerName::Numeric(name));
        }

        let port = match port {
            Some(port) => port.parse::<NonZeroU16>().map_err(|_| InvalidPeerName::Port)?.get(),
            None => AGENT_PORT,
        };
        Ok(Self { name, port })
    }
}

impl fmt::Display for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            AGENT_PORT => write!(f, "{}", self.name),
            port => write!(f, "{}:{port}", self.name),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidPeerName {
    #[error(transparent)]
    Name(#[from] InvalidName),
    #[error("{0} is not a DNS name, because it ends in a number")]
    Numeric(DnsName),
    #[error("the port must be a number from 1 to 65535")]
    Port,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_name_has_one_spelling() {
        for (text, canonical, port) in [
            ("hub.example", "hub.example", 6790),
            ("Hub.Example.:6790", "hub.example", 6790),
            ("1st:7000", "1st:7000", 7000),
        ] {
            let name: PeerName = text.parse().unwrap();
            assert_eq!(name.to_string(), canonical);
            assert_eq!(name.port(), port);
        }
    }

    #[test]
    fn peer_name_is_no_address_or_url() {
        let addresses = ["192.0.2.1", "192.0.2", "192.0.2.300:7", "6790", "2001:db8::1", "[::1]:7"];
        let malformed = ["", ":7", "hub:", "hub:0", "hub:65536", "udp://hub", "root@hub", "a\nb"];
        for bad in addresses.into_iter().chain(malformed) {
            assert!(bad.parse::<PeerName>().is_err(), "{bad}");
        }
    }
}
