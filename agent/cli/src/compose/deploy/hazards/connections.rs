//! Finds the containers outside the project that lose a service when it leaves their host.
//! Performs no I/O.

use super::Hazard;
use crate::{
    common::output::join_with_and,
    compose::{
        deploy::{container::Container, host::Host},
        place::placement::Placement,
    },
};

pub(super) fn cut_neighbours(placement: &Placement<'_>, host: &Host<'_>) -> Vec<Hazard> {
    let mut hazards = Vec::new();
    for name in host.services_where(Container::is_running) {
        let Some(service) = placement.layout.project.services.get(&name) else { continue };
        if !placement.leaves(&name, host.member) {
            continue;
        }

        hazards.extend(bridge_neighbours(placement, host, &name));
        if service.has_traefik_labels() {
            hazards.extend(socket_proxy(placement, host, &name));
        }
    }
    hazards
}

/// Reports the containers that share only networks of this host with the service `name`.
fn bridge_neighbours(placement: &Placement<'_>, host: &Host<'_>, name: &str) -> Vec<Hazard> {
    let layout = placement.layout;
    let spanning = layout.weft_networks(name);

    let mut hazards = Vec::new();
    for network in layout.project.networks_of(&layout.project.services[name]) {
        let network = &network.name;
        let is_bridge =
            host.member.driver_of(network) == Some("bridge") && !spanning.contains(network);
        let neighbours = Vec::from_iter(host.containers.iter().filter(|container| {
            container.is_running()
                && container.project() != layout.project.name
                && container.networks.contains(network)
                && container.networks.is_disjoint(&spanning)
        }));

        if is_bridge && !neighbours.is_empty() {
            hazards.push(Hazard {
                problem: format!(
                    "{name} will lose its connection to {} on {}, because the bridge network {network} \
                     does not span hosts.",
                    join_with_and(neighbours.into_iter().map(Container::name)),
                    host.name
                ),
                remedy: format!("Keep {name} on {}, or move them all to a weft network.", host.name),
                needs_consent: true,
            });
        }
    }
    hazards
}

/// Reports a container that may find the service `name` by its labels, through Docker's socket.
fn socket_proxy(placement: &Placement<'_>, host: &Host<'_>, name: &str) -> Option<Hazard> {
    let project = placement.layout.project;
    let networks =
        Vec::from_iter(project.networks_of(&project.services[name]).map(|network| &network.name));
    let proxy = host.containers.iter().find(|container| {
        let has_socket =
            container.mounts.iter().any(|mount| mount.source.ends_with("/run/docker.sock"));
        let moves_along = container.belongs_to(&project.name)
            && placement.record.services.get(container.service())
                == placement.record.services.get(name);
        container.is_running()
            && has_socket
            && !moves_along
            && networks.iter().any(|network| container.networks.contains(*network))
    })?;

    Some(Hazard {
        problem: format!(
            "{} on {} reads Docker's socket, so it will no longer see the Traefik labels of {name}.",
            proxy.name(),
            host.name
        ),
        remedy: "If it is your proxy, give it weft's Docker API: see `weft network update --docker-api`."
            .into(),
        needs_consent: true,
    })
}
