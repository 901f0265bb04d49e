//! Parser for the host's `/etc/resolv.conf` (resolv.conf(5)), the source of the upstream servers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};

use crate::resolvers::Resolvers;

/// The parsed contents of a `resolv.conf` file.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ResolvConf {
    /// Name servers in file order, with port 53 and without duplicates.
    pub servers: Vec<SocketAddr>,
    /// Domains from the last `search` or `domain` line.
    pub search: Vec<String>,
    /// Values of all `options` lines, in order.
    pub options: Vec<String>,
}

impl ResolvConf {
    /// Returns the servers that libc would query. Without a `nameserver` line, libc queries
    /// localhost.
    pub fn into_resolvers(self) -> Resolvers {
        if self.servers.is_empty() {
            Resolvers {
                servers: vec![(Ipv4Addr::LOCALHOST, DNS_PORT).into()],
                is_implied: true,
                ..Resolvers::default()
            }
        } else {
            self.servers.into()
        }
    }
}

/// Parses a `resolv.conf` file, skipping unrecognised lines as libc does.
///
/// `index_of` maps an interface name to its index, for link-local addresses such as `fe80::1%eth0`.
pub fn parse(text: &str, index_of: impl Fn(&str) -> Option<u32>) -> ResolvConf {
    let mut conf = ResolvConf::default();
    for line in text.lines() {
        let line = line.split(['#', ';']).next().unwrap_or_default();
        let mut words = line.split_whitespace();
        match words.next() {
            Some("nameserver") => {
                let server = words.next().and_then(|text| server(text, &index_of));
                conf.servers.extend(server.filter(|server| !conf.servers.contains(server)));
            }
            Some("search" | "domain") => conf.search = words.map(str::to_owned).collect(),
            Some("options") => conf.options.extend(words.map(str::to_owned)),
            _ => {}
        }
    }
    conf
}

/// Parses a name server address with an optional IPv6 zone id.
fn server(text: &str, index_of: &impl Fn(&str) -> Option<u32>) -> Option<SocketAddr> {
    let Some((ip, zone)) = text.split_once('%') else {
        return Some((text.parse::<IpAddr>().ok()?, DNS_PORT).into());
    };
    let index = zone.parse().ok().or_else(|| index_of(zone))?;
    Some(SocketAddrV6::new(ip.parse().ok()?, DNS_PORT, 0, index).into())
}

const DNS_PORT: u16 = 53;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_matches_libc() {
        let text = "# made by hand\n\
            nameserver 127.0.0.53 # stub\n\
            nameserver not-an-address\n\
            nameserver\n\
            \tnameserver fe80::1%2\n\
            nameserver 127.0.0.53\n\
            nameserver fe80::1%eth0\n\
            nameserver fe80::1%gone\n\
            domain old.example\n\
            search corp.example lab.example\n\
            options edns0 ndots:2\n\
            options rotate\n\
            sortlist 10.0.0.0";
        assert_eq!(
            parse(text, |name| (name == "eth0").then_some(7)),
            ResolvConf {
                servers: ["127.0.0.53:53", "[fe80::1%2]:53", "[fe80::1%7]:53"]
                    .map(|text| text.parse().unwrap())
                    .to_vec(),
                search: vec!["corp.example".into(), "lab.example".into()],
                options: vec!["edns0".into(), "ndots:2".into(), "rotate".into()],
            }
        );
    }

    #[test]
    fn missing_nameserver_implies_localhost() {
        let conf = parse("search corp.example", |_| None);
        assert!(conf.servers.is_empty());
        let resolvers = conf.into_resolvers();
        assert_eq!(resolvers.servers, ["127.0.0.1:53".parse().unwrap()]);
        assert!(resolvers.is_implied);
    }
}
