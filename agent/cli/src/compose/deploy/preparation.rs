//! Gives each host the project's files and images, and checks them, before any service stops.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_model::CollectTree as _;

use super::{
    deployment::Deployment,
    externals,
    fleet::Fleet,
    host::Host,
    inventory::mounted_path,
    order::Part,
    overrides::Stage,
    progress::{failed, step},
    records::{Item, Pending},
    survey::Surveyed,
    workspace::{NEXT_OVERRIDE, NEXT_SELECTION, Workspace},
};
use crate::{
    common::output::join_with_and,
    compose::{
        by_hand::steps,
        read::{project::Project, record::Nodes},
    },
};

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Images {
    Missing,
    All,
}

const MAX_HISTORY: usize = 20;

/// Records on each host that a deployment is in progress.
pub(super) fn begin(deployment: &Deployment<'_>, fleet: &mut Fleet<'_>) -> anyhow::Result<()> {
    let revision = fleet.next_revision();
    let hosts: Nodes = fleet.hosts.keys().copied().collect_tree();
    let pending = Pending {
        requests: deployment.placement.requests.clone(),
        running: deployment.running.clone(),
    };

    for id in fleet.ids() {
        let host = fleet.host_mut(id);
        let record = &mut host.deployment;
        record.revision = revision;
        record.directory = Some(host.directory.clone());
        record.hosts.extend(&hosts);
        record.pending = Some(pending.clone());

        // Move the old and the new placement to the end of the history, and trim its start.
        for services in [&deployment.overrides.hint, &deployment.placement.record.services] {
            record.history.retain(|earlier| earlier != services);
            record.history.push(services.clone());
        }
        record.history.drain(..record.history.len().saturating_sub(MAX_HISTORY));

        host.save_deployment().with_context(|| failed(&host.name, "recording the deployment"))?;
    }
    Ok(())
}

/// Records on each host that the deployment is complete. This host is last, because a repeated
/// command resumes from this host's record.
pub(super) fn finish(deployment: &Deployment<'_>, fleet: &mut Fleet<'_>) -> anyhow::Result<()> {
    for id in fleet.ids().into_iter().rev() {
        let host = fleet.host_mut(id);
        host.deployment.pending = None;
        host.deployment.hosts =
            deployment.placement.record.services.values().flatten().copied().collect_tree();
        host.save_deployment().with_context(|| failed(&host.name, "recording the deployment"))?;
    }
    Ok(())
}

pub(super) fn remove_temporary_files(fleet: &Fleet<'_>) {
    for host in fleet.hosts.values() {
        // Ignore errors. Plain Compose commands do not load these files, so leftovers are harmless.
        let _ = host.connection.user(&[
            "rm",
            "-f",
            &host.path(NEXT_OVERRIDE),
            &host.path(NEXT_SELECTION),
        ]);
    }
}

/// Installs the files, images and external resources on each host. Returns the services that each
/// host will run.
pub(super) fn prepare(
    deployment: &Deployment<'_>,
    fleet: &mut Fleet<'_>,
    images: Images,
) -> anyhow::Result<Vec<Part>> {
    let workspace = fleet.workspace;
    let mut parts = Vec::new();
    for id in fleet.ids() {
        let host = fleet.host_mut(id);
        step(host, "updating the project's files", |host| {
            install_files(deployment, host, workspace)
        })?;
        let project = step(host, "checking the configuration", |host| {
            read_project(deployment, host, workspace)
        })?;

        let mut services: BTreeSet<String> = project.services.keys().cloned().collect_tree();
        services.retain(|service| deployment.placement.record.places(service, id));

        create_externals(deployment, host)?;
        provide_for_services(deployment, host, project, &services, images)?;
        parts.push(Part { host: id, services });
    }
    Ok(parts)
}

