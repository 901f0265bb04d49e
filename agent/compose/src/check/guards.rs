//! Refuses a placement that would leave running data behind. Performs no I/O.

use anyhow::{bail, ensure};
use weft_shell::{ShellCommand, command};
use weft_terminal::output::join_with_and;

use crate::{
    place::{placement::Placement, volumes},
    read::hosts::Host,
};

/// Fails if a service would leave data that is still in use. `deploy` is the command that moves it.
pub(super) fn check_running_data(
    placement: &Placement<'_>,
    deploy: &ShellCommand,
) -> anyhow::Result<()> {
    for host in &placement.hosts {
        check_stopped(placement, host, deploy)?;
        check_orphans(placement, host)?;
    }
    Ok(())
}

/// Fails unless the services with data that leave `host` are known to have stopped there. With the
/// new override, a plain `up` would start them a second time, without their data.
fn check_stopped(
    placement: &Placement<'_>,
    host: &Host,
    deploy: &ShellCommand,
) -> anyhow::Result<()> {
    let layout = placement.layout;

    // Find the services that leave the host and may have data there. An image can declare volumes,
    // which are unknown if that host's Docker does not respond and this host lacks the image.
    let leaving = layout.project.services_where(|name, service| {
        let may_have_unseen_volumes =
            !host.part.docker && !service.has_image && !placement.is_dormant(name);
        placement.leaves(name, host) && (volumes::has_data(layout, name) || may_have_unseen_volumes)
    });
    ensure!(
        leaving.is_empty() || host.part.docker,
        "cannot check that {} has stopped on {}; start Docker and weft there. If the host is \
         lost, run `{}`",
        join_with_and(&leaving),
        host.name,
        command!("weft node rm {}", host.name)
    );

    let mut running = leaving;
    running.retain(|name| host.runs(name) && !is_stray_copy(placement, name, host));
    let Some(first) = running.first() else { return Ok(()) };

    let mut message = format!(
        "cannot move the data of {} while it is in use on {}; run `{deploy}`, which stops and \
         moves it",
        join_with_and(&running),
        host.name
    );
    if !placement.is_named(first) {
        message += &format!(". To keep it there, add --place {first}={}", host.name);
    }
    bail!(message)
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

/// Fails if data that leaves `host` is in use by a container that the project no longer has, such
/// as that of a renamed service.
fn check_orphans(placement: &Placement<'_>, host: &Host) -> anyhow::Result<()> {
    let layout = placement.layout;
    let leaving = layout.project.services_where(|name, _| placement.leaves(name, host));

    for source in leaving.into_iter().flat_map(|name| volumes::sources(layout, name)) {
        for container in host.users_of(source).filter(|container| container.is_running()) {
            ensure!(
                layout.project.services.contains_key(&container.service),
                "{source} is in use on {}; run `{}` there, and repeat this command",
                host.name,
                command!("docker stop {}", container.name)
            );
        }
    }
    Ok(())
}
