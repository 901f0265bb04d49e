//! Brings the images to their hosts, and checks each host's configuration, before any service stops.

use std::path::Path;

use anyhow::{Context as _, ensure};
use weft_executor::protocol::{
    data::RemovePlaceholder,
    docker::{CreateNetwork, CreateVolume},
    files::{CreateDirectory, ExcludeFromGit, FileText, RemoveFiles, WriteFiles},
    images::RemoveDrafts,
};

use super::{
    configuration, images,
    session::{LiveHost, Session, step},
    staging::Staging,
};
use crate::{
    deploy::{
        facts::{
            Facts,
            records::Item,
            views::mounted_path,
            workspace::{NEXT_OVERRIDE, NEXT_SELECTION},
        },
        plan::{
            data::{planner::Action, survey::Surveyed},
            deployment::Deployment,
            externals::{self, Creation},
            hazards::{
                Hazard,
                volumes::{self, NewImage},
            },
            overrides::Phase,
            release::Release,
            staging::Installation,
        },
        progress::failed,
    },
    read::project::Project,
};

/// Makes Git ignore the placeholders on `host`, in case its directory is a checkout.
pub(super) fn hide_placeholders(release: &Release<'_>, host: &LiveHost<'_>) -> anyhow::Result<()> {
    let paths = release.data.placeholders(host.id);
    if paths.is_empty() {
        return Ok(());
    }
    host.call(ExcludeFromGit { directory: host.directory.clone(), paths })
        .with_context(|| failed(&host.name, "hiding the placeholders from Git"))
}

/// Returns the parts of the release that the hosts get during the rollout. Unless the release is
/// staged, they have everything by then.
pub(super) fn prepare<'a>(
    deployment: &'a Deployment<'a>,
    session: &mut Session<'_>,
    consent: &dyn Fn(&[Hazard]) -> anyhow::Result<()>,
) -> anyhow::Result<Staging<'a>> {
    let release = &deployment.release;
    let mut staging = Staging::new(deployment);
    remove_answers(release.facts, &session.hosts[&session.fleet.here]);
    session.on_each(|host| {
        create_directory(release.facts, host)?;
        release.data.former_items.iter().try_for_each(|item| forget_data(host, item))?;
        create_externals(release, host)
    })?;

    let deliveries = images::deliver(&release.images.supplies, release.facts, session)?;
    let new_images: Vec<_> = deliveries
        .iter()
        .map(|delivery| NewImage {
            host: delivery.host,
            tag: delivery.tag.clone(),
            image: delivery.image.clone(),
        })
        .collect();
    staging.add_images(deliveries);
    check_losses(deployment, &staging, &new_images, consent)?;

    if deployment.installation != Installation::Staged {
        install_first(deployment, &staging, session)?;
    }
    staging.check_unchanged_inputs(session)?;
    Ok(staging)
}

/// Removes the temporary files and tags. Ignores errors, because plain Compose commands use neither.
pub(super) fn clean_up(deployment: &Deployment<'_>, session: &mut Session<'_>) {
    let has_images =
        deployment.release.images.supplies.iter().any(|supply| !supply.receivers.is_empty());
    let _ = session.on_each(|host| {
        if deployment.installation != Installation::Staged {
            host.call(RemoveFiles {
                paths: vec![host.path(NEXT_OVERRIDE), host.path(NEXT_SELECTION)],
            })?;
        }
        if has_images {
            host.call(RemoveDrafts)?;
        }
        Ok(())
    });
}

