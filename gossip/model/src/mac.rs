//! MAC addresses, and their derivation for endpoints, gateways and ingress routers. Every node
//! derives the same addresses without coordination.

use std::{fmt, net::IpAddr, str::FromStr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{NetworkId, NodeId};

/// A unicast, non-zero Ethernet address.
#[derive(
    Clone, Copy, Debug, Deserialize, Eq, Hash, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(try_from = "String", into = "String")]
pub struct MacAddr([u8; 6]);

impl MacAddr {
    /// A placeholder that stands for any ingress router's address. It has the router prefix but
    /// never belongs to a real router.
    pub const PLACE_OF_ROUTERS: Self = Self([0x0e, 0x57, 0, 0, 0, 0]);

    /// Derives an endpoint's default MAC address from its network and IP address.
    ///
    /// The result is locally administered. It stays the same when the IP address moves to another
    /// container, so neighbour caches remain valid.
    pub fn for_address(network: NetworkId, ip: IpAddr) -> Self {
        let [a, b, c, d, e, ..] = network.digest(format!("mac/{ip}").as_bytes());
        Self([0x02, a, b, c, d, e])
    }

    /// Derives the MAC address of the anycast gateway, which is the same on all hosts of `network`.
    pub fn for_gateway(network: NetworkId) -> Self {
        let [a, b, c, d, ..] = network.digest(b"gateway");
        Self([0x02, 0x57, a, b, c, d])
    }

    /// Derives the source MAC address that `node` uses when it forwards ingress traffic into
    /// `network`. Other hosts use it to identify the node through which a connection entered.
    pub fn for_router(network: NetworkId, node: NodeId) -> Self {
        let [a, b, c, d, ..] = network.digest(format!("router/{node}").as_bytes());
        Self([0x0e, 0x57, 0x40 | (a & 0x1f), b, c, d])
    }

    /// Returns the second MAC address of this router, which it uses for connections that it
    /// source-NATs. In those connections, containers see the gateway as the client.
    pub fn masking(self) -> Self {
        let mut octets = self.0;
        octets[2] |= 0x20;
        Self(octets)
    }

    /// Returns the connection mark for this router address: its last four octets.
    ///
    /// The top two bits of the mark are `01`. The third bit is set for the [SNAT
    /// variant](Self::masking).
    pub fn router_mark(self) -> u32 {
        let [.., a, b, c, d] = self.0;
        u32::from_be_bytes([a, b, c, d])
    }

    pub fn octets(self) -> [u8; 6] {
        self.0
    }
}

impl TryFrom<[u8; 6]> for MacAddr {
    type Error = InvalidMac;

    fn try_from(octets: [u8; 6]) -> Result<Self, InvalidMac> {
        let is_multicast = octets[0] & 1 == 1;
        if is_multicast || octets == [0; 6] {
            return Err(InvalidMac(hex::encode(octets)));
        }
        Ok(Self(octets))
    }
}

impl FromStr for MacAddr {
    type Err = InvalidMac;

    fn from_str(text: &str) -> Result<Self, InvalidMac> {
        let invalid = || InvalidMac(text.to_owned());
        let mut octets = [0; 6];
        let mut parts = text.split([':', '-']);
        for octet in &mut octets {
            let part = parts.next().ok_or_else(invalid)?;
            hex::decode_to_slice(part, std::slice::from_mut(octet)).map_err(|_| invalid())?;
        }
        match parts.next() {
            None => Self::try_from(octets).map_err(|_| invalid()),
            Some(_) => Err(invalid()),
        }
    }
}

crate::string_conversions!(MacAddr, InvalidMac);

impl fmt::Display for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

#[derive(Debug, thiserror::Error)]
#[error("invalid MAC address {0:?}: expected a non-zero unicast address such as 02:42:0a:00:00:05")]
pub struct InvalidMac(String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multicast_zero_and_malformed_macs_are_rejected() {
        for bad in [
            "",
            "01:00:5e:00:00:01",
            "00:00:00:00:00:00",
            "02:00:00:00:00",
            "2:0:0:0:0:0",
            "02:00:00:00:00:00:01",
            "+2:00:00:00:00:00",
        ] {
            assert!(bad.parse::<MacAddr>().is_err(), "{bad}");
        }
        assert_eq!(
            "02-42-0A-00-00-05".parse::<MacAddr>().unwrap().to_string(),
            "02:42:0a:00:00:05"
        );
    }

    #[test]
    fn router_mac_differs_per_node_and_network() {
        let (network, other) = (NetworkId::from([1; 16]), NetworkId::from([2; 16]));
        let routers = [(network, 1), (network, 2), (other, 1)]
            .map(|(network, node)| MacAddr::for_router(network, NodeId::from([node; 16])));
        assert!(routers[0] != routers[1] && routers[0] != routers[2], "{routers:?}");
        for router in routers {
            assert!(router.to_string().starts_with("0e:57:"), "{router}");
            assert_eq!(router.router_mark() >> 29, 0b010, "{router}");
            assert_eq!(router.masking().router_mark(), router.router_mark() | 1 << 29);
        }
        assert_ne!(routers[0].router_mark(), routers[1].router_mark());
    }

    #[test]
    fn endpoint_mac_depends_on_network_and_ip() {
        let network = NetworkId::from([1; 16]);
        let ip: IpAddr = "10.0.0.9".parse().unwrap();
        assert_eq!(MacAddr::for_address(network, ip), MacAddr::for_address(network, ip));
        assert_ne!(
            MacAddr::for_address(network, ip),
            MacAddr::for_address(NetworkId::from([2; 16]), ip)
        );
    }
}
