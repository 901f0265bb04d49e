//! Parser for the host's `/etc/resolv.conf` (resolv.conf(5)), the source of the upstream servers.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6},
};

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
            let use_tcp = self.options.iter().any(|option| option == "use-vc");
            Resolvers { use_tcp, ..self.servers.into() }
        }
    }
}

impl Resolvers {
    /// Takes the default servers from the host's `resolv.conf`, unless some are configured.
    pub fn with_host_defaults(self) -> Self {
        if self.servers.is_empty() {
            Self { domains: self.domains, ..of_host().into_resolvers() }
        } else {
            self
        }
    }
}

/// The path of the host's resolver configuration.
pub const PATH: &str = "/etc/resolv.conf";

/// Reads the host's `resolv.conf`. As for libc, a missing file counts as empty, and the file may
/// have any encoding.
pub fn of_host() -> ResolvConf {
    let bytes = fs::read(PATH).unwrap_or_default();
    parse(&String::from_utf8_lossy(&bytes), |name| nix::net::if_::if_nametoindex(name).ok())
}

/// Parses a `resolv.conf` file, skipping unrecognised lines as libc does.
///
/// `index_of` maps an interface name to its index, for link-local addresses such as `fe80::1%eth0`.
pub fn parse(text: &str, index_of: impl Fn(&str) -> Option<u32>) -> ResolvConf {
    let mut conf = ResolvConf::default();
    for line in text.lines() {
        let line = line.split(['#', ';', '\0']).next().unwrap_or_default();
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        let owned = |words: &[&str]| -> Vec<String> {
            words.iter().filter(|word| word.is_ascii()).map(|word| (*word).to_owned()).collect()
        };
        match words.as_slice() {
            ["nameserver", address, ..] => {
                if let Some(server) = server(address, &index_of)
                    && !conf.servers.contains(&server)
                {
                    conf.servers.push(server);
                }
            }
            ["domain", domain, ..] => conf.search = owned(&[domain]),
            ["search", domains @ ..] if !domains.is_empty() => conf.search = owned(domains),
            ["options", options @ ..] => conf.options.extend(owned(options)),
            _ => {}
        }
    }
    conf
}

/// Parses a name server address with an optional IPv6 zone id.
fn server(text: &str, index_of: &impl Fn(&str) -> Option<u32>) -> Option<SocketAddr> {
    let (address, zone) = text.split_once('%').unwrap_or((text, ""));
    let ip = inet_aton(text).map(IpAddr::V4).or_else(|| address.parse().ok().map(IpAddr::V6))?;
    Some(match ip.to_canonical() {
        IpAddr::V6(ip) if ip.is_unicast_link_local() => {
            let index = zone.parse().ok().or_else(|| index_of(zone))?;
            SocketAddrV6::new(ip, DNS_PORT, 0, index).into()
        }
        // Replace the unspecified address with loopback, where Linux would deliver the packets.
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => (Ipv4Addr::LOCALHOST, DNS_PORT).into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => (Ipv6Addr::LOCALHOST, DNS_PORT).into(),
        ip => (ip, DNS_PORT).into(),
    })
}

/// Parses an IPv4 address as `inet_aton(3)` does: one to four decimal, octal or hexadecimal
/// numbers, of which the last fills the remaining bytes.
fn inet_aton(text: &str) -> Option<Ipv4Addr> {
    let number = |part: &str| {
        let (digits, radix) = match part.as_bytes() {
            [b'0', b'x' | b'X', ..] => (&part[2..], 16),
            [b'0', ..] => (part, 8),
            _ => (part, 10),
        };
        // Reject the sign, which `from_str_radix` would accept.
        if digits.starts_with('+') {
            return None;
        }
        u32::from_str_radix(digits, radix).ok()
    };
    let numbers: Vec<u32> = text.split('.').map(number).collect::<Option<_>>()?;
    let (last, leading) = numbers.split_last()?;
    if leading.len() > 3 {
        return None;
    }

    // Each leading number takes one byte, which the last number must have left empty.
    let mut octets = last.to_be_bytes();
    for (octet, number) in octets.iter_mut().zip(leading) {
        if *octet != 0 {
            return None;
        }
        *octet = u8::try_from(*number).ok()?;
    }
    Some(octets.into())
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
    fn addresses_are_read_in_every_libc_notation() {
        let server = |text: &str| {
            let servers = parse(&format!("nameserver {text}\r\n"), |_| None).servers;
            servers.first().map(|server| server.ip().to_string())
        };
        for text in ["10.0.1.8", "10.264", "10.0.264", "012.0.01.010", "0xa.0.1.8", "167772424"] {
            assert_eq!(server(text).as_deref(), Some("10.0.1.8"), "{text}");
        }
        assert_eq!(server("::ffff:10.0.1.8").as_deref(), Some("10.0.1.8"));
        assert_eq!(server("0").as_deref(), Some("127.0.0.1"));
        assert_eq!(server("2001:db8::1%gone").as_deref(), Some("2001:db8::1"));
        for bad in ["1.2.3.256", "256.1", "1.2.3.4.5", "1..2", "08.1.1.1", "+1", "0x", "1.1%lo"] {
            assert_eq!(server(bad), None, "{bad}");
        }
    }

    #[test]
    fn stray_bytes_affect_only_their_own_word() {
        let bytes = b"# B\xfcro\nsearch b\xfcro.example corp.example\nsearch\n\
                      nameserver 10.0.0.1\0\0\noptions use-vc\n";
        let conf = parse(&String::from_utf8_lossy(bytes), |_| None);
        assert_eq!(conf.search, ["corp.example"]);
        assert!(conf.into_resolvers().needs_tcp("10.0.0.1:53".parse().unwrap()));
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
