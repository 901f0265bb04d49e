//! Checks that a host's own Compose reads the project as planned, before it creates a container.

use std::path::Path;

use anyhow::{bail, ensure};
use weft_executor::protocol::{
    compose::{Invocation, ReadConfiguration},
    files::ReadFiles,
};
use weft_terminal::output::{self, join_with_and};

use super::session::LiveHost;
use crate::{
    deploy::{facts::host::Host, plan::release::Release},
    read::{program::OVERRIDES, project::Project},
};

/// Returns the project as the host reads it with the override `name`. Fails if that contradicts the
/// plan.
pub(super) fn check(
    release: &Release<'_>,
    host: &LiveHost<'_>,
    name: &str,
) -> anyhow::Result<Project> {
    let mut project = read(host, host.invocation_with(name), Vec::new())?;
    if host.id != release.facts.fleet.here {
        check_override_is_loaded(host, name, &project)?;
    }

    // Compose omits a service whose profile is disabled, unless it is named.
    let created = &release.workload.created[&host.id];
    let with_profiles: Vec<_> = created
        .iter()
        .filter(|service| !project.services.contains_key(*service))
        .cloned()
        .collect();
    if !with_profiles.is_empty() {
        project = project.merged(&read(host, host.invocation_with(name), with_profiles)?)?;
    }

    check_placement(release, host, &project)?;
    compare_with_plan(release, host, &project)?;
    Ok(project)
}

fn read(
    host: &LiveHost<'_>,
    invocation: Invocation,
    services: Vec<String>,
) -> anyhow::Result<Project> {
    Project::parse(&host.call(ReadConfiguration { invocation, services })?)
}

/// Fails unless a plain Compose command loads exactly the project's files and the installed override.
/// `project` is the result of loading them with the override `name`.
fn check_override_is_loaded(
    host: &LiveHost<'_>,
    name: &str,
    project: &Project,
) -> anyhow::Result<()> {
    let installed = &host.workspace.override_name;
    let plain = read(host, host.plain_invocation(), Vec::new())?.document;
    let is_loaded = if name == installed {
        plain == project.document
    } else {
        plain == read(host, host.invocation_with(installed), Vec::new())?.document
    };
    if is_loaded {
        return Ok(());
    }

    let mut others = OVERRIDES.to_vec();
    others.retain(|other| other != installed);
    let files =
        host.call(ReadFiles { paths: others.iter().map(|other| host.path(other)).collect() })?;
    let present = others.into_iter().zip(files).filter_map(|(other, file)| file.map(|_| other));
    bail!(
        "plain Compose commands there do not load exactly the project's files and {installed}; check {} in {}",
        join_with_and(present.chain(["COMPOSE_FILE in .env"])),
        host.directory
    )
}

fn check_placement(release: &Release<'_>, host: &Host, project: &Project) -> anyhow::Result<()> {
    let record = &release.placement.record;
    ensure!(
        project.name == record.project,
        "the project is named {} there; set COMPOSE_PROJECT_NAME={} in {}",
        project.name,
        record.project,
        host.path(".env")
    );

    // The override must scale each service that is not placed on this host to zero.
    for (name, service) in project.services() {
        ensure!(
            record.places(name, host.id) || service.scale == Some(0),
            "Compose would start {name} there, against the placement; compare the files in {} with this host's",
            host.directory
        );
    }
    Ok(())
}

/// A host reads a service differently if the project uses the SSH user's variables, or a file that
/// only one of the hosts has. That can be intended for a setting, but the host would lack its image.
fn compare_with_plan(
    release: &Release<'_>,
    host: &LiveHost<'_>,
    project: &Project,
) -> anyhow::Result<()> {
    let planned = &release.facts.views.of(host.id).project;
    let expected = planned.document_in(&host.workspace.directory, Path::new(&host.directory));

    for name in release.workload.created[&host.id]
        .iter()
        .filter(|name| release.workload.scope.updates(name))
    {
        let actual = &project.document["services"][name];
        let mut differing = Vec::from(["image", "environment", "command", "entrypoint", "user"]);
        differing.retain(|key| actual[key] != expected["services"][name][key]);
        if differing.is_empty() {
            continue;
        }

        let difference = format!(
            "{name} has another {} on {} than here, because it depends on a variable or a file outside \
             the project; move that value to .env",
            join_with_and(&differing),
            host.name
        );
        ensure!(!differing.contains(&"image"), difference);
        output::warn(difference);
    }
    Ok(())
}
