//! Refuses a placement that would leave running data behind. Performs no I/O.

use std::path::Path;

use anyhow::{bail, ensure};
use weft_model::{command, shell::ShellCommand};

use super::{
    copies::{self, Transfer},
    holders::Group,
};
use crate::{
    common::output::join_with_and,
    compose::{
        place::{placement::Placement, volumes},
        read::hosts::{Host, join_names},
    },
};

/// Fails if the printed steps could not copy the data safely.
pub(crate) fn check_copies(
    placement: &Placement<'_>,
    compose: &ShellCommand,
    directory: &Path,
) -> anyhow::Result<()> {
    for host in &placement.hosts {
        check_stopped(placement, host, compose)?;
    }

    // Skip the remaining checks if `weft compose deploy` must move the data, because that command
    // makes its own checks.
    if Group::all(placement).any(Group::needs_deploy) {
        return Ok(());
    }

    for transfer in copies::transfers(placement, directory) {
        for item in &transfer.items {
            check_transfer(placement, &transfer, item.stored.source)?;
        }
    }
    Group::all(placement).try_for_each(check_one_source)
}

/// Fails if several hosts may have the group's current data. The error lists the command that sets
/// each copy aside.
fn check_one_source(group: Group<'_>) -> anyhow::Result<()> {
    if !group.is_ambiguous() {
        return Ok(());
    }

    let holders = group.holders();
    let mut message = format!(
        "the current data of {} may be on any of {}; use `weft compose deploy`, or move each \
         outdated copy to the volume {} and repeat this command",
        join_with_and(group.services),
        join_names(&holders),
        copies::aside_volume(group.placement.layout.project)
    );
    for host in holders {
        message += &format!(". On {}, that is `{}`", host.name, copies::give_up(group, host));
    }
    bail!(message)
}

/// Fails unless the services with data that leave `host` are known to have stopped there. A copy of
/// a running service's data would be inconsistent.
fn check_stopped(
    placement: &Placement<'_>,
    host: &Host,
    compose: &ShellCommand,
) -> anyhow::Result<()> {
    let layout = placement.layout;

    // Find the services that leave the host and may have data there. An image can declare volumes,
    // which are unknown if that host's Docker does not respond and this host lacks the image.
    let leaving = layout.project.services_where(|name, service| {
        let may_have_unseen_volumes = !host.part.docker && !service.has_image;
        placement.leaves(name, host) && (volumes::has_data(layout, name) || may_have_unseen_volumes)
    });
    ensure!(
        leaving.is_empty() || host.part.docker,
        "cannot check that {} has stopped on {}; start Docker and weft 0.6.0 or later there. If \
         the host is lost, run `{}`",
        join_with_and(&leaving),
        host.name,
        command!("weft node rm {}", host.name)
    );

    let mut running = leaving;
    running.retain(|name| host.runs(name) && !is_stray_copy(placement, name, host));
    let Some(first) = running.first() else { return Ok(()) };

    let mut message = format!(
        "cannot move the data of {} while it is in use on {}; run `{compose} {}` there, and repeat \
         this command for the steps that copy it",
        join_with_and(&running),
        host.name,
        command!("stop {}", running)
    );
    if !placement.is_named(first) {
        message += &format!(". To keep it there, add --place {first}={}", host.name);
    }
    bail!("{message}. `weft compose deploy` stops and moves it for you")
}

/// Returns whether the container of `service` on `host` is an accidental duplicate. That happens
/// if Compose ran there without weft's override, and so started every service on a Docker bridge.
/// The duplicate's data does not move, so it need not stop.
fn is_stray_copy(placement: &Placement<'_>, service: &str, host: &Host) -> bool {
    if placement.is_named(service) || placement.was_on(service, host) {
        return false;
    }

    let runs_on_its_own_host =
        placement.hosts.iter().any(|other| placement.was_on(service, other) && other.runs(service));
    runs_on_its_own_host && placement.layout.is_on_bridge(host)
}

/// Fails if an orphaned container uses `source` on the old host, or if the new host has a volume
/// with that name which may belong to another installation.
fn check_transfer(
    placement: &Placement<'_>,
    transfer: &Transfer<'_>,
    source: &str,
) -> anyhow::Result<()> {
    let Transfer { from, to, .. } = transfer;

    // Look for the container of a renamed service, because `docker compose stop` misses it.
    for container in from.users_of(source).filter(|container| container.is_running()) {
        ensure!(
            placement.layout.project.services.contains_key(&container.service),
            "{source} is in use on {}; run `{}` there, and repeat this command",
            from.name,
            command!("docker stop {}", container.name)
        );
    }

    let had_part = to.has_containers() || placement.earlier.has_host(to.id);
    ensure!(
        had_part || !volumes::has_content(to, source),
        "{} already has the volume {source}, which may belong to another installation; remove it \
         if you do not need it, or name another host",
        to.name
    );
    Ok(())
}
