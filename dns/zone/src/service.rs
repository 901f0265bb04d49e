//! Service backends and their ports, the source of SRV records (RFC 2782).

use std::{collections::BTreeSet, net::IpAddr, num::NonZeroU16, sync::LazyLock};

use weft_model::{CollectTree as _, DnsName, Label, Labels, Protocol};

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

/// A port that a container has named with a label such as `weft.port.peer=2380`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NamedPort {
    pub name: String,
    pub port: BackendPort,
}

/// The start of the labels that name a port.
pub const NAMED_PORT_PREFIX: &str = "weft.port.";

impl NamedPort {
    /// Returns the valid named ports in an endpoint's labels.
    pub(crate) fn all(labels: &Labels) -> Vec<Self> {
        let named = labels.iter().filter_map(|(key, value)| {
            let name = key.strip_prefix(NAMED_PORT_PREFIX)?.to_owned();
            Some(Self { name, port: BackendPort::parse(value)? })
        });
        named.collect()
    }
}

impl BackendPort {
    /// Parses a port such as `8080` or `53/udp`, which maps to itself.
    pub fn parse(text: &str) -> Option<Self> {
        let (number, protocol) = match text.split_once('/') {
            Some((number, protocol)) => (number, protocol.parse().ok()?),
            None => (text, Protocol::Tcp),
        };
        let port = number.parse::<NonZeroU16>().ok()?.get();
        Some(Self { protocol, port, target: port })
    }
}

/// The port and protocol in an SRV query name, such as `_http._tcp` or `_8080._udp`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct SrvPort<'a> {
    protocol: Protocol,
    name: &'a str,
    /// The number in `name`, or the numbers that are registered for it.
    numbers: Vec<u16>,
}

impl<'a> SrvPort<'a> {
    /// Parses the port and protocol labels, given without underscores. Returns `None` for an
    /// unknown protocol.
    pub(crate) fn parse(name: &'a str, protocol: &str) -> Option<Self> {
        let is_number = name.bytes().all(|byte| byte.is_ascii_digit());
        let numbers = if is_number { name } else { registered(name) };
        let numbers = numbers.split(' ').filter_map(|number| number.parse().ok()).collect();
        Some(Self { protocol: protocol.parse().ok()?, name, numbers })
    }
}

/// Returns the ports of `backend` that match `wanted`, or all its ports if `wanted` is `None`.
/// `named` are the ports that the backend's container has named with labels.
///
/// `wanted` is compared with four things in turn, and the first comparison that finds any port
/// decides: the names of the named ports, the service ports, the target ports, and the numbers of
/// the named ports.
pub(crate) fn ports_of(
    backend: &Backend,
    named: &[NamedPort],
    wanted: Option<&SrvPort<'_>>,
) -> Vec<BackendPort> {
    let named_ports: BTreeSet<BackendPort> = named.iter().map(|named| named.port).collect_tree();
    let Some(wanted) = wanted else {
        return if backend.ports.is_empty() {
            named_ports.into_iter().collect()
        } else {
            backend.ports.clone()
        };
    };

    let by_name = named.iter().filter(|named| named.name == wanted.name).map(|named| &named.port);
    let by_service_port = backend.ports.iter().filter(|port| wanted.numbers.contains(&port.port));
    let by_target_port = backend.ports.iter().filter(|port| wanted.numbers.contains(&port.target));
    let by_named_port = named_ports.iter().filter(|port| wanted.numbers.contains(&port.port));

    with_protocol(by_name, wanted.protocol)
        .or_else(|| with_protocol(by_service_port, wanted.protocol))
        .or_else(|| with_protocol(by_target_port, wanted.protocol))
        .or_else(|| with_protocol(by_named_port, wanted.protocol))
        .unwrap_or_default()
}

/// Returns those of `ports` that use `protocol`, if there are any.
fn with_protocol<'a>(
    ports: impl Iterator<Item = &'a BackendPort>,
    protocol: Protocol,
) -> Option<Vec<BackendPort>> {
    let matching: Vec<_> = ports.filter(|port| port.protocol == protocol).copied().collect();
    (!matching.is_empty()).then_some(matching)
}

/// Returns the space-separated port numbers of a registered service name.
fn registered(name: &str) -> &'static str {
    let at = SERVICE_NAMES.binary_search_by_key(&name, |(name, _)| name);
    at.map_or("", |at| SERVICE_NAMES[at].1)
}

/// The TCP and UDP entries of IANA's Service Name and Transport Protocol Port Number Registry
/// (RFC 6335), sorted by name.
static SERVICE_NAMES: LazyLock<Vec<(&str, &str)>> = LazyLock::new(|| {
    include_str!("service_names.txt").lines().filter_map(|line| line.split_once(' ')).collect()
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn srv_port_parses_by_number_or_registered_name() {
        let numbers = |name| SrvPort::parse(name, "tcp").unwrap().numbers;
        assert_eq!(numbers("53"), [53]);
        assert_eq!(numbers("etcd-server"), [2380]);
        assert_eq!(numbers("http-alt"), [591, 8008, 8080]);
        for name in ["nope", "65536", "+80", ""] {
            assert!(numbers(name).is_empty(), "{name}");
        }
        assert_eq!(SrvPort::parse("80", "sctp"), None);
        assert!(SERVICE_NAMES.is_sorted_by_key(|(name, _)| name));
    }

    #[test]
    fn name_precedes_service_port_and_target() {
        let port = |port, target| BackendPort { protocol: Protocol::Tcp, port, target };
        let ports = vec![port(80, 8080), port(8080, 9090), port(443, 8443)];
        let backend = Backend { target: "a".parse().unwrap(), addresses: vec![], weight: 1, ports };
        let labels = [("https", "9443"), ("peer", "7000"), ("gossip", "7001/udp"), ("bad", "x")];
        let labels = labels.map(|(name, port)| (format!("weft.port.{name}"), port.to_owned()));
        let named = NamedPort::all(&labels.into());
        let targets = |backend: &Backend, name: Option<&str>| -> Vec<u16> {
            let wanted = name.and_then(|name| SrvPort::parse(name, "tcp"));
            ports_of(backend, &named, wanted.as_ref()).iter().map(|port| port.target).collect()
        };
        for (name, expected) in [
            ("80", &[8080][..]),
            ("http", &[8080]),
            ("8080", &[9090]),
            ("8443", &[8443]),
            ("https", &[9443]),
            ("peer", &[7000]),
            ("7000", &[7000]),
            ("gossip", &[]),
            ("22", &[]),
        ] {
            assert_eq!(targets(&backend, Some(name)), expected, "{name}");
        }
        assert_eq!(targets(&backend, None), [8080, 9090, 8443]);
        assert_eq!(targets(&Backend { ports: vec![], ..backend }, None), [7000, 9443, 7001]);
    }
}
