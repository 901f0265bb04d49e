//! Checks the published and exposed ports of a Compose project. Performs no I/O.

use std::{collections::BTreeSet, net::IpAddr};

use weft_control::services::labels::ServiceLabels;
use weft_model::{CollectTree as _, Family, PortRange, command};

use super::{
    advice::{Advice, Level, WRITE, some},
    project::{Network, Project, Service},
    surroundings::Surroundings,
};

pub(super) fn check(project: &Project, surroundings: &Surroundings) -> Vec<Advice> {
    let (mut all, mut without_ipv6) = (Vec::new(), Vec::new());
    for (name, service) in project.services() {
        let networks = Vec::from_iter(project.networks_of(service).filter(|it| !it.internal));
        let is_public =
            networks.iter().all(|it| surroundings.binding_of(it).is_none_or(|it| it == "0.0.0.0"));
        if !project.is_spread() {
            all.extend(bound_ports(name, service));
            all.extend(
                networks
                    .first()
                    .filter(|it| is_public && surroundings.is_weft(it))
                    .and_then(|it| label_for(name, service, it)),
            );
        }
        all.extend(forbidden_label(name, service, &networks, surroundings));
        all.extend(unlisted_port(project, name, surroundings));
        let has_ipv6 = |it: &&Network| {
            it.enable_ipv6
                || surroundings
                    .in_cluster(it)
                    .is_some_and(|it| it.network.pool(Family::V6).is_some())
        };
        let is_dual = service.ports.iter().any(|it| is_public && it.host_ip.is_empty());
        without_ipv6.extend(
            (is_dual && !networks.is_empty() && !networks.iter().any(has_ipv6)).then_some(name),
        );
    }
    if surroundings.has_public_ipv6 && !without_ipv6.is_empty() {
        let problem = format!(
            "this host has a public IPv6 address, but on a weft network without IPv6, the ports of {} \
             refuse the IPv6 visitors that Docker's proxy serves",
            some(&without_ipv6)
        );
        let remedy = "set `enable_ipv6: true` on the network, or create an external one with --ipv6, and let the server listen on IPv6";
        all.push(Level::Note.advice("published-port", &without_ipv6, problem, remedy));
    }
    all
}

/// Returns the label that Traefik needs, because Docker lists no ports where weft is the gateway. Its
/// value is the lowest exposed port, if that is known.
pub(super) fn traefik_label(
    project: &Project,
    name: &str,
    surroundings: &Surroundings,
) -> Option<(String, Option<u16>)> {
    let service = &project.services[name];
    let settings =
        Vec::from_iter(service.labels.keys().filter_map(|key| key.strip_prefix("traefik.")));
    let is_off = service
        .labels
        .get("traefik.enable")
        .is_some_and(|it| !["1", "t", "true"].contains(&&*it.to_lowercase()));
    let has_port = settings.iter().any(|it| {
        [".server.port", ".server.url"].iter().any(|end| it.to_lowercase().ends_with(end))
    });
    let is_served = project
        .networks_of(service)
        .filter_map(|it| surroundings.in_cluster(it))
        .any(|it| it.settings.docker_api.is_some());
    if settings.is_empty() || service.networks.is_empty() || is_off || has_port || is_served {
        return None;
    }
    let has = |kind: &&str| settings.iter().any(|it| it.starts_with(kind));
    let kind = ["http", "tcp", "udp"].into_iter().find(has).unwrap_or("http");
    let named = settings
        .iter()
        .find_map(|it| it.strip_prefix(kind)?.strip_prefix(".services.")?.split('.').next());
    let default = format!("{name}-{}", project.name).replace(['_', '.'], "-");
    let exposed = service
        .expose
        .iter()
        .filter_map(|it| it.to_string().trim_matches('"').split(['/', '-']).next()?.parse().ok());
    let port =
        exposed.chain(service.ports.iter().map(|it| it.target)).min().filter(|_| service.has_image);
    Some((
        format!("traefik.{kind}.services.{}.loadbalancer.server.port", named.unwrap_or(&default)),
        port,
    ))
}

fn unlisted_port(project: &Project, name: &str, surroundings: &Surroundings) -> Option<Advice> {
    let (label, port) = traefik_label(project, name, surroundings)?;
    let problem = format!(
        "Traefik cannot find the port of {name}, because Docker lists no ports where weft is the gateway"
    );
    let remedy = port.map_or_else(
        || format!("add the label {label}=PORT, or pull the image and {WRITE}"),
        |port| format!("{WRITE}, or add the label {label}={port}"),
    );
    Some(Level::Problem.advice("unsupported", &[name], problem, remedy))
}

