//! Refuses a deployment that would undo another one, or that needs an unreachable host.
//!
//! A placement assigns each service to hosts, and every host has a copy of it in its override file.
//! Each host also records the number of the last deployment that it took part in (`revision`), and
//! the placements that were deployed (`history`).

use anyhow::{bail, ensure};
use weft_shell::command;

use crate::{
    deploy::facts::{fleet::Fleet, host::Host, records::Assignment},
    place::{placement::Placement, volumes},
    read::{hosts, record::Record},
};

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

        ensure!(
            !is_newer(&remote, host, local.as_ref(), fleet.local()),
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
            let are_volumes_known = service.has_image || host.part.docker;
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

pub(crate) fn unreachable(host: &str) -> String {
    format!(
        "{host} is unreachable; pass its SSH destination with --host {host}=USER@HOST. Only if the host is gone for good, run `{}`",
        command!("weft node rm {}", host)
    )
}
