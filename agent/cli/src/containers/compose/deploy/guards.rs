//! Refuses a deployment that would undo another one, or move data that it cannot see.

use std::path::Path;

use anyhow::{bail, ensure};
use weft_model::command;

use super::{
    choices,
    container::Container,
    fleet::Fleet,
    host::Host,
    planner::Action,
    records::{Assignment, Item},
    survey::Surveyed,
};
use crate::containers::compose::spread::{
    placed::{placement::Placement, volumes},
    record::Record,
};

/// The placement in a host's override.
struct Installed {
    services: Assignment,
    modified: i64,
}

pub(super) fn check_placements(placement: &Placement<'_>, fleet: &Fleet<'_>) -> anyhow::Result<()> {
    let workspace = fleet.workspace;
    let local = installed(fleet.local(), fleet)?;
    for host in fleet.hosts.values().filter(|host| host.id != fleet.here) {
        let Some(remote) = installed(host, fleet)? else { continue };
        let is_known = remote.services == placement.record.services
            || local.as_ref().is_some_and(|local| local.services == remote.services);
        let is_intended = host.deployment.revision <= fleet.local().deployment.revision
            && host.deployment.history.contains(&remote.services)
            && names_every_change(placement, &remote);
        ensure!(
            is_known || is_intended || !is_newer(&remote, host, local.as_ref(), fleet.local()),
            "{} has a newer placement; run this command there, or copy {} and {} from its directory {}",
            host.name,
            workspace.override_name,
            workspace.selection_name,
            host.directory
        );
    }
    Ok(())
}

/// Returns whether the operator has named each service whose hosts differ from the installed ones.
fn names_every_change(placement: &Placement<'_>, installed: &Installed) -> bool {
    installed.services.iter().all(|(service, hosts)| {
        placement.is_named(service) || placement.record.services.get(service) == Some(hosts)
    })
}

fn installed(host: &Host<'_>, fleet: &Fleet<'_>) -> anyhow::Result<Option<Installed>> {
    let name = &fleet.workspace.override_name;
    let Some(file) = host.read_file(name)? else { return Ok(None) };
    match Record::parse(&file.text) {
        Some(record) if record.project == fleet.workspace.project => {
            Ok(Some(Installed { services: record.services, modified: file.modified }))
        }
        _ => bail!(
            "{} on {} is not weft's file for this project, or has been edited; move it away",
            host.path(name),
            host.name
        ),
    }
}

fn is_newer(
    remote: &Installed,
    host: &Host<'_>,
    local: Option<&Installed>,
    here: &Host<'_>,
) -> bool {
    if host.deployment.revision > here.deployment.revision {
        return true;
    }

    let position = |installed: &Installed| {
        host.deployment.history.iter().rposition(|services| *services == installed.services)
    };
    match position(remote) {
        // `weft compose check` wrote it, so only the files' times are known.
        None => local.is_none_or(|local| remote.modified > local.modified),
        // The host has missed a deployment, or one stopped between two hosts.
        Some(_)
            if here.deployment.revision > host.deployment.revision
                || here.deployment.pending.is_some() =>
        {
            false
        }
        // Git or a backup can bring an earlier file back.
        Some(remote) => {
            local.is_none_or(|local| position(local).is_some_and(|local| local < remote))
        }
    }
}

/// An unreachable host may have anonymous volumes, which no item stands for.
pub(super) fn check_unreachable(
    placement: &Placement<'_>,
    fleet: &Fleet<'_>,
) -> anyhow::Result<()> {
    for (name, service) in placement.layout.project.services() {
        for host in
            placement.lost(name).into_iter().filter(|host| fleet.unreachable.contains(&host.id))
        {
            let is_known = service.has_image || host.part.docker;
            let may_have_data = volumes::has_data(placement.layout, name) || !is_known;
            ensure!(
                !may_have_data,
                "cannot move the data of {name}, because {}",
                choices::unreachable(&host.name)
            );
        }
    }
    Ok(())
}

/// The records describe the data in one directory, so they must not be applied to a second checkout.
pub(super) fn check_directory(surveyed: &Surveyed, here: &Host<'_>) -> anyhow::Result<()> {
    let Item::ProjectPath(path) = &surveyed.item else { return Ok(()) };
    let in_use = here.own_containers().map(Container::directory);
    for directory in in_use.chain(here.deployment.directory.as_deref()) {
        let Ok(other) = Path::new(directory).join(path).canonicalize() else { continue };
        ensure!(
            Path::new(&here.path(path)).canonicalize().is_ok_and(|place| place == other),
            "the project has its ./{path} in {directory}; run this command there, or move that data here"
        );
    }
    Ok(())
}

/// A container that leaves must use the data that moves, and nothing else of the project may write it.
pub(super) fn check_containers(surveyed: &Surveyed, fleet: &Fleet<'_>) -> anyhow::Result<()> {
    for host in fleet.hosts.values() {
        check_leaving_mounts(surveyed, host)?;
        check_other_users(surveyed, host, &fleet.workspace.project)?;
    }
    Ok(())
}

fn check_leaving_mounts(surveyed: &Surveyed, host: &Host<'_>) -> anyhow::Result<()> {
    let Surveyed { item, usage, .. } = surveyed;
    let had_data = usage.before.contains(&host.id) || host.copies[item].current;
    if !had_data || usage.after.contains(&host.id) || matches!(item, Item::Anonymous { .. }) {
        return Ok(());
    }

    for container in host.own_containers().filter(|container| container.has_run()) {
        ensure!(
            !usage.services.contains(container.service())
                || surveyed.is_mounted_by(host.id, container),
            "{} on {} does not mount {item}, so its data may be elsewhere; make the project's files \
             and .env agree on all hosts, and deploy them before you move the service",
            container.name(),
            host.name
        );
    }
    Ok(())
}

/// Another project's container, such as a backup job, may keep running on the source.
fn check_other_users(surveyed: &Surveyed, host: &Host<'_>, project: &str) -> anyhow::Result<()> {
    let Surveyed { item, plan, places, .. } = surveyed;
    let is_source = plan.has(host.id, |action| matches!(action, Action::HandOver(_)));
    let is_destination = plan.has(host.id, |action| action == Action::Attach);

    for container in host.containers.iter().filter(|container| container.is_running()) {
        let is_other_user =
            places[&host.id].other_users.iter().any(|name| name == container.name())
                && surveyed.is_mounted_by(host.id, container);
        let must_stop = is_destination || is_source && container.project() == project;
        if is_other_user && must_stop {
            bail!(
                "{item} is in use on {}; run `{}` there, and repeat this command",
                host.name,
                command!("docker stop {}", container.name())
            );
        }
    }
    Ok(())
}
