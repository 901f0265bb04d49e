//! Finds the external networks and volumes that a host must get, and refuses one that no host has.
//!
//! Such a name is often a typo. Compose would report it only when it starts the services, which is
//! after they have stopped and their data has moved.

use anyhow::{bail, ensure};
use weft_executor::protocol::docker::NetworkDriver;
use weft_host::container::engine::is_anonymous_volume;
use weft_shell::command;

use super::{placement::advice_as_error, release::Release};
use crate::{
    deploy::facts::host::Host,
    place::{layout::Layout, placement::Placement},
    read::{
        hosts,
        project::{Project, Service, Volume},
    },
    review::drivers,
};

/// Fails unless `host` has or gets the external networks and volumes of its new containers. Reads
/// the host's own configuration, in which its `.env` can have changed their names.
pub(crate) fn check(release: &Release<'_>, host: &Host) -> anyhow::Result<()> {
    let placement = release.placement;
    let project = &release.facts.views.of(host.id).project;
    let creations = creations(placement, &host.member);
    for name in &release.workload.created[&host.id] {
        if let Some(service) = placement.layout.project.services.get(name) {
            check_service(placement.layout, service)?;
        }

        let service = &project.services[name];
        for network in project.networks_of(service).filter(|network| network.external) {
            let is_created = creations.iter().any(|creation| creation.is_network(&network.name));
            ensure!(
                is_created || host.networks.contains(&network.name),
                "{name} needs the external network {}, which {} lacks; correct the name, or create it there",
                network.name,
                host.name
            );
        }
        for volume in external_volumes(project, service) {
            let is_created = creations.contains(&Creation::Volume(volume.name.clone()));
            ensure!(
                is_created || host.volumes.contains_key(&volume.name),
                "{name} needs the external volume {}, which {} lacks; correct the name, or create it there",
                volume.name,
                host.name
            );
        }
    }
    Ok(())
}

#[derive(Eq, PartialEq)]
pub(crate) enum Creation {
    Network { name: String, driver: NetworkDriver },
    Volume(String),
}

impl Creation {
    fn is_network(&self, wanted: &str) -> bool {
        matches!(self, Self::Network { name, .. } if name == wanted)
    }
}

/// Lists the external networks and volumes that only other hosts have. Compose requires them all,
/// even on a host whose services do not use them.
pub(crate) fn creations(placement: &Placement<'_>, host: &hosts::Host) -> Vec<Creation> {
    if !host.part.docker {
        return Vec::new();
    }
    let project = placement.layout.project;
    let mut creations = Vec::new();

    for network in project.networks.values().filter(|network| network.external) {
        let name = network.name.as_str();
        if host.driver_of(name).is_some() {
            continue;
        }
        let driver = match placement.hosts.iter().find_map(|other| other.driver_of(name)) {
            Some("weft") => NetworkDriver::Weft,
            Some(_) => NetworkDriver::Bridge,
            None => continue,
        };
        creations.push(Creation::Network { name: name.into(), driver });
    }

    for volume in project.volumes.values().filter(|volume| volume.external) {
        let exists = placement.hosts.iter().any(|other| other.part.volumes.contains(&volume.name));
        if exists && !host.part.volumes.contains(&volume.name) {
            creations.push(Creation::Volume(volume.name.clone()));
        }
    }
    creations
}

fn check_service(layout: &Layout<'_>, service: &Service) -> anyhow::Result<()> {
    let project = layout.project;
    if let Some(key) = service.networks.keys().find(|key| layout.is_missing(key)) {
        return Err(advice_as_error(&drivers::missing_network(project, key)));
    }

    for volume in external_volumes(project, service) {
        if !layout.state.hosts.iter().any(|host| may_have(host, volume)) {
            let name = &volume.name;
            let create = command!("docker volume create {}", name);
            bail!(
                "no host has the external volume {name}; correct the name, or run `{create}` with \
                 any options that it needs"
            );
        }
    }
    Ok(())
}

fn external_volumes<'a>(
    project: &'a Project,
    service: &'a Service,
) -> impl Iterator<Item = &'a Volume> {
    let volumes = service.volumes.iter().filter_map(|mount| project.volume_of(mount));
    volumes.filter(|volume| volume.external)
}

/// Returns whether the host has the volume, or would not have listed it. In the second case, the
/// advice to create the volume could hide that host's data behind an empty copy.
fn may_have(host: &hosts::Host, volume: &Volume) -> bool {
    let would_be_listed = host.part.docker && !is_anonymous_volume(&volume.name);
    host.part.volumes.contains(&volume.name) || !would_be_listed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        fixture::{cluster, project, store},
        read::host_state::HostState,
    };

    #[test]
    fn external_volume_must_exist_on_some_host() {
        assert!(check_store(&cluster(["", "", "weft db"])).is_ok());

        let refusal = check_store(&cluster(["", "", ""])).unwrap_err().to_string();
        assert!(refusal.contains("`docker volume create p_data`"), "{refusal}");
    }

    #[test]
    fn host_without_a_listing_may_have_the_volume() {
        let mut state = cluster(["", "", ""]);
        state.hosts[2].part.docker = false;

        assert!(check_store(&state).is_ok());
    }

    #[test]
    fn any_host_may_have_an_adopted_anonymous_volume() {
        let volume = Volume { name: "0a".repeat(32), external: true, ..Volume::default() };

        assert!(may_have(&cluster(["", "", ""]).hosts[0], &volume));
    }

    fn check_store(state: &HostState) -> anyhow::Result<()> {
        let mut project = project(json!({"db": store()}));
        project.volumes.get_mut("data").unwrap().external = true;
        check_service(&Layout::new(&project, state, ""), &project.services["db"])
    }
}