/// Reports a `weft.publish` label that is invalid, or that none of the service's networks allows.
fn forbidden_label(
    name: &str,
    service: &Service,
    networks: &[&Network],
    surroundings: &Surroundings,
) -> Option<Advice> {
    let published = match ServiceLabels::parse(&service.labels) {
        Ok(labels) => labels?.published,
        Err((key, why)) => {
            let problem = format!("the label {key} of {name} is invalid: {why}");
            return Some(Level::Problem.advice(
                "unsupported",
                &[name],
                problem,
                "correct or remove it",
            ));
        }
    };
    let allows = |network: &Network, range: &PortRange| {
        surroundings
            .in_cluster(network)
            .map_or(network.external, |it| range.is_within(&it.settings.label_ports))
    };
    let closed = Vec::from_iter(
        published
            .iter()
            .map(PortRange::of)
            .filter(|range| !networks.iter().any(|it| allows(it, range))),
    );
    let network = networks.first().filter(|_| !closed.is_empty())?;
    let closed = Vec::from_iter(closed.iter().map(ToString::to_string));
    let problem = format!(
        "network {} does not let the label weft.publish of {name} open {}",
        network.name,
        some(&closed)
    );
    Some(Level::Problem.advice("published-port", &[name], problem, permission(network, &closed)))
}

/// Reports the ports on one host address. The label `weft.publish` would open them on all hosts.
fn bound_ports(name: &str, service: &Service) -> Option<Advice> {
    let ports = service.ports.iter().filter_map(|port| {
        let address = match port.address().filter(|ip| !ip.is_loopback())? {
            IpAddr::V4(ip) => ip.to_string(),
            IpAddr::V6(ip) => format!("[{ip}]"),
        };
        let published = port.published.as_deref().unwrap_or_default();
        Some(format!("{address}:{published}:{}/{}", port.target, port.protocol))
    });
    let ports: Vec<_> = ports.collect();
    let problem =
        format!("{name} publishes {}, which works only on a host with that address", some(&ports));
    let remedy = format!("run {name} only there, or set the address with a variable on each host");
    (!ports.is_empty()).then(|| Level::Note.advice("published-port", &[name], problem, remedy))
}

/// Suggests the label for a service's public ports. It has no form for one free port out of a range.
fn label_for(name: &str, service: &Service, network: &Network) -> Option<Advice> {
    let open =
        service.ports.iter().filter(|port| port.address().is_none() && port.protocol != "sctp");
    let open = open.filter_map(|it| {
        Some((
            it.protocol == "udp",
            it.published.as_ref()?.parse::<u32>().ok()?,
            u32::from(it.target),
        ))
    });
    let mut runs: Vec<((bool, u32, u32), u32)> = Vec::new();
    for port in open.filter(|it| it.1 > 0).collect_tree::<BTreeSet<_>>() {
        match runs.last_mut() {
            Some(((is_udp, from, to), length))
                if from == to && port == (*is_udp, *from + *length, *to + *length) =>
            {
                *length += 1
            }
            _ => runs.push((port, 1)),
        }
    }
    let texts = runs.into_iter().map(|((is_udp, from, to), length)| {
        let suffix = if is_udp { "/udp" } else { "" };
        let range = format!("{from}-{}{suffix}", from + length - 1);
        if length == 1 {
            (format!("{from}:{to}{suffix}"), format!("{from}{suffix}"))
        } else {
            (range.clone(), range)
        }
    });
    let (ports, allowed): (Vec<_>, Vec<_>) = texts.unzip();
    let label = ports.join(" ");
    ServiceLabels::parse(&[("weft.publish".into(), label.clone())].into()).ok()??;
    let problem = format!("{name} publishes {} only on the hosts that run it", some(&ports));
    let remedy = format!(
        "to accept connections on every host, replace those ports with the label \
         `weft.publish: \"{label}\"`, and {}",
        permission(network, &allowed)
    );
    Some(Level::Note.advice("published-port", &[name], problem, remedy))
}

fn permission(network: &Network, ports: &[String]) -> String {
    let when = if network.external { "" } else { " once the network exists" };
    format!(
        "run `{}`{when}",
        command!(
            "weft network update {} --label-ports-add {}",
            network.cluster_name(),
            ports.join(",")
        )
    )
}
