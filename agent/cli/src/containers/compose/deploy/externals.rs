//! Refuses a deployment that needs an external network or volume that no host has.
//!
//! The name is often a typo. Compose would report it only when it starts the services, which is
//! after they have stopped and their data has moved.

use anyhow::bail;
use weft_model::command;

use super::advice_as_error;
use crate::containers::compose::{
    drivers,
    hosts::Host,
    program::Program,
    project::{Service, Volume},
    spread::layout::Layout,
};

/// Checks each service that will start. One in a disabled profile starts only if it already runs.
pub(super) fn refuse_missing(layout: &Layout<'_>, program: &Program) -> anyhow::Result<()> {
    for (name, service) in layout.project.services() {
        let Err(refusal) = check_service(layout, service) else { continue };

        let is_running = layout.state.hosts.iter().any(|host| host.runs(name));
        if is_running || is_enabled(program, name)? {
            return Err(refusal);
        }
    }
    Ok(())
}

fn check_service(layout: &Layout<'_>, service: &Service) -> anyhow::Result<()> {
    let project = layout.project;
    if let Some(key) = service.networks.keys().find(|key| layout.is_missing(key)) {
        return Err(advice_as_error(&drivers::missing_network(project, key, layout.state)));
    }

    for volume in service.volumes.iter().filter_map(|mount| project.volume_of(mount)) {
        if volume.external && !layout.state.hosts.iter().any(|host| may_have(host, volume)) {
            let name = &volume.name;
            let create = command!("docker volume create {}", name);
            bail!("no host has the external volume {name}; correct the name, or run `{create}`");
        }
    }
    Ok(())
}

/// Returns whether the host has the volume, or could not list its volumes. In the second case, the
/// advice to create the volume could hide that host's data behind an empty copy.
fn may_have(host: &Host, volume: &Volume) -> bool {
    host.part.volumes.contains(&volume.name) || !host.part.docker
}

/// Returns whether the service has no profile, or an enabled one.
fn is_enabled(program: &Program, service: &str) -> anyhow::Result<bool> {
    let enabled = program.run(&["config", "--services"])?;
    Ok(enabled.lines().any(|name| name == service))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::containers::compose::{
        host_state::HostState,
        spread::fixture::{cluster, project, store},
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

    fn check_store(state: &HostState) -> anyhow::Result<()> {
        let mut project = project(json!({"db": store()}));
        project.volumes.get_mut("data").unwrap().external = true;
        check_service(&Layout::new(&project, state, ""), &project.services["db"])
    }
}
