//! Restricts published ports to the clients in their `--allow-from` ranges.
//!
//! The rules are in the same table as the DNAT maps. One transaction therefore opens a port and
//! restricts it, and an older agent that replaces the table removes both.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use weft_desired::HostPort;
use weft_model::{Cidr, Family, Protocol};

use crate::services::conntrack::Connection;

/// The permitted client ranges of each restricted port.
pub(super) type Restrictions = BTreeMap<HostPort, Vec<Cidr>>;

/// Builds rules that drop the first packet from any other client. They must run before DNAT.
pub(super) fn rules(restrictions: &Restrictions) -> impl Iterator<Item = String> {
    restrictions.iter().filter_map(|(at, ranges)| {
        let (ip, nfproto) = match at.family {
            Family::V4 => ("ip", "ipv4"),
            Family::V6 => ("ip6", "ipv6"),
        };
        // `nft` refuses overlapping intervals.
        let nets = IpNet::aggregate(&ranges.iter().map(|range| range.net()).collect());
        let others = match nets.as_slice() {
            [] => String::new(),
            [all] if all.prefix_len() == 0 => return None,
            nets => {
                let nets: Vec<_> = nets.iter().map(ToString::to_string).collect();
                format!("{ip} saddr != {{ {} }} ", nets.join(", "))
            }
        };
        let host = match at.ip {
            Some(host) => format!("{ip} daddr {host}"),
            None => format!("meta nfproto {nfproto}"),
        };
        let HostPort { protocol, port, .. } = at;
        Some(format!("{host} {protocol} dport {port} {others}fib daddr type local counter drop"))
    })
}

/// Returns whether a port with these ranges admits `client`. `None` means an unrestricted port.
pub(super) fn admits(ranges: Option<&Vec<Cidr>>, client: IpAddr) -> bool {
    ranges.is_none_or(|ranges| ranges.iter().any(|range| range.contains(client)))
}

/// Returns whether `connection` is a forwarded UDP flow whose client is no longer admitted.
pub(super) fn is_revoked(connection: &Connection, restrictions: &Restrictions) -> bool {
    let Connection { protocol, client, to, .. } = *connection;
    let (family, port) = (Family::of(to.ip()), to.port());
    let keys = [Some(to.ip()), None].map(|ip| HostPort { ip, family, protocol, port });
    protocol == Protocol::Udp
        && connection.is_translated()
        && !keys.iter().all(|key| admits(restrictions.get(key), client.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_covers_all_other_clients() {
        let rule = |ip: Option<&str>, family, ranges: &[&str]| {
            let ip = ip.map(|ip| ip.parse().unwrap());
            let at = HostPort { ip, family, protocol: Protocol::Tcp, port: 22 };
            let ranges = ranges.iter().map(|range| range.parse().unwrap()).collect();
            rules(&[(at, ranges)].into()).collect::<String>()
        };
        assert_eq!(
            rule(Some("192.0.2.1"), Family::V4, &["10.0.0.0/8", "10.1.0.0/16", "192.0.2.7"]),
            "ip daddr 192.0.2.1 tcp dport 22 ip saddr != { 10.0.0.0/8, 192.0.2.7/32 } fib daddr \
             type local counter drop"
        );
        assert_eq!(
            rule(None, Family::V6, &[]),
            "meta nfproto ipv6 tcp dport 22 fib daddr type local counter drop"
        );
        assert_eq!(rule(None, Family::V4, &["0.0.0.0/1", "128.0.0.0/1"]), "");
    }
}
