//! Asks a host's own Compose which containers it would replace, with the files that it will have.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use anyhow::Context as _;
use serde_json::{Map, json};
use weft_executor::{
    Connection,
    protocol::{
        compose::{Dependencies, DryRun, DryRunResult},
        images::canonical_tag,
    },
};

use crate::deploy::{
    facts::{
        container::Container,
        host::{Host, ServicesDryRun},
    },
    plan::{
        dry_run::has_inline_content,
        overrides::{Overrides, Phase},
        release::Release,
    },
};

/// The name of the file that replaces the images which a host lacks.
const STAND_INS: &str = ".weft-images.yaml";

pub(super) fn read(
    release: &Release<'_>,
    overrides: &Overrides,
    host: &Host,
    connection: &Connection,
) -> anyhow::Result<Vec<ServicesDryRun>> {
    // Compose has nothing to decide about a service that stops anyway.
    let mut services = &host.services_where(Container::has_run) - &release.stopped_on(host);
    services.retain(|name| {
        release.workload.started[&host.id].contains(name) && release.workload.scope.updates(name)
    });
    if services.is_empty() {
        return Ok(Vec::new());
    }

    let workspace = &release.facts.fleet.workspace;
    let mut invocation = host.invocation(workspace);
    let mut new_files = new_inputs(release, overrides, host)?;
    if let Some(text) = stand_in_images(release, host, &services) {
        invocation.files = workspace.files_with(&workspace.override_name);
        invocation.files.push(STAND_INS.into());
        new_files.insert(STAND_INS.into(), text.into());
    }

    let run = |services: BTreeSet<String>| -> anyhow::Result<ServicesDryRun> {
        let result = connection.call(DryRun {
            invocation: invocation.clone(),
            new_files: new_files.clone(),
            services: services.iter().cloned().collect(),
            dependencies: if host.hashes_dependencies() {
                Dependencies::Included
            } else {
                Dependencies::Omitted
            },
        })?;
        Ok(ServicesDryRun { services, result })
    };

    // A failure for one service's inline config must not make the others look outdated.
    let whole = run(services.clone())?;
    let has_failed = matches!(whole.result, DryRunResult::Failed(_));
    if has_failed
        && services.len() > 1
        && has_inline_content(release.facts.views.of(host.id), &services)
    {
        return services.into_iter().map(|service| run([service].into())).collect();
    }
    Ok(vec![whole])
}

/// Returns those of Compose's inputs that the deployment changes on `host`.
fn new_inputs(
    release: &Release<'_>,
    overrides: &Overrides,
    host: &Host,
) -> anyhow::Result<BTreeMap<String, Vec<u8>>> {
    let workspace = &release.facts.fleet.workspace;
    let mut new_files = BTreeMap::new();
    if !overrides.is_installed_on(host) {
        let texts = overrides.texts(Phase::Final);
        new_files.insert(workspace.selection_name.clone(), texts.selection.clone().into());
        new_files.insert(workspace.override_name.clone(), texts.override_file.clone().into());
    }

    let Some(update) = release.updates.get(&host.id) else { return Ok(new_files) };
    for input in &release.facts.views.of(host.id).inputs {
        let path = workspace.directory.join(input);
        let target = release.facts.files.directory.link_targets.get(input);
        let is_copied = update.copied.contains_key(input)
            || target.is_some_and(|target| update.copied.contains_key(target));

        let name = input.strip_prefix(".")?.display().to_string();
        if is_copied {
            new_files.insert(
                name,
                fs::read(&path).with_context(|| format!("cannot read {}", input.display()))?,
            );
        } else if update.removed.contains(input) {
            // Only a file with variables is optional, and an empty one has the same effect as none.
            new_files.insert(name, Vec::new());
        }
    }
    Ok(new_files)
}

/// Returns an override for those of `services` whose image the host has yet to get, because a dry run
/// fails without it. Each gets the ID of its present image, which Compose counts as a change.
fn stand_in_images(
    release: &Release<'_>,
    host: &Host,
    services: &BTreeSet<String>,
) -> Option<String> {
    let project = &release.facts.views.of(host.id).project;
    let mut entries = Map::new();
    for container in
        host.own_containers().filter(|container| services.contains(container.service()))
    {
        let tag = canonical_tag(&project.image_of(container.service()));
        if !host.readings.images.contains_key(&tag) {
            entries.insert(container.service().into(), json!({"image": container.image}));
        }
    }
    (!entries.is_empty()).then(|| json!({"services": entries}).to_string())
}
