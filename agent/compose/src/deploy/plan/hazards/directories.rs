//! Finds the containers on this host that would get their mounts from another copy of the project.

use std::path::Path;

use weft_executor::paths::Paths;

use super::Hazard;
use crate::deploy::{facts::container::Container, plan::release::Release};

/// Reports each service that gains a mount from this directory, if the project has used another. The
/// new directory may be deleted after the command, and the container would then lose its files.
pub(super) fn changed_mounts(release: &Release<'_>) -> Vec<Hazard> {
    let fleet = &release.facts.fleet;
    let here = fleet.local();
    let is_other = |directory: &&str| *directory != here.directory;

    let mut hazards = Vec::new();
    for name in &release.workload.created[&here.id] {
        let mounts = here.containers_of(name).flat_map(|container| &container.mounts);
        let binds = mounts.filter(|mount| mount.kind == "bind");
        let before: Paths = binds.map(|mount| Path::new(&mount.source)).collect();
        let after: Paths = release.facts.views.local.mounted_by(name).into_iter().collect();
        let lost: Paths = before.iter().filter(|path| !after.contains(path)).collect();
        let gained: Paths = after.iter().filter(|path| !before.contains(path)).collect();

        let is_exchange = !lost.is_empty() && !gained.is_empty();
        let gains_project_path = gained.iter().any(|path| fleet.workspace.inside(path).is_some());
        let created_in = here.containers_of(name).map(Container::directory).find(is_other);
        let deployed_in = here.deployment.directory.as_deref().filter(is_other);
        let former = created_in
            .filter(|_| is_exchange || gains_project_path)
            .or_else(|| deployed_in.filter(|_| gains_project_path));
        let Some(former) = former.filter(|_| release.workload.scope.updates(name)) else {
            continue;
        };

        let instead = if lost.is_empty() {
            String::new()
        } else {
            format!(" instead of {}", lost.describe())
        };
        let problem = format!("{name} on {} will mount {}{instead}.", here.name, gained.describe());
        let remedy = format!(
            "If this directory is temporary, as a CI workspace is, deploy from {former} instead."
        );
        hazards.push(Hazard::needing_consent(problem, remedy));
    }
    hazards
}