/// Asks for consent to the losses that the plan could not know before the images were there.
fn check_losses(
    deployment: &Deployment<'_>,
    staging: &Staging<'_>,
    new_images: &[NewImage],
    consent: &dyn Fn(&[Hazard]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let units = deployment.units_with(&staging.image_changes());
    let mut hazards = volumes::dropped(&deployment.release, &units, new_images)?;
    hazards.retain(|hazard| !deployment.hazards.contains(hazard));
    if hazards.is_empty() { Ok(()) } else { consent(&hazards) }
}

/// Removes the operator's choices between copies. Ignores errors, because a leftover answer does not
/// apply to a later deployment.
fn remove_answers(facts: &Facts, here: &LiveHost<'_>) {
    let paths: Vec<_> = facts.data.answers.keys().map(|name| here.path(name)).collect();
    if !paths.is_empty() {
        let _ = here.call(RemoveFiles { paths });
    }
}

/// Creates the project's directory on a host that lacks it.
fn create_directory(facts: &Facts, host: &LiveHost<'_>) -> anyhow::Result<()> {
    let files = facts.files.hosts.get(&host.id);
    if files.is_none_or(|files| files.tree.contains_key(Path::new("."))) {
        return Ok(());
    }
    host.call(CreateDirectory { path: host.directory.clone(), modes: host.workspace.modes.clone() })
        .with_context(|| failed(&host.name, "creating the project's directory"))
}

/// Removes the record and the placeholder of a path that is no longer data.
fn forget_data(host: &mut LiveHost<'_>, item: &Item) -> anyhow::Result<()> {
    // A host that never had the data has a placeholder, but no record.
    if let Item::ProjectPath(path) = item {
        host.call(RemovePlaceholder { place: host.path(path) })?;
    }
    host.copies.remove(item);
    host.save_copies()
}

fn create_externals(release: &Release<'_>, host: &mut LiveHost<'_>) -> anyhow::Result<()> {
    for creation in externals::creations(release.placement, &host.member) {
        match creation {
            Creation::Network { name, driver } => {
                let activity = format!("creating the external network {name}");
                step(host, &activity, |host| host.call(CreateNetwork { name, driver }))?;
            }
            Creation::Volume(name) => {
                let activity = format!("creating the external volume {name}");
                step(host, &activity, |host| {
                    host.call(CreateVolume { name, ..CreateVolume::default() })
                })?;
            }
        }
    }
    Ok(())
}

/// Installs the interim override, a temporary copy of the new one, and the part of the release that
/// cannot wait for the rollout.
fn install_first(
    deployment: &Deployment<'_>,
    staging: &Staging<'_>,
    session: &mut Session<'_>,
) -> anyhow::Result<()> {
    let release = &deployment.release;
    let here = session.fleet.here;
    let is_staged = deployment.installation != Installation::First;
    let can_wait = |host: &LiveHost<'_>| is_staged && deployment.overrides.is_installed_on(host);
    let install_overrides = |host: &mut LiveHost<'_>| {
        if can_wait(host) {
            return Ok(());
        }

        // Install the override before the files, or a plain `up` on a new host would start every
        // service. This host needs no interim override if the project is not spread yet.
        let is_needed = host.id != here || release.placement.earlier.record.is_some();
        let interim = if is_needed {
            host.install_override(deployment.overrides.texts(Phase::Present))
        } else {
            Ok(())
        };
        interim
            .and_then(|()| write_next_override(deployment, host))
            .with_context(|| failed(&host.name, "updating the override"))
    };
    install_overrides(session.host_mut(here))?;
    session.on_others(install_overrides)?;
    if !is_staged {
        staging.install_rest(session)?;
    }

    session.on_each(|host| {
        if can_wait(host) {
            return Ok(());
        }
        if is_staged {
            staging.install_with_override(host)?;
        }

        let project = configuration::check(release, host, NEXT_OVERRIDE)
            .with_context(|| failed(&host.name, "checking the configuration"))?;
        let mut arriving = release.data.items_with(host.id, Action::Accept);
        arriving.try_for_each(|surveyed| check_mount(host, &project, surveyed))
    })
}

/// Writes the final override under names that plain Compose commands do not load.
fn write_next_override(deployment: &Deployment<'_>, host: &LiveHost<'_>) -> anyhow::Result<()> {
    let texts = deployment.overrides.texts(Phase::Final);
    let override_text = texts.override_file.replace(&host.workspace.selection_name, NEXT_SELECTION);
    let files = vec![
        FileText { path: host.path(NEXT_SELECTION), text: texts.selection.clone() },
        FileText { path: host.path(NEXT_OVERRIDE), text: override_text },
    ];
    host.call(WriteFiles { files })
}

/// Fails unless a service on the host will mount the arriving item. The host's own `.env`
/// can point the service to another volume or path.
fn check_mount(host: &LiveHost<'_>, project: &Project, surveyed: &Surveyed) -> anyhow::Result<()> {
    let Surveyed { item, usage, places, .. } = surveyed;
    let mut mounts = usage
        .services
        .iter()
        .filter_map(|name| project.services.get(name))
        .flat_map(|service| &service.volumes);

    let is_mounted = match item {
        Item::Volume(name) => {
            mounts.any(|mount| project.volume_of(mount).is_some_and(|volume| volume.name == *name))
        }
        Item::ProjectPath(_) | Item::OutsidePath(_) => {
            mounts.filter_map(|mount| mounted_path(project, mount)).any(|path| {
                path.starts_with(&places[&host.id].path)
                    || surveyed.is_reached_through(host.id, path)
            })
        }
        // This depends on the image, so `check_losses` has covered it.
        Item::Anonymous { .. } => true,
    };
    ensure!(
        is_mounted,
        "{} would not mount {item} on {}; give it the same .env and paths as on its present host",
        usage.first_service(),
        host.name
    );
    Ok(())
}
