//! Checks the published and exposed ports of a Compose project. Performs no I/O.

use std::{collections::BTreeSet, net::IpAddr};

use weft_control::services::labels::ServiceLabels;
use weft_model::{CollectTree as _, Family, PortRange};
use weft_shell::command;
use weft_terminal::output::join_with_and;

use super::{
    advice::{Advice, Relevance},
    traefik,
};
use crate::read::{
    host_state::HostState,
    project::{Network, Port, Project, Service},
};

/// Reports the ports and port labels that behave differently on weft or on several hosts.
pub(super) fn check(project: &Project, state: &HostState) -> Vec<Advice> {
    let mut advice = Vec::new();
    let mut losing_ipv6 = Vec::new();

    for (name, service) in project.services() {
        // An internal network publishes no ports, so only the service's other networks matter.
        let networks = project.publishing_networks(service);
        let binds_all_addresses =
            !networks.is_empty() && networks.iter().all(|network| binds_everywhere(network, state));

        // These notes help to decide where a service runs, so omit them once weft's generated
        // file selects the hosts.
        if !project.is_spread() {
            advice.extend(bound_ports(name, service));
            if binds_all_addresses && state.is_weft(networks[0]) {
                advice.extend(suggest_label(name, service, networks[0], state));
            }
        }
        let forbidden = forbidden_label(name, service, &networks, state);
        advice.extend(forbidden.map(|advice| advice.relevant(Relevance::Unpublished)));
        advice.extend(traefik::check(project, name, state));

        if refuses_ipv6(project, service, state) {
            losing_ipv6.push(name);
        }
    }

    if state.has_public_ipv6 && !losing_ipv6.is_empty() {
        advice.push(refused_ipv6(&losing_ipv6));
    }
    advice
}

/// Returns whether a service's ports accept IPv6 clients on a Docker bridge, but not on weft.
///
/// Docker's proxy serves them for a port without a host address. weft needs a network with IPv6.
pub(crate) fn refuses_ipv6(project: &Project, service: &Service, state: &HostState) -> bool {
    let networks = project.publishing_networks(service);
    service.ports.iter().any(|port| port.host_ip.is_empty())
        && !networks.is_empty()
        && networks
            .iter()
            .all(|network| binds_everywhere(network, state) && !has_ipv6(network, state))
}

fn binds_everywhere(network: &Network, state: &HostState) -> bool {
    matches!(state.binding_of(network), None | Some("0.0.0.0"))
}

fn has_ipv6(network: &Network, state: &HostState) -> bool {
    network.enable_ipv6
        || state.in_cluster(network).is_some_and(|status| status.network.pool(Family::V6).is_some())
}

fn refused_ipv6(services: &[&str]) -> Advice {
    let problem = format!(
        "this host has a public IPv6 address, but on a weft network without IPv6, the ports of {} \
         refuse the IPv6 visitors that Docker's proxy serves",
        join_with_and(services)
    );
    let remedy = "set `enable_ipv6: true` on the network, or create an external one with --ipv6, \
                  and let the server listen on IPv6";
    Advice::note("published-port", services, problem, remedy).relevant(Relevance::Never)
}

/// Reports a `weft.publish` label that is invalid, or that none of the service's networks allows.
fn forbidden_label(
    name: &str,
    service: &Service,
    networks: &[&Network],
    state: &HostState,
) -> Option<Advice> {
    let published = match ServiceLabels::parse(&service.labels) {
        Ok(Some(labels)) => labels.published,
        Ok(None) => return None,
        Err((key, why)) => {
            let problem = format!("the label {key} of {name} is invalid: {why}");
            return Some(Advice::problem("unsupported", &[name], problem, "correct or remove it"));
        }
    };

    let forbidden: Vec<_> = published
        .iter()
        .map(PortRange::of)
        .filter(|range| !networks.iter().any(|network| allows_label(network, range, state)))
        .map(|range| range.to_string())
        .collect();
    if forbidden.is_empty() {
        return None;
    }

    let network = networks.first()?;
    let problem = format!(
        "network {} does not let the label weft.publish of {name} open {}",
        network.name,
        join_with_and(&forbidden)
    );
    Some(Advice::problem(
        "published-port",
        &[name],
        problem,
        permission(network, &forbidden, state),
    ))
}

/// Returns whether the network lets a `weft.publish` label open the ports in `range`.
fn allows_label(network: &Network, range: &PortRange, state: &HostState) -> bool {
    match state.in_cluster(network) {
        Some(status) => range.is_within(&status.settings.label_ports),
        // The cluster lacks the network. If Compose creates it, it will allow no ports. If it is
        // external, its settings are unknown, so assume that it allows them.
        None => network.external,
    }
}

