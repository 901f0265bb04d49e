//! Service backends and their ports, the source of SRV records (RFC 2782).

use std::net::IpAddr;

use weft_model::{DnsName, Label, Protocol};

/// The backends of one service. The service's addresses are in a separate [`Entry`](crate::Entry).
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Service {
    pub name: Label,
    /// Backends that may receive new connections.
    pub backends: Vec<Backend>,
}

/// One backend of a service.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Backend {
    /// The SRV target name, relative to the network. It resolves to this backend only.
    pub target: DnsName,
    pub addresses: Vec<IpAddr>,
    /// The backend's SRV weight.
    pub weight: u16,
    pub ports: Vec<BackendPort>,
}

/// A mapping from a service port to a port of one backend.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct BackendPort {
    pub protocol: Protocol,
    /// The service port that clients use.
    pub port: u16,
    /// The port on which the backend listens.
    pub target: u16,
}

/// The port and protocol in an SRV query name, such as `_http._tcp` or `_8080._udp`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct SrvPort {
    protocol: Protocol,
    port: u16,
}

impl SrvPort {
    /// Parses the port and protocol labels, given without underscores. Returns `None` for an
    /// unknown port name or protocol.
    pub(crate) fn parse(port: &str, protocol: &str) -> Option<Self> {
        let known = || PORT_NAMES.iter().find(|(name, _)| *name == port).map(|(_, number)| *number);
        let digits = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
        let port = if digits { port.parse().ok()? } else { known()? };
        Some(Self { protocol: protocol.parse().ok()?, port })
    }

    /// Returns the mappings whose service port matches, or else the mappings whose target port
    /// matches.
    pub(crate) fn matching(self, ports: &[BackendPort]) -> Vec<BackendPort> {
        let of = |number: fn(&BackendPort) -> u16| -> Vec<BackendPort> {
            let matches =
                |one: &&BackendPort| one.protocol == self.protocol && number(one) == self.port;
            ports.iter().filter(matches).copied().collect()
        };
        let asked = of(|one| one.port);
        if asked.is_empty() { of(|one| one.target) } else { asked }
    }
}

/// Service names from the IANA port registry (RFC 6335) that are common in containers.
const PORT_NAMES: &[(&str, u16)] = &[
    ("amqp", 5672),
    ("amqps", 5671),
    ("domain", 53),
    ("ftp", 21),
    ("http", 80),
    ("http-alt", 8080),
    ("https", 443),
    ("imap", 143),
    ("imaps", 993),
    ("ldap", 389),
    ("ldaps", 636),
    ("memcache", 11211),
    ("mongodb", 27017),
    ("mqtt", 1883),
    ("ms-sql-s", 1433),
    ("mysql", 3306),
    ("nfs", 2049),
    ("ntp", 123),
    ("pop3", 110),
    ("pop3s", 995),
    ("postgresql", 5432),
    ("redis", 6379),
    ("rsync", 873),
    ("sip", 5060),
    ("sips", 5061),
    ("smtp", 25),
    ("ssh", 22),
    ("submission", 587),
    ("syslog", 514),
    ("telnet", 23),
    ("xmpp-client", 5222),
    ("xmpp-server", 5269),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn srv_port_parses_by_number_or_name() {
        let wanted = |protocol, port| Some(SrvPort { protocol, port });
        assert_eq!(SrvPort::parse("http", "tcp"), wanted(Protocol::Tcp, 80));
        assert_eq!(SrvPort::parse("53", "udp"), wanted(Protocol::Udp, 53));
        for (port, protocol) in [("nope", "tcp"), ("80", "sctp"), ("65536", "tcp"), ("+80", "tcp")]
        {
            assert_eq!(SrvPort::parse(port, protocol), None, "{port} {protocol}");
        }
        assert!(PORT_NAMES.is_sorted());
    }

    #[test]
    fn service_port_takes_precedence_over_target() {
        let port = |port, target| BackendPort { protocol: Protocol::Tcp, port, target };
        let ports = [port(80, 8080), port(8080, 9090), port(443, 8443)];
        let matches = |text| SrvPort::parse(text, "tcp").unwrap().matching(&ports);
        assert_eq!(matches("80"), [port(80, 8080)]);
        assert_eq!(matches("8080"), [port(8080, 9090)]);
        assert_eq!(matches("8443"), [port(443, 8443)]);
        assert_eq!(matches("22"), []);
    }
}
