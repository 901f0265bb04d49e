//! Refuses a deployment that would undo another one, or that needs an unusable host.
//!
//! A placement assigns each service to hosts, and every host has a copy of it in its override file.
//! Each host also records the number of the last deployment that it took part in (`revision`), and
//! the placements that were deployed (`history`).

use anyhow::{bail, ensure};
use weft_model::CollectTree as _;
use weft_shell::command;

use crate::{
    deploy::facts::{fleet::Fleet, host::Host, records::Assignment, source::Review},
    place::{layout::Layout, placement::Placement, volumes},
    read::{
        hosts,
        program::release,
        record::{Nodes, Record},
    },
    write::encryption,
};

/// The oldest Compose version that supports everything in the override.
const MIN_COMPOSE: &str = "2.26";

/// The placement in a host's override.
struct Installed {
    services: Assignment,
    modified: i64,
}

/// Fails if another host has a newer placement, which this deployment would undo by accident.
pub(crate) fn check_placements(placement: &Placement<'_>, fleet: &Fleet) -> anyhow::Result<()> {
    let workspace = &fleet.workspace;
    let local = installed(fleet.local(), fleet)?;
    for host in fleet.hosts.values().filter(|host| host.id != fleet.here) {
        let Some(remote) = installed(host, fleet)? else { continue };

        let matches_new = remote.services == placement.record.services;
        let matches_local = local.as_ref().is_some_and(|local| local.services == remote.services);
        if matches_new || matches_local {
            continue;
        }

        // The host has a third placement. Replacing it is no accident if this host has missed no
        // deployment, a deployment installed that placement, and the operator has passed `--place`
        // for every service that would change.
        let is_up_to_date_here = host.deployment.revision <= fleet.local().deployment.revision;
        let was_deployed = host.deployment.history.contains(&remote.services);
        if is_up_to_date_here && was_deployed && names_every_change(placement, &remote) {
            continue;
        }

        if !is_newer(&remote, host, local.as_ref(), fleet.local()) {
            continue;
        }
        ensure!(
            local.is_some(),
            "{} is missing from this directory, but is on {}; restore it and {}, for example with \
             `git stash pop`, or copy both from {} on {}",
            workspace.override_name,
            fleet.names(&hosts_with_override(fleet)),
            workspace.selection_name,
            host.directory,
            host.name
        );
        bail!(
            "{} has a newer placement; copy {} and {} from its directory {}",
            host.name,
            workspace.override_name,
            workspace.selection_name,
            host.directory
        );
    }
    Ok(())
}

/// Describes a missing override that this deployment can write again, without changing the placement
/// by accident.
pub(crate) fn missing_override(placement: &Placement<'_>, fleet: &Fleet) -> Option<String> {
    let holders = hosts_with_override(fleet);
    let was_deployed = !holders.is_empty() || has_deployed(fleet.local());
    if placement.earlier.record.is_some() || !was_deployed {
        return None;
    }

    let others = match holders.len() {
        0 => "and on every other host".into(),
        _ => format!("but is on {}", fleet.names(&holders)),
    };
    Some(format!(
        "{} is missing from this directory, {others}. weft will write it again, from where the \
         containers and the data are.",
        fleet.workspace.override_name
    ))
}

/// Returns whether a deployment has left an override in the host's present directory.
pub(super) fn has_deployed(host: &Host) -> bool {
    let record = &host.deployment;
    !record.history.is_empty()
        && record.pending.is_none()
        && record.directory.as_ref() == Some(&host.directory)
}

fn hosts_with_override(fleet: &Fleet) -> Nodes {
    let has_record = |host: &&Host| {
        host.override_file.as_ref().is_some_and(|file| Record::parse(&file.text).is_some())
    };
    fleet.others().filter(has_record).map(|host| host.id).collect_tree()
}

/// Returns whether the operator has named each service whose hosts differ from the installed ones.
fn names_every_change(placement: &Placement<'_>, installed: &Installed) -> bool {
    installed.services.iter().all(|(service, hosts)| {
        placement.is_named(service) || placement.record.services.get(service) == Some(hosts)
    })
}

