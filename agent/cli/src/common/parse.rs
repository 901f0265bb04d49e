//! Parsers for ports, addresses and health checks on the command line.

use std::{collections::BTreeMap, net::IpAddr, num::NonZeroU16, ops::RangeInclusive};

use weft_api::types::{PortRequest, Vip};
pub(crate) use weft_control::syntax::{
    address, mode, number, probe, protocol, proxy_protocol, publication, source,
};
use weft_control::{
    limits::{MAX_PORTS, too_many_ports},
    syntax::with_protocol,
};
use weft_model::{PortSpan, Protocol, ServicePort, parse};

/// Parses `PORT[:TARGET][/PROTOCOL]`, which maps a VIP port to a backend port.
pub(crate) fn service_port(text: &str) -> Result<ServicePort, String> {
    let (ports, protocol) = with_protocol(text)?;
    let (port, target) = ports.split_once(':').unwrap_or((ports, ports));
    Ok(ServicePort { protocol, port: number(port)?, target: number(target)? })
}

/// An error in the value of one option. `weft apply` reports it on the line of that option's key.
#[derive(Debug, thiserror::Error)]
#[error("{flag}{problem}")]
pub(crate) struct InvalidOption {
    pub(crate) flag: String,
    /// The rest of the message, after the flag.
    problem: String,
}

pub(crate) fn invalid_option(flag: &str, problem: impl Into<String>) -> anyhow::Error {
    InvalidOption { flag: flag.to_owned(), problem: problem.into() }.into()
}

/// Collects key-value pairs into a map. Rejects duplicate keys, which would silently drop a value.
pub(crate) fn unique<V>(
    flag: &str,
    pairs: Vec<(String, V)>,
) -> anyhow::Result<BTreeMap<String, V>> {
    let mut map = BTreeMap::new();
    for (key, value) in pairs {
        anyhow::ensure!(
            !map.contains_key(&key),
            invalid_option(flag, format!(" {key} is specified more than once"))
        );
        map.insert(key, value);
    }
    Ok(map)
}

pub(crate) fn parse_pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.into(), value.into())),
        _ => Err("expected KEY=VALUE".into()),
    }
}

/// Parses `PORT[/PROTOCOL]`.
pub(crate) fn single_port(text: &str) -> Result<(NonZeroU16, Protocol), String> {
    let (port, protocol) = with_protocol(text)?;
    Ok((number(port)?, protocol))
}

/// Parses the syntax of `docker run -p`:
/// `[IP:][HOSTPORT[-HOSTPORT]]:CONTAINERPORT[-CONTAINERPORT][/PROTOCOL]`. Returns one request per
/// container port.
pub(crate) fn port_requests(text: &str) -> Result<Vec<PortRequest>, String> {
    let (ports, protocol) = with_protocol(text)?;
    let (host_text, container_text) = ports.rsplit_once(':').unwrap_or(("", ports));
    let container = range(container_text)?;
    let (host_ip, host) = host_part(host_text)?;

    let count = container.len();
    if count > MAX_PORTS {
        return Err(too_many_ports(count));
    }
    if let Some(host) = &host
        && count > 1
        && host.len() != count
    {
        return Err(format!(
            "port ranges differ in size: {} on the host, {count} in the container",
            host.len()
        ));
    }

    let mut requests = Vec::new();
    for (offset, container_port) in container.enumerate() {
        let host_port = host.clone().and_then(|mut ports| ports.nth(offset));
        // As in Docker, a single container port gets any free host port in the range.
        let host_port_last = match &host {
            Some(host) if count == 1 && host.len() > 1 => Some(*host.end()),
            _ => None,
        };
        requests.push(PortRequest { host_ip, host_port, host_port_last, container_port, protocol });
    }
    Ok(requests)
}

/// Parses the text before the container port into a host address and host ports. Each is `None` if
/// it is omitted, and port 0 counts as omitted.
fn host_part(text: &str) -> Result<(Option<IpAddr>, Option<RangeInclusive<u16>>), String> {
    let is_address = text.contains('.') || text.starts_with('[');
    let (ip_text, ports_text) = match text.rsplit_once(':') {
        // A colon inside a bracketed IPv6 address is not a separator.
        Some(parts) if !text.ends_with(']') => parts,
        _ if is_address => (text, ""),
        _ => ("", text),
    };

    let ip = if ip_text.is_empty() { None } else { Some(host_address(ip_text)?) };
    let ports = match ports_text {
        "" | "0" => None,
        _ => Some(range(ports_text)?),
    };
    Ok((ip, ports))
}

/// Parses an IPv4 address, or an IPv6 address in brackets.
fn host_address(text: &str) -> Result<IpAddr, String> {
    match text.strip_circumfix('[', ']') {
        Some(v6) => address(v6),
        None if text.contains(':') => Err(format!("an IPv6 address needs brackets: [{text}]")),
        None => address(text),
    }
}

fn range(text: &str) -> Result<RangeInclusive<u16>, String> {
    Ok(text.parse::<PortSpan>()?.numbers())
}

/// Parses `auto`, `none`, or a comma-separated list of addresses.
pub(crate) fn vip(text: &str) -> Result<Vip, String> {
    match parse::trim(text).to_ascii_lowercase().as_str() {
        "auto" => Ok(Vip::Auto),
        "none" => Ok(Vip::None),
        _ => {
            let addresses = text.split(',').map(address);
            let addresses = addresses.collect::<Result<Vec<_>, _>>();
            addresses
                .map(Vip::Addresses)
                .map_err(|why| format!("{why}: expected auto, none or IP addresses"))
        }
    }
}

