//! The operator's choice of underlay: an address, an interface or a subnet.

use std::{fmt, net::IpAddr, str::FromStr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weft_model::{InterfaceName, parse};

/// The value of `--advertise` without its port, or of the `advertise` setting.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(try_from = "String", into = "String")]
pub enum Selector {
    /// One of the host's addresses, or its public address behind 1:1 NAT.
    Address(IpAddr),
    Interface(InterfaceName),
    Subnet(IpNet),
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = parse::trim(text);
        if let Ok(ip) = text.parse() {
            return Ok(Self::Address(ip));
        }
        if let Ok(subnet) = text.parse::<IpNet>() {
            return Ok(Self::Subnet(subnet.trunc()));
        }

        // Require a letter, or a mistyped IPv4 address would pass as an interface name.
        let has_letter = text.contains(|c: char| c.is_ascii_alphabetic());
        if has_letter && let Ok(name) = text.parse() {
            return Ok(Self::Interface(name));
        }

        let expected = "expected an address, an interface or a subnet, such as 192.0.2.11, wg0 or \
                        192.0.2.0/24";
        Err(expected.into())
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(ip) => write!(f, "{ip}"),
            Self::Interface(name) => write!(f, "{name}"),
            Self::Subnet(subnet) => write!(f, "{subnet}"),
        }
    }
}

impl TryFrom<String> for Selector {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Selector> for String {
    fn from(selector: Selector) -> Self {
        selector.to_string()
    }
}