/// Provides the images, and checks that the services will find their external resources and mount
/// the data that arrives.
fn provide_for_services(
    deployment: &Deployment<'_>,
    host: &mut Host<'_>,
    project: Project,
    starting: &BTreeSet<String>,
    images: Images,
) -> anyhow::Result<()> {
    let transfers = deployment.transfers_to(host.id);
    let arriving = Vec::from_iter(transfers.map(|transfer| &deployment.items[transfer.item]));

    // Include the services whose data arrives, even if their profile is disabled. Compose creates a
    // volume only together with a container, and the container needs its image.
    let mut needed = starting.clone();
    needed.extend(arriving.iter().flat_map(|surveyed| surveyed.usage.services.clone()));
    needed.retain(|service| deployment.placement.record.places(service, host.id));
    let project = if needed == *starting { project } else { configuration(host, &needed)? };

    externals::require_on(host, &project, &needed)?;
    provide_images(host, &project, &needed, images)?;
    arriving.into_iter().try_for_each(|surveyed| check_mount(host, &project, surveyed))
}

/// Creates the external volumes and networks that the host lacks.
fn create_externals(deployment: &Deployment<'_>, host: &mut Host<'_>) -> anyhow::Result<()> {
    for arguments in steps::externals(deployment.placement, host.member) {
        let [kind, .., name] = arguments[..] else { continue };
        let activity = format!("creating the external {kind} {name}");
        step(host, &activity, |host| {
            // It may have appeared since the plan, because agents add new networks to Docker.
            let created = host.connection.docker(&arguments);
            if created.is_err() && host.connection.docker(&[kind, "inspect", name]).is_ok() {
                return Ok(());
            }
            created.map(drop)
        })?;
    }
    Ok(())
}

/// Installs the interim override, the project's files and a temporary copy of the new override.
fn install_files(
    deployment: &Deployment<'_>,
    host: &mut Host<'_>,
    workspace: &Workspace,
) -> anyhow::Result<()> {
    let update = deployment.updates.get(&host.id);

    // Install the override first, or a plain `up` on a new host would start every service. This
    // host needs no interim override if the project is not spread yet.
    if update.is_some() || deployment.placement.earlier.record.is_some() {
        deployment.overrides.install(Stage::Present, host)?;
    }
    if let Some(update) = update {
        deployment.tree.apply(update, host, &workspace.directory)?;
    }
    deployment.overrides.install_next(host)
}

/// Reads the project as Compose sees it on the host with the new override. The result has the
/// enabled services, and those that were running under a profile. Fails if it contradicts the
/// placement.
fn read_project(
    deployment: &Deployment<'_>,
    host: &Host<'_>,
    workspace: &Workspace,
) -> anyhow::Result<Project> {
    if deployment.updates.contains_key(&host.id) {
        check_override_is_loaded(host, workspace)?;
    }

    let record = &deployment.placement.record;
    let mut project = configuration(host, &BTreeSet::new())?;

    // Compose omits a service whose profile is disabled. Add those that were running before the
    // deployment and belong on this host, by asking for them by name.
    let mut with_profiles = deployment.running.clone();
    with_profiles.retain(|service| {
        record.places(service, host.id) && !project.services.contains_key(service)
    });
    if !with_profiles.is_empty() {
        let more = configuration(host, &with_profiles)?;
        project.services.extend(more.services);
        project.networks.extend(more.networks);
        project.volumes.extend(more.volumes);
    }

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
    Ok(project)
}

/// Fails unless a plain Compose command on the host loads exactly the project's files and the
/// override.
fn check_override_is_loaded(host: &Host<'_>, workspace: &Workspace) -> anyhow::Result<()> {
    let mut explicit = workspace.file_options(&workspace.override_name);
    explicit.push("config");
    if host.compose(&["config"])? == host.compose(&explicit)? {
        return Ok(());
    }

    let listing = host.connection.user(&["ls", &host.directory])?;
    let others = listing
        .lines()
        .filter(|name| name.contains("compose.override.y") && *name != workspace.override_name);
    anyhow::bail!(
        "plain Compose commands there do not load exactly the project's files and {}; check {} in {}",
        workspace.override_name,
        join_with_and(others.chain(["COMPOSE_FILE in .env"])),
        host.directory
    )
}

