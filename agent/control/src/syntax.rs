//! Parsers for published ports, health checks and durations, which the command line and container
//! labels share.
//!
//! Every host parses the labels of all containers, and all hosts must get the same result. New
//! syntax in a label may therefore be accepted only once every node runs a protocol that has it.

use std::{collections::BTreeSet, net::IpAddr, num::NonZeroU16, time::Duration};

use weft_model::{
    HttpProbe, PortSpan, Prefer, Probe, Protocol, Publication, PublishMode, Source,
    parse::{self, keyword},
};

/// Parses the syntax of `docker service create --publish`: `[PORT:]TARGET[/PROTOCOL]` or
/// `target=80,published=8080,protocol=tcp,mode=host`. weft adds the keys `host-ip`, `source`,
/// `proxy-protocol` and the repeatable `allow-from`. Each port may be a range `FIRST-LAST`.
pub fn publication(text: &str) -> Result<Publication, String> {
    if text.contains('=') {
        return long_publication(text);
    }
    let (ports, protocol) = with_protocol(text)?;
    let (port, target) = ports.split_once(':').unwrap_or((ports, ports));
    unset(protocol).with_ports(port.parse()?, target.parse()?)
}

/// Parses the `KEY=VALUE,…` form of a published port.
fn long_publication(text: &str) -> Result<Publication, String> {
    let mut port: Option<PortSpan> = None;
    let mut target = None;
    let mut publication = unset(Protocol::Tcp);
    let mut seen = BTreeSet::new();

    for pair in text.split(',') {
        let (key, value) =
            pair.split_once('=').ok_or("expected comma-separated KEY=VALUE pairs")?;
        let key = parse::trim(key).to_ascii_lowercase().replace('_', "-");
        if !seen.insert(key.clone()) && key != "allow-from" {
            return Err(format!("key {key:?} is specified more than once"));
        }

        match key.as_str() {
            "published" => port = Some(value.parse()?),
            "target" => target = Some(value.parse()?),
            "protocol" => publication.protocol = protocol(value)?,
            "mode" => publication.mode = mode(value)?,
            "source" => publication.source = source(value)?,
            "host-ip" => publication.host_ip = Some(address(value)?),
            "proxy-protocol" => publication.proxy_protocol = proxy_protocol(value)?,
            "allow-from" => {
                let range = value.parse().map_err(|error| format!("{error}"))?;
                let ranges = publication.allow_from.ranges().iter().copied().chain([range]);
                publication.allow_from =
                    weft_model::AllowFrom::new(ranges).map_err(|error| error.to_string())?;
            }
            _ => {
                return Err(format!(
                    "unknown key {key:?}: expected published, target, protocol, mode, \
                     host-ip, source, proxy-protocol or allow-from"
                ));
            }
        }
    }

    let target = target.ok_or("missing target=PORT")?;
    publication.with_ports(port.unwrap_or(target), target)
}

/// Returns a publication with the default settings, whose ports the caller sets.
fn unset(protocol: Protocol) -> Publication {
    Publication {
        protocol,
        port: NonZeroU16::MIN,
        target: NonZeroU16::MIN,
        mode: PublishMode::default(),
        host_ip: None,
        source: Source::default(),
        proxy_protocol: false,
        allow_from: Default::default(),
        count: NonZeroU16::MIN,
    }
}

/// Splits `TEXT[/PROTOCOL]`. The default protocol is TCP.
pub fn with_protocol(text: &str) -> Result<(&str, Protocol), String> {
    match text.rsplit_once('/') {
        Some((rest, name)) => Ok((rest, protocol(name)?)),
        None => Ok((text, Protocol::Tcp)),
    }
}

pub fn protocol(name: &str) -> Result<Protocol, String> {
    Ok(parse::protocol(name)?)
}

pub fn mode(name: &str) -> Result<PublishMode, String> {
    Ok(keyword("mode", name, &[("ingress", PublishMode::Ingress), ("host", PublishMode::Host)])?)
}

pub fn source(name: &str) -> Result<Source, String> {
    let choices =
        [("preserve", Source::Preserve), ("snat", Source::Snat), ("local", Source::Local)];
    Ok(keyword("source", name, &choices)?)
}

/// Parses a backend preference.
pub fn prefer(name: &str) -> Result<Prefer, String> {
    Ok(keyword("preference", name, &Prefer::ALL.map(|prefer| (prefer.as_str(), prefer)))?)
}

/// Parses a PROXY protocol version. Only version 2 is supported.
pub fn proxy_protocol(version: &str) -> Result<bool, String> {
    Ok(keyword("PROXY protocol version", version, &[("v2", true), ("2", true)])?)
}

/// Parses `tcp:80`, `http:80/path`, `https:443/path`, `exec:PROGRAM ARGUMENT…` or `engine`.
/// Arguments are split on whitespace, without shell quoting.
pub fn probe(text: &str) -> Result<Probe, String> {
    let remedy = "expected tcp:PORT, http:PORT/PATH, https:PORT/PATH, exec:PROGRAM or engine";
    let text = parse::trim(text);
    let parts = text.split_once(':').map(|(kind, rest)| (kind.to_ascii_lowercase(), rest));

    match parts.as_ref().map(|(kind, rest)| (kind.as_str(), *rest)) {
        None if text.eq_ignore_ascii_case("engine") => Ok(Probe::Engine),
        Some((_, rest)) if rest.starts_with("//") => Err(format!(
            "{remedy}, such as http:80/health; a check connects to each backend, so it takes no URL"
        )),
        Some(("tcp", port)) => Ok(Probe::Tcp { port: number(port)? }),
        Some((scheme @ ("http" | "https"), rest)) => {
            let (port, path) = match rest.find('/') {
                Some(at) => rest.split_at(at),
                None => (rest, "/"),
            };
            let probe = HttpProbe::new(number(port)?, path.into());
            Ok(Probe::Http(HttpProbe { tls: scheme == "https", ..probe }))
        }
        Some(("exec", command)) if !command.trim().is_empty() => {
            let command: Vec<String> = command.split_whitespace().map(String::from).collect();
            if command.first().is_some_and(|program| program.contains('/')) {
                Err("expected a program name without a path: each host runs only programs from \
                 its health check directory"
                    .into())
            } else {
                Ok(Probe::Exec { command })
            }
        }
        _ => Err(remedy.into()),
    }
}

/// Parses a duration into milliseconds.
pub fn milliseconds(text: &str) -> Result<u32, String> {
    let duration = duration_up_to(Duration::MAX, text)?;
    u32::try_from(duration.as_millis()).map_err(|_| "the maximum is 49 days".into())
}

/// Parses a duration of whole milliseconds, such as `500ms` or `1h30m`.
pub fn duration_up_to(max: Duration, text: &str) -> Result<Duration, String> {
    let text = parse::trim(text);
    let duration = humantime::parse_duration(text.trim_prefix('+'))
        .map_err(|_| "expected a number and a unit (ms, s, m, h or d), such as 30s")?;
    if duration.subsec_nanos() % 1_000_000 != 0 {
        return Err("expected a whole number of milliseconds".into());
    }
    if duration > max {
        return Err(format!("the maximum is {}", humantime::format_duration(max)));
    }
    Ok(duration)
}

pub fn number(text: &str) -> Result<NonZeroU16, String> {
    Ok(parse::port(text)?)
}

pub fn address(text: &str) -> Result<IpAddr, String> {
    Ok(parse::address(text)?)
}
