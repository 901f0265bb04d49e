//! The node record, which gives peers the addresses, MTU and encryption parameters that they need
//! to reach a node.

use std::net::{IpAddr, SocketAddr};

use ipnet::{IpNet, Ipv4Net};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{DnsName, InterfaceName, Label, VtepAddr, is_public};

/// The record that a node publishes about itself.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Node {
    pub name: Label,
    pub vtep: VtepAddr,
    /// The address on which this agent accepts connections from peers.
    pub address: SocketAddr,
    /// The agent's version. Deserialisation keeps at most 64 printable ASCII characters.
    #[serde(deserialize_with = "printable")]
    pub version: String,
    pub state: NodeState,
    /// The MTU of this node's underlay interface in bytes.
    pub underlay_mtu: u16,
    #[serde(default, skip_serializing_if = "Routes::is_empty")]
    pub routes: Routes,
    /// The host addresses on which published ports accept connections. Peers need them to apply
    /// policies to a container that connects to a published port through one of these addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// The host's DNS resolvers. New networks must not contain their addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resolvers: Vec<IpAddr>,
    /// The node's parameters for encrypted networks. `None` if the node does not support them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealing: Option<Sealing>,
    /// The MTU in bytes of the interface towards other nodes, regardless of path MTUs. Stored
    /// records can lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface_mtu: Option<u16>,
    /// The address at which other hosts can scrape this agent's metrics. `None` if metrics are not
    /// reachable from other hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
    /// Whether the whole node is draining, so that its current and future containers receive no new
    /// service connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub draining: bool,
    /// The agent's protocol number. Stored records can lack it, so read it with
    /// [`Self::protocol`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<u16>,
    /// Whether the node can admit and remove nodes. This is only a hint for finding an issuer, and
    /// grants no rights. Stored records can lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<bool>,
    /// The public addresses that a NAT translates to `vtep` without changing ports. The address
    /// that the operator configured comes first, then the address that peers observe. Read them
    /// with [`Self::public_ips`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub public_addresses: Vec<IpAddr>,
    /// Whether the node's tunnel reaches a peer at a public address. The peer's own record lacks that
    /// address if its NAT changes ports.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_public_peer: bool,
    /// The interface that the operator chose for the underlay. VXLAN packets must not be sent
    /// through any other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_interface: Option<InterfaceName>,
    /// The settings that must match between hosts. Stored records can lack them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<SharedSettings>,
}

impl Node {
    /// The protocol number of this release. Each release raises it by one.
    pub const PROTOCOL: u16 = 10;

    /// Returns the protocol number of the node's agent, or 0 for a release before 0.9.0.
    pub fn protocol(&self) -> u16 {
        self.protocol.unwrap_or(0)
    }

    /// Returns whether the node runs a release before the previous one. Only adjacent releases are
    /// known to derive the same state from the same records.
    pub fn is_outdated(&self) -> bool {
        self.protocol() < Self::PROTOCOL - 1
    }

    /// The maximum number of public addresses that peers try.
    pub const MAX_PUBLIC_ADDRESSES: usize = 2;

    /// Returns the usable public addresses. Peers try them if `vtep` is unreachable.
    pub fn public_ips(&self) -> impl Iterator<Item = IpAddr> {
        let local = self.vtep.ip();
        let is_usable = move |ip: &IpAddr| {
            let is_unicast = !ip.is_unspecified() && !ip.is_loopback() && !ip.is_multicast();
            is_unicast && *ip != local && ip.is_ipv4() == local.is_ipv4()
        };
        self.public_addresses
            .iter()
            .map(IpAddr::to_canonical)
            .filter(is_usable)
            .take(Self::MAX_PUBLIC_ADDRESSES)
    }

    /// Returns whether the node sends or receives the cluster's traffic at a public address.
    pub fn uses_public_address(&self) -> bool {
        is_public(self.vtep.ip()) || self.public_ips().any(is_public) || self.has_public_peer
    }

    /// Returns the addresses of the node's agent in order of preference: local, then public.
    pub fn agent_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let public = self.public_ips().map(|ip| SocketAddr::new(ip, self.address.port()));
        [self.address].into_iter().chain(public)
    }
}

/// The address ranges that are in use around a host.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Routes {
    /// The destinations in the main routing table, and the node's own NAT addresses. New networks
    /// must not overlap them.
    pub main: Vec<IpNet>,
    /// The private destinations in other routing tables and in routing rules. Automatic subnets
    /// avoid them.
    pub policy: Vec<Ipv4Net>,
    /// The private ranges that container engines use for their bridges. Automatic subnets avoid
    /// them.
    pub engines: Vec<Ipv4Net>,
    /// Whether the host has an IPv6 default route and no IPv4 one.
    pub is_ipv6_only: bool,
}