/// Reports the ports that are bound to a specific host address other than loopback, because other
/// hosts lack that address.
fn bound_ports(name: &str, service: &Service) -> Option<Advice> {
    let mut ports = Vec::new();
    for port in &service.ports {
        match port.address().filter(|ip| !ip.is_loopback()) {
            Some(IpAddr::V4(ip)) => ports.push(format!("{ip}:{}", port.mapping())),
            Some(IpAddr::V6(ip)) => ports.push(format!("[{ip}]:{}", port.mapping())),
            None => {}
        }
    }
    if ports.is_empty() {
        return None;
    }

    let ports = join_with_and(ports);
    let problem = format!("{name} publishes {ports}, which works only on a host with that address");
    let remedy = format!("run {name} only there, or set the address with a variable on each host");
    Some(Advice::note("published-port", &[name], problem, remedy))
}

/// Returns whether the label `weft.publish` could replace a service's ports. A service that has the
/// label keeps its other ports on purpose.
pub(crate) fn could_use_label(service: &Service) -> bool {
    !service.labels.contains_key("weft.publish") && !PortRun::merge(&service.ports).is_empty()
}

/// Suggests the label `weft.publish` for a service's public ports, if it would be valid.
fn suggest_label(
    name: &str,
    service: &Service,
    network: &Network,
    state: &HostState,
) -> Option<Advice> {
    let runs = PortRun::merge(&service.ports);
    let entries: Vec<_> = runs.iter().map(PortRun::label_entry).collect();
    let label = entries.join(" ");
    let labels = [("weft.publish".into(), label.clone())].into();
    if !could_use_label(service) || !matches!(ServiceLabels::parse(&labels), Ok(Some(_))) {
        return None;
    }

    let mut closed_ports: Vec<_> = runs.iter().map(PortRun::host_ports).collect();
    if let Some(status) = state.in_cluster(network) {
        let allowed = &status.settings.label_ports;
        closed_ports
            .retain(|ports| !ports.parse().is_ok_and(|range: PortRange| range.is_within(allowed)));
    }

    let problem =
        format!("{name} publishes {} only on the hosts that run it", join_with_and(entries));
    let mut remedy = format!(
        "to accept connections on every host, replace those ports with the label \
         `weft.publish: \"{label}\"`"
    );
    if !closed_ports.is_empty() {
        remedy += &format!(", and {}", permission(network, &closed_ports, state));
    }
    Some(Advice::note("published-port", &[name], problem, remedy))
}

/// Returns the remedy that lets labels open `ports`.
fn permission(network: &Network, ports: &[String], state: &HostState) -> String {
    let update = command!(
        "weft network update {} --label-ports-add {}",
        network.cluster_name(),
        ports.join(",")
    );
    let exists = network.external || state.in_cluster(network).is_some();
    let when = if exists { "" } else { " once the network exists" };
    format!("run `{update}`{when}")
}

/// A run of consecutive ports, which becomes one entry of the `weft.publish` label.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct PortRun {
    /// `/udp`, or nothing for TCP.
    suffix: &'static str,
    published: u32,
    target: u32,
    length: u32,
}

impl PortRun {
    /// Restores the ranges that Compose has expanded to single ports.
    fn merge(ports: &[Port]) -> Vec<Self> {
        let sorted: BTreeSet<_> = ports.iter().filter_map(Self::single).collect_tree();
        let mut runs: Vec<Self> = Vec::new();
        for port in sorted {
            match runs.last_mut() {
                Some(run) if run.is_continued_by(&port) => run.length += 1,
                _ => runs.push(port),
            }
        }
        runs
    }

    /// Converts a port to a run of length one. Returns `None` if the label cannot express the port:
    /// it has no fixed host port, is bound to an address, or uses SCTP.
    fn single(port: &Port) -> Option<Self> {
        let published = port.published.as_ref()?.parse().ok()?;
        if published == 0 || port.address().is_some() || port.protocol == "sctp" {
            return None;
        }
        let suffix = if port.protocol == "udp" { "/udp" } else { "" };
        Some(Self { suffix, published, target: port.target.into(), length: 1 })
    }

    /// Returns whether `next` extends this run. A range in the label cannot translate ports, so the
    /// host port must equal the container port in both.
    fn is_continued_by(&self, next: &Self) -> bool {
        let are_untranslated = self.published == self.target && next.published == next.target;
        self.suffix == next.suffix
            && are_untranslated
            && next.published == self.published + self.length
    }

    fn label_entry(&self) -> String {
        match self.length {
            1 => format!("{}:{}{}", self.published, self.target, self.suffix),
            _ => self.host_ports(),
        }
    }

    fn host_ports(&self) -> String {
        match self.length {
            1 => format!("{}{}", self.published, self.suffix),
            length => format!("{}-{}{}", self.published, self.published + length - 1, self.suffix),
        }
    }
}
