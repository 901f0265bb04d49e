//! Finds the containers on this host that would get their mounts from another copy of the project.

use std::path::Path;

use weft_executor::paths::Paths;

use super::Hazard;
use crate::deploy::plan::release::Release;

/// Reports each service whose container was created in another directory, and whose mounts change.
/// The new directory may be deleted after the command, and the container would then lose its files.
pub(super) fn changed_mounts(release: &Release<'_>) -> Vec<Hazard> {
    let here = release.facts.fleet.local();

    let mut hazards = Vec::new();
    for name in &release.workload.created[&here.id] {
        let mut containers = here.containers_of(name);
        let container = containers.find(|container| container.directory() != here.directory);
        let Some(container) = container.filter(|_| release.workload.scope.updates(name)) else {
            continue;
        };

        let binds = container.mounts.iter().filter(|mount| mount.kind == "bind");
        let before: Paths = binds.map(|mount| Path::new(&mount.source)).collect();
        let after: Paths = release.facts.views.local.mounted_by(name).into_iter().collect();
        let lost: Paths = before.iter().filter(|path| !after.contains(path)).collect();
        let gained: Paths = after.iter().filter(|path| !before.contains(path)).collect();
        if lost.is_empty() || gained.is_empty() {
            continue;
        }

        hazards.push(Hazard {
            problem: format!(
                "{name} on {} will mount {} instead of {}.",
                here.name,
                gained.describe(),
                lost.describe()
            ),
            remedy: format!(
                "If this directory is temporary, as a CI workspace is, deploy from {} instead.",
                container.directory()
            ),
            needs_consent: true,
        });
    }
    hazards
}