impl Routes {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The configuration values that must be the same on all hosts.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SharedSettings {
    pub vxlan_port: u16,
    pub domain: DnsName,
}

/// The parameters that a node advertises to its peers for encrypted networks.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct Sealing {
    /// The first UDP port for encrypted traffic on the node's VTEP address. Lane N uses this port
    /// plus N.
    pub port: u16,
    /// The number of lanes (receive sockets on consecutive ports) for encrypted traffic. At least
    /// 1.
    pub lanes: u8,
    /// The cipher suites that the node accepts, in order of preference.
    #[serde(deserialize_with = "known_suites")]
    pub suites: Vec<Suite>,
    /// Whether the node relays encrypted packets between peers that cannot reach each other
    /// directly.
    #[serde(default)]
    pub relay: bool,
}

/// An AEAD cipher suite (RFC 5116) for encrypted networks.
#[derive(
    Clone, Copy, Debug, Deserialize, Eq, Hash, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(try_from = "String", into = "&'static str")]
pub enum Suite {
    Aes128Gcm,
    Aes256Gcm,
    /// ChaCha20-Poly1305 (RFC 8439), for CPUs without AES instructions.
    Chacha20Poly1305,
}

impl Suite {
    pub const ALL: [Self; 3] = [Self::Aes128Gcm, Self::Aes256Gcm, Self::Chacha20Poly1305];

    /// Returns the name of the suite in records, configuration and status output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Aes128Gcm => "aes128-gcm",
            Self::Aes256Gcm => "aes256-gcm",
            Self::Chacha20Poly1305 => "chacha20-poly1305",
        }
    }

    /// Parses a suite name as returned by [`as_str`](Self::as_str).
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|suite| suite.as_str() == name)
    }
}

impl From<Suite> for &'static str {
    fn from(suite: Suite) -> Self {
        suite.as_str()
    }
}

impl TryFrom<String> for Suite {
    type Error = UnknownSuite;

    fn try_from(name: String) -> Result<Self, UnknownSuite> {
        Self::named(&name).ok_or(UnknownSuite(name))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("unknown cipher suite {0:?}: expected aes128-gcm, aes256-gcm or chacha20-poly1305")]
pub struct UnknownSuite(String);

/// Deserialises a string, keeping at most 64 printable ASCII characters, because peer-supplied text
/// ends up in logs and terminals.
fn printable<'de, D: serde::Deserializer<'de>>(text: D) -> Result<String, D::Error> {
    let text = String::deserialize(text)?;
    Ok(text.chars().filter(|c| (' '..='~').contains(c)).take(64).collect())
}

/// Deserialises a list of cipher suites, skipping unknown names that a newer peer may advertise.
fn known_suites<'de, D: serde::Deserializer<'de>>(names: D) -> Result<Vec<Suite>, D::Error> {
    let names = Vec::<String>::deserialize(names)?;
    Ok(names.iter().filter_map(|name| Suite::named(name)).collect())
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    Up,
    /// The node is about to stop gracefully. Peers hide its endpoints immediately.
    Leaving,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const RECORD: &str = concat!(
        r#"{"name":"h1","vtep":"172.31.0.11","address":"172.31.0.11:6790","version":"0.2.0","#,
        r#""state":"up","underlay_mtu":1500,"public_addresses":["203.0.113.11"],"#,
        r#""pinned_interface":"eth0","settings":{"vxlan_port":4789,"domain":"weft.internal"}}"#,
    );

    #[test]
    fn underlay_fields_have_stable_encoding() {
        let node: Node = serde_json::from_str(RECORD).unwrap();
        assert_eq!(serde_json::to_string(&node).unwrap(), RECORD);
    }

    #[test]
    fn record_without_a_protocol_is_outdated() {
        assert!(node_with("capabilities", json!(["policies"])).is_outdated());
    }

    #[test]
    fn adjacent_releases_are_not_outdated() {
        for protocol in [Node::PROTOCOL - 1, Node::PROTOCOL + 1] {
            assert!(!node_with("protocol", json!(protocol)).is_outdated());
        }
        assert!(node_with("protocol", json!(Node::PROTOCOL - 2)).is_outdated());
    }

    #[test]
    fn public_addresses_are_filtered_and_bounded() {
        let claimed = "127.0.0.1 ::ffff:127.0.0.1 224.0.0.1 172.31.0.11 2001:db8::1 \
                       203.0.113.1 203.0.113.2 203.0.113.3";
        let public_addresses = claimed.split(' ').map(|ip| ip.parse().unwrap()).collect();
        let node = Node { public_addresses, ..serde_json::from_str(RECORD).unwrap() };
        let addresses: Vec<_> = node.agent_addresses().map(|at| at.to_string()).collect();
        assert_eq!(addresses, ["172.31.0.11:6790", "203.0.113.1:6790", "203.0.113.2:6790"]);
    }

    fn node_with(field: &str, value: Value) -> Node {
        let mut record: Value = serde_json::from_str(RECORD).unwrap();
        record[field] = value;
        serde_json::from_value(record).unwrap()
    }
}