/// Reads the host's configuration of `services` and their dependencies, with the new override. An
/// empty set selects all enabled services.
fn configuration(host: &Host<'_>, services: &BTreeSet<String>) -> anyhow::Result<Project> {
    let mut arguments = vec!["config", "--format", "json"];
    arguments.extend(services.iter().map(String::as_str));

    let mut project: Project = serde_json::from_str(&host.compose_next(&arguments)?)
        .context("cannot parse the output of `docker compose config`")?;
    project.unescape_paths();
    Ok(project)
}

/// The services whose images a host must obtain.
struct NeededImages<'a> {
    to_pull: Vec<&'a str>,
    to_build: Vec<&'a str>,
}

/// Decides which images to pull and which to build. An image that any service builds is not pulled.
fn needed_images<'a>(
    host: &Host<'_>,
    project: &Project,
    services: &'a BTreeSet<String>,
    images: Images,
) -> anyhow::Result<NeededImages<'a>> {
    let untagged = |service: &str| project.image_of(service).trim_end_matches(":latest").to_owned();
    let built_images: Vec<String> = project
        .services_where(|_, service| service.build.is_some())
        .into_iter()
        .map(untagged)
        .collect();

    let mut to_build = Vec::new();
    let mut to_pull = Vec::new();
    let mut images_on_host = BTreeSet::new();
    for service in services {
        if images == Images::Missing {
            let image = project.image_of(service);
            if images_on_host.contains(&image) || image_config(host, project, service)?.is_some() {
                images_on_host.insert(image);
                continue;
            }
        }

        if project.services[service].build.is_some() {
            to_build.push(service.as_str());
        } else if !built_images.contains(&untagged(service)) {
            to_pull.push(service.as_str());
        }
    }
    Ok(NeededImages { to_pull, to_build })
}

/// Pulls or builds the images of `services` on the host.
fn provide_images(
    host: &mut Host<'_>,
    project: &Project,
    services: &BTreeSet<String>,
    images: Images,
) -> anyhow::Result<()> {
    let NeededImages { to_pull, to_build } = needed_images(host, project, services, images)?;

    if !to_pull.is_empty() {
        let activity = format!("pulling the images of {}", join_with_and(&to_pull));
        step(host, &activity, |host| host.compose_next(&[&["pull"], &to_pull[..]].concat()))?;
    }
    if !to_build.is_empty() {
        let build: &[&str] = if images == Images::All { &["build", "--pull"] } else { &["build"] };
        let activity = format!("building the images of {}", join_with_and(&to_build));
        step(host, &activity, |host| host.compose_next(&[build, &to_build].concat()))?;
    }

    // Check that the images have arrived, because Compose skips those with `pull_policy: never`.
    for service in to_pull {
        ensure!(
            image_config(host, project, service)?.is_some(),
            "{} lacks the image {}; load it there",
            host.name,
            project.image_of(service)
        );
    }
    Ok(())
}

/// Returns the configuration of a service's image, or `None` if the host lacks the image.
fn image_config(
    host: &Host<'_>,
    project: &Project,
    service: &str,
) -> anyhow::Result<Option<Value>> {
    let config = host
        .connection
        .user(&["image_config", &project.image_of(service)])
        .with_context(|| failed(&host.name, "checking the images"))?;
    Ok(serde_json::from_str(&config).ok())
}

/// Fails unless a service on the host will mount the arriving item. The host's own `.env` or image
/// can point the service to another volume or path.
fn check_mount(host: &Host<'_>, project: &Project, surveyed: &Surveyed) -> anyhow::Result<()> {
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
        Item::ProjectPath(_) | Item::OutsidePath(_) => mounts
            .filter_map(|mount| mounted_path(project, mount))
            .any(|path| path.starts_with(&places[&host.id].path)),
        Item::Anonymous { service, target, .. } => {
            let image = image_config(host, project, service)?.unwrap_or_default();
            let in_image =
                image["Volumes"].as_object().into_iter().flat_map(|volumes| volumes.keys());
            mounts
                .map(|mount| &mount.target)
                .chain(in_image)
                .any(|path| Path::new(path) == Path::new(target))
        }
    };
    ensure!(
        is_mounted,
        "{} would not mount {item} on {}; give it the same .env, image and paths as on its present host",
        usage.first_service(),
        host.name
    );
    Ok(())
}