/// Parses an HTTP header written as `NAME:VALUE`, and converts the name to lower case.
pub(crate) fn header(text: &str) -> Result<(String, String), String> {
    match text.split_once(':') {
        Some((name, value)) if !name.trim().is_empty() => {
            Ok((name.trim().to_ascii_lowercase(), value.trim().to_owned()))
        }
        _ => Err(format!("invalid header {text:?}: expected NAME:VALUE, such as Host:web.example")),
    }
}

#[cfg(test)]
mod tests {
    use weft_model::{HttpProbe, Probe, Publication};

    use super::*;

    /// Parses `text` and formats each request as `IP HOST-LAST CONTAINER/PROTOCOL`.
    fn requests_of(text: &str) -> Result<Vec<String>, String> {
        let shown = |request: PortRequest| {
            let ip = request.host_ip.map_or_else(|| "*".into(), |ip| ip.to_string());
            let host = request.host_port.map_or_else(|| "?".into(), |port| port.to_string());
            let last = request.host_port_last.map_or_default(|last| format!("-{last}"));
            format!("{ip} {host}{last} {}/{}", request.container_port, request.protocol)
        };
        port_requests(text).map(|requests| requests.into_iter().map(shown).collect())
    }

    #[test]
    fn container_ports_use_docker_syntax() {
        for (text, expected) in [
            ("80", &["* ? 80/tcp"][..]),
            ("8080:80", &["* 8080 80/tcp"]),
            ("8080:80/udp", &["* 8080 80/udp"]),
            ("127.0.0.1:8080:80", &["127.0.0.1 8080 80/tcp"]),
            ("127.0.0.1::80", &["127.0.0.1 ? 80/tcp"]),
            ("127.0.0.1:0:80", &["127.0.0.1 ? 80/tcp"]),
            ("[::1]:8080:80/TCP", &["::1 8080 80/tcp"]),
            ("[::1]::80", &["::1 ? 80/tcp"]),
            ("7000-7002:80", &["* 7000-7002 80/tcp"]),
            ("7000-7001:80-81", &["* 7000 80/tcp", "* 7001 81/tcp"]),
            ("80-81/udp", &["* ? 80/udp", "* ? 81/udp"]),
        ] {
            assert_eq!(
                requests_of(text).as_deref(),
                Ok(&expected.iter().map(|s| s.to_string()).collect::<Vec<_>>()[..]),
                "{text}"
            );
        }
        for bad in
            ["", ":", "0", "65536", "80/sctp", "81-80", "1-3:1-2", "::1:80:80", "host:80:80", "80:"]
        {
            assert!(requests_of(bad).is_err(), "{bad}: {:?}", requests_of(bad));
        }
        assert_eq!(requests_of("1-1024:1-1024").map(|requests| requests.len()), Ok(1024));
        let refused = requests_of("1-65535").unwrap_err();
        assert!(refused.contains("65535") && refused.contains("1024"), "{refused}");
    }

    #[test]
    fn publication_parses_short_and_long_form() {
        let read = |text: &str| {
            publication(text).map(|publication| {
                let Publication { protocol, port, target, mode, source, .. } = publication;
                format!("{port}:{target}/{protocol} {mode:?} {source:?} {:?}", publication.host_ip)
            })
        };
        assert_eq!(read("8080:80").unwrap(), "8080:80/tcp Ingress Preserve None");
        assert_eq!(read("53/udp").unwrap(), "53:53/udp Ingress Preserve None");
        assert_eq!(
            read("published=8080,target=80,mode=host,source=snat,host-ip=192.0.2.1").unwrap(),
            "8080:80/tcp Host Snat Some(192.0.2.1)"
        );
        for bad in ["", "a:b", "published=8080", "target=80,mode=x", "target=80,colour=red"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn service_port_maps_to_target_port() {
        let read = |text: &str| {
            service_port(text).map(|p| (p.port.get(), p.target.get(), p.protocol.as_str()))
        };
        assert_eq!(read("80"), Ok((80, 80, "tcp")));
        assert_eq!(read("80:8080"), Ok((80, 8080, "tcp")));
        assert_eq!(read("53/udp"), Ok((53, 53, "udp")));
        assert!(read("80:").is_err() && read("0").is_err() && read("80/icmp").is_err());
    }

    #[test]
    fn health_checks_and_headers_parse() {
        let port = NonZeroU16::new(80).unwrap();
        assert_eq!(probe("tcp:80"), Ok(Probe::Tcp { port }));
        let http = |path: &str| Probe::Http(HttpProbe::new(port, path.into()));
        let https = HttpProbe { tls: true, ..HttpProbe::new(port, "/up".into()) };
        assert_eq!(probe("https:80/up"), Ok(Probe::Http(https)));
        assert_eq!(header("Host: a:80"), Ok(("host".into(), "a:80".into())));
        assert!(header("Host").is_err() && header(": x").is_err());
        assert_eq!(probe("http:80/health?x=1"), Ok(http("/health?x=1")));
        assert_eq!(probe("http:80"), Ok(http("/")));
        assert_eq!(probe("engine"), Ok(Probe::Engine));
        let command = ["up", "-e", "/run/up"].map(String::from).into();
        assert_eq!(probe("exec:up -e  /run/up"), Ok(Probe::Exec { command }));
        for bad in ["", "tcp", "tcp:0", "http:x/", "exec:", "exec: ", "exec:/bin/up", "icmp:1"] {
            assert!(probe(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn vip_parses_auto_none_and_addresses() {
        assert_eq!(vip("auto"), Ok(Vip::Auto));
        assert_eq!(vip("none"), Ok(Vip::None));
        let both = ["10.1.0.100", "fd00::100"].map(|ip| ip.parse().unwrap());
        assert_eq!(vip("10.1.0.100,fd00::100"), Ok(Vip::Addresses(both.into())));
        assert!(vip("some").is_err());
    }
}
