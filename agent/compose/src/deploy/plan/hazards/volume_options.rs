//! Refuses a change to a volume's driver or options, which Docker applies only to a new volume.
//!
//! Compose would keep the old volume, and ask whether to delete it only since its release 2.32.

use std::{collections::BTreeMap, path::Path};

use anyhow::ensure;
use weft_executor::{paths::normalise, protocol::docker};
use weft_host::container::naming::PROJECT;

use crate::{
    deploy::{
        facts::{fleet::Fleet, host::Host},
        plan::{data::planner::Action, release::Release},
    },
    read::project::Volume,
};

pub(crate) fn check(release: &Release<'_>, host: &Host) -> anyhow::Result<()> {
    let project = &release.facts.views.of(host.id).project;
    let services = release.workload.created[&host.id].iter().map(|name| &project.services[name]);
    let volumes = services.flat_map(|service| &service.volumes);

    for declared in volumes.filter_map(|mount| project.volume_of(mount)) {
        let Some(existing) = host.volumes.get(&declared.name) else { continue };
        if declared.external || is_removed_first(release, host, &declared.name) {
            continue;
        }

        // A project that declares nothing adopts a volume that the operator has created.
        let is_plain = declared.driver.is_none() && declared.driver_opts.is_empty();
        if is_plain && (existing.is_placeholder() || !existing.labels.contains_key(PROJECT)) {
            continue;
        }

        let driver = declared.driver.as_deref().unwrap_or("local");
        ensure!(
            driver.trim_end_matches(":latest") == existing.driver.trim_end_matches(":latest")
                && options_on(&release.facts.fleet, host, declared, existing) == existing.options,
            "the volume {} exists on {} with another driver or other options, and Docker cannot change \
             them; restore them in the project, or give the volume a new `name` to get a new one",
            declared.name,
            host.name
        );
    }
    Ok(())
}

/// Returns whether a move removes the volume before Compose creates it again.
fn is_removed_first(release: &Release<'_>, host: &Host, name: &str) -> bool {
    release.data.items.iter().any(|surveyed| {
        surveyed.places[&host.id].volume.as_deref() == Some(name)
            && surveyed
                .plan
                .has(host.id, |action| matches!(action, Action::Retire | Action::Unblock))
    })
}

/// Returns the options with which the host's Compose would create the volume.
fn options_on(
    fleet: &Fleet,
    host: &Host,
    declared: &Volume,
    existing: &docker::Volume,
) -> BTreeMap<String, String> {
    let mut options = declared.driver_opts.clone();
    // Compose prints each `$` twice, and the device is already unescaped.
    for (_, value) in options.iter_mut().filter(|(key, _)| *key != "device") {
        *value = value.replace("$$", "$");
    }

    // Each host can have its own directory for the project, and its own `$HOME`.
    if let Some(path) = declared.bound_path().map(Path::new) {
        let device = existing.option("device");
        let is_same_path = match fleet.workspace.inside(path) {
            Some(inside) => {
                normalise(&Path::new(&host.directory).join(inside)) == Path::new(device)
            }
            None => below_homes(fleet.local(), path)
                .any(|rest| below_homes(host, Path::new(device)).any(|other| other == rest)),
        };
        if is_same_path {
            options.insert("device".into(), device.into());
        }
    }
    options
}

/// Returns `path` relative to each home directory of `host` that contains it.
fn below_homes<'a>(host: &'a Host, path: &'a Path) -> impl Iterator<Item = &'a Path> {
    host.system.users.iter().filter_map(|user| path.strip_prefix(&user.home).ok())
}