/// Reads the placement in a host's override. Returns `None` if the host has no override, and fails
/// if the file is not one that weft generated for this project.
fn installed(host: &Host, fleet: &Fleet) -> anyhow::Result<Option<Installed>> {
    let name = &fleet.workspace.override_name;
    let Some(file) = host.override_file.as_ref().filter(|file| !file.text.is_empty()) else {
        return Ok(None);
    };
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

/// Returns whether the `remote` placement on `host` is newer than the `local` one on this host.
/// `local` is `None` if this host has no override.
fn is_newer(remote: &Installed, host: &Host, local: Option<&Installed>, here: &Host) -> bool {
    if host.deployment.revision > here.deployment.revision {
        return true;
    }

    let position_in_history = |installed: &Installed| {
        host.deployment.history.iter().rposition(|services| *services == installed.services)
    };
    let Some(remote_position) = position_in_history(remote) else {
        // `weft compose check` wrote the remote file and kept no history, so compare the times.
        return local.is_none_or(|local| remote.modified > local.modified);
    };

    let has_missed_deployment = host.deployment.revision < here.deployment.revision;
    let was_interrupted = here.deployment.pending.is_some();
    if has_missed_deployment || was_interrupted {
        return false;
    }

    // Both hosts took part in the last deployment, but Git or a backup may since have restored an
    // earlier file on this host.
    let Some(local) = local else { return true };
    position_in_history(local).is_some_and(|local_position| local_position < remote_position)
}

/// Fails if a service that may have data would leave an unreachable host. The planner cannot check
/// this, because the anonymous volumes on such a host are missing from the list of items.
///
/// Also fails if a running service would leave a host without arriving on another.
pub(crate) fn check_unreachable(placement: &Placement<'_>, fleet: &Fleet) -> anyhow::Result<()> {
    for (name, service) in placement.layout.project.services() {
        for host in
            placement.lost(name).into_iter().filter(|host| fleet.unreachable.contains(&host.id))
        {
            let are_volumes_known =
                service.has_image || host.part.docker || placement.is_dormant(name);
            let may_have_data = volumes::has_data(placement.layout, name) || !are_volumes_known;
            ensure!(
                !may_have_data,
                "cannot move the data of {name}, because {}",
                unreachable(&host.name)
            );
        }

        let is_reachable = |host: &&hosts::Host| !fleet.unreachable.contains(&host.id);
        let stops = placement.lost(name).iter().any(|host| host.runs(name) && is_reachable(host));
        let mut successors = placement.gained(name);
        if successors.is_empty() {
            successors = placement.hosts_where(|host| placement.record.places(name, host.id));
        }
        if let Some(host) =
            successors.first().filter(|_| stops && !successors.iter().any(is_reachable))
        {
            bail!("cannot move {name}, because {}", unreachable(&host.name));
        }
    }
    Ok(())
}

pub(crate) fn check_versions(fleet: &Fleet) -> anyhow::Result<()> {
    // A version below 1.0 counts as unknown, and is accepted.
    let too_old = [1, 0, 0]..release(MIN_COMPOSE);
    for host in fleet.hosts.values() {
        let version = &host.system.compose_version;
        ensure!(
            !too_old.contains(&release(version)),
            "cannot use {}: it has Compose {version}; install {MIN_COMPOSE} or later",
            host.name
        );
    }
    Ok(())
}

pub(crate) fn check_tunnels(placement: &Placement<'_>, review: &Review) -> anyhow::Result<()> {
    let layout = Layout { encrypts_new: review.encrypts_new, ..placement.layout.clone() };
    encryption::check_tunnels(&layout, placement, &review.tunnel_faults)
}

pub(crate) fn unreachable(host: &str) -> String {
    format!(
        "{host} is unreachable; pass its SSH destination with --host {host}=USER@HOST. Only if the host is gone for good, run `{}`",
        command!("weft node rm {}", host)
    )
}
