//! Finds the containers that lose a service when it leaves their host.
//! Performs no I/O.

use weft_terminal::output::join_with_and;

use super::Hazard;
use crate::{
    deploy::facts::{container::Container, host::Host},
    place::placement::Placement,
};

pub(crate) fn cut_neighbours(placement: &Placement<'_>, host: &Host) -> Vec<Hazard> {
    let mut hazards = Vec::new();
    for name in host.services_where(Container::is_running) {
        if !placement.record.services.contains_key(&name) {
            continue;
        }
        if placement.leaves(&name, &host.member) {
            hazards.extend(bridge_neighbours(placement, host, &name));
        }
        if placement.layout.project.has_proxy_settings(&name) {
            hazards.extend(socket_proxy(placement, host, &name));
        }
    }
    hazards
}

/// Reports the containers that share only networks of this host with the service `name`.
fn bridge_neighbours(placement: &Placement<'_>, host: &Host, name: &str) -> Vec<Hazard> {
    let layout = placement.layout;
    let spanning = layout.weft_networks(name);

    let mut hazards = Vec::new();
    for network in layout.project.networks_of(&layout.project.services[name]) {
        let network = &network.name;
        let is_bridge =
            host.member.driver_of(network) == Some("bridge") && !spanning.contains(network);
        let neighbours: Vec<_> = host
            .containers
            .iter()
            .filter(|container| {
                container.is_running()
                    && container.project() != layout.project.name
                    && container.networks.contains(network)
                    && container.networks.is_disjoint(&spanning)
            })
            .collect();

        if is_bridge && !neighbours.is_empty() {
            let problem = format!(
                "{name} will lose its connection to {} on {}, because the bridge network {network} \
                 does not span hosts.",
                join_with_and(neighbours.into_iter().map(Container::name)),
                host.name
            );
            let remedy =
                format!("Keep {name} on {}, or move them all to a weft network.", host.name);
            hazards.push(Hazard::needing_consent(problem, remedy));
        }
    }
    hazards
}

/// Reports a container that may find the service `name` through Docker's socket, and that will no
/// longer share a host with it.
fn socket_proxy(placement: &Placement<'_>, host: &Host, name: &str) -> Option<Hazard> {
    let project = placement.layout.project;
    let networks: Vec<_> =
        project.networks_of(&project.services[name]).map(|network| &network.name).collect();
    let proxy = host.containers.iter().find(|container| {
        let has_socket =
            container.mounts.iter().any(|mount| mount.source.ends_with("/run/docker.sock"));
        let own_hosts = placement
            .record
            .services
            .get(container.service())
            .filter(|_| container.belongs_to(&project.name));
        let is_separated = match own_hosts {
            Some(hosts) => {
                let is_moved = placement.is_moved(name) || placement.is_moved(container.service());
                is_moved && hosts.is_disjoint(&placement.record.services[name])
            }
            None => placement.leaves(name, &host.member),
        };
        container.is_running()
            && has_socket
            && is_separated
            && networks.iter().any(|network| container.networks.contains(*network))
    })?;

    let problem = format!(
        "{} reads Docker's socket, so it will no longer find {name} on another host.",
        proxy.name()
    );
    let remedy = "If it is your proxy, keep them together, or give it weft's Docker API: see `weft network update --docker-api`.";
    Some(Hazard::needing_consent(problem, remedy))
}
