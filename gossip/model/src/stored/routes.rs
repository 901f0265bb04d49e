//! The encoding of a node's [`Routes`] as one list of prefixes.
//!
//! The routes of the main table are stored as they are. Everything else is stored as an IPv6 prefix
//! in the discard range 100::/64 (RFC 6666), which no subnet overlaps.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Routes;

/// The 96-bit prefixes that mark an embedded IPv4 range as a policy route or as a container engine's
/// range.
const POLICY_ROUTE: u128 = 0x0100 << 80 | 1;
const ENGINE: u128 = 0x0100 << 80 | 2;
const IPV6_ONLY: IpNet =
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0x100, 0, 0, 0, 0, 3, 0, 0), 128));

impl Serialize for Routes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut stored = self.main.clone();
        stored.extend(self.policy.iter().map(|range| embed(POLICY_ROUTE, *range)));
        stored.extend(self.engines.iter().map(|range| embed(ENGINE, *range)));
        if self.is_ipv6_only {
            stored.push(IPV6_ONLY);
        }
        stored.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Routes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut routes = Self::default();
        for stored in Vec::<IpNet>::deserialize(deserializer)? {
            if let Some(range) = extract(POLICY_ROUTE, stored) {
                routes.policy.push(range);
            } else if let Some(range) = extract(ENGINE, stored) {
                routes.engines.push(range);
            } else if stored == IPV6_ONLY {
                routes.is_ipv6_only = true;
            } else {
                routes.main.push(stored);
            }
        }
        Ok(routes)
    }
}

/// Returns the IPv6 prefix that has `marker` in its first 96 bits, and `range` in the rest.
fn embed(marker: u128, range: Ipv4Net) -> IpNet {
    let ip = Ipv6Addr::from_bits(marker << 32 | u128::from(range.network().to_bits()));
    Ipv6Net::new_assert(ip, 96 + range.prefix_len()).into()
}

/// Reverses [`embed`]. Returns `None` if `stored` does not start with `marker`.
fn extract(marker: u128, stored: IpNet) -> Option<Ipv4Net> {
    let IpNet::V6(stored) = stored else { return None };
    let bits = stored.network().to_bits();
    if bits >> 32 != marker {
        return None;
    }
    Ipv4Net::new(Ipv4Addr::from_bits(bits as u32), stored.prefix_len().checked_sub(96)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;

    const GOLDEN: &str = concat!(
        r#"{"name":"h1","vtep":"172.31.0.11","address":"172.31.0.11:6790","version":"0.8.0","#,
        r#""state":"up","underlay_mtu":1500,"routes":["10.99.0.0/24","100::/64","#,
        r#""100::1:a20:0/112","100::2:ac11:0/112","100::3:0:0/128"]}"#,
    );

    #[test]
    fn routes_match_golden() {
        let node: Node = serde_json::from_str(GOLDEN).unwrap();

        let expected = Routes {
            main: vec!["10.99.0.0/24".parse().unwrap(), "100::/64".parse().unwrap()],
            policy: vec!["10.32.0.0/16".parse().unwrap()],
            engines: vec!["172.17.0.0/16".parse().unwrap()],
            is_ipv6_only: true,
        };
        assert_eq!(node.routes, expected);
        assert_eq!(serde_json::to_string(&node).unwrap(), GOLDEN);
    }

    /// Release 0.8.0 lists its NAT range after the embedded ranges.
    #[test]
    fn order_of_the_kinds_does_not_matter() {
        let read = |text| serde_json::from_str::<Routes>(text).unwrap();

        assert_eq!(
            read(r#"["10.99.0.0/24","100::2:ac11:0/112","10.119.0.0/16"]"#),
            read(r#"["10.99.0.0/24","10.119.0.0/16","100::2:ac11:0/112"]"#),
        );
    }
}
