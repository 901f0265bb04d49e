//! Refuses a placement that cannot start, or that would lose data. Performs no I/O.

use anyhow::{bail, ensure};
use weft_host::container::host_file::DIRECTORY;
use weft_model::{command, shell::ShellCommand};

use super::{
    copies::{self, Transfer},
    placement::Placement,
    volumes,
};
use crate::containers::compose::{
    advice::some,
    hosts::{Host, Readiness},
};

pub(super) fn check(placement: &Placement<'_>, compose: &ShellCommand) -> anyhow::Result<()> {
    let project = placement.layout.project;
    for host in &placement.hosts {
        readiness(placement, host)?;
    }
    for (name, address) in project
        .networks
        .keys()
        .filter(|it| placement.layout.spans_hosts(it))
        .flat_map(|it| project.fixed_addresses(it))
    {
        ensure!(
            placement.record.services[name].len() == 1 || !placement.is_named(name),
            "{name} has the fixed address {address}, so it can run on only one host; name one, or remove the address"
        );
    }
    placement.hosts.iter().try_for_each(|host| departures(placement, host, compose))?;
    copies::transfers(placement).iter().try_for_each(|it| transfer(placement, it))
}

fn transfer(
    placement: &Placement<'_>,
    Transfer { from, to, items, .. }: &Transfer<'_>,
) -> anyhow::Result<()> {
    let Placement { layout, earlier, .. } = placement;
    let had_part = !to.part.containers.is_empty()
        || earlier.record.as_ref().is_some_and(|it| it.hosts.contains_key(&to.id));
    for source in items.iter().map(|it| it.1.source) {
        // Compose no longer stops the container of a renamed service.
        let mut orphans = from
            .part
            .containers
            .iter()
            .filter(|it| it.is_running() && !layout.project.services.contains_key(&it.service));
        if let Some(user) = orphans.find(|it| it.mounts.values().any(|it| it == source)) {
            bail!(
                "{source} is in use on {}; run `{}` there, and repeat this command",
                from.name,
                command!("docker stop {}", user.name)
            );
        }
        ensure!(
            had_part || !volumes::has_content(to, source),
            "{} already has the volume {source}, which may belong to another installation; remove it if you do not need it, or name another host",
            to.name
        );
    }
    Ok(())
}

/// A host that keeps its services may be down, but it must be able to read the files.
fn readiness(placement: &Placement<'_>, host: &Host) -> anyhow::Result<()> {
    let Placement { record, earlier, .. } = placement;
    let mut services = record.services.keys().filter(|it| record.places(it, host.id));
    let gains = services.any(|it| !placement.was_on(it, host));
    let is_new = earlier.record.as_ref().is_none_or(|it| !it.hosts.contains_key(&host.id))
        && (record.hosts.contains_key(&host.id) || host.id == placement.hosts[0].id);
    let name = &host.name;
    match host.readiness {
        Readiness::Outdated if gains || is_new => {
            bail!("--place needs weft 0.6.0 or later on {name}; upgrade weft there")
        }
        Readiness::WithoutFile if gains || is_new => {
            bail!(
                "{name} lacks its file in {DIRECTORY}; make that directory writable, and restart weft there"
            )
        }
        Readiness::WithoutDocker if gains => bail!(
            "Docker is not running on {name}, or its agent has `docker = false`; start Docker there, or name another host"
        ),
        _ => Ok(()),
    }
}

/// The services with data that leave `host` must have stopped, or their copy would be inconsistent.
fn departures(
    placement: &Placement<'_>,
    host: &Host,
    compose: &ShellCommand,
) -> anyhow::Result<()> {
    let Placement { layout, .. } = placement;
    let leaving = layout.project.services().filter(|(name, service)| {
        placement.lost(name).iter().any(|it| it.id == host.id)
            && (volumes::has_data(layout, name) || !host.part.docker && !service.has_image)
    });
    let (leaving, name) = (Vec::from_iter(leaving.map(|it| it.0)), &host.name);
    ensure!(
        leaving.is_empty() || host.part.docker,
        "cannot check that {} has stopped on {name}; start Docker and weft 0.6.0 or later there. If the host is lost, run `{}`",
        some(&leaving),
        command!("weft node rm {}", name)
    );
    // A fallback to a bridge starts a second copy of other hosts' services, whose data does not move.
    let is_copy = |service: &str| {
        !placement.is_named(service)
            && !placement.was_on(service, host)
            && !layout.bridges(host).is_empty()
            && placement.hosts.iter().any(|it| placement.was_on(service, it) && it.runs(service))
    };
    let running = Vec::from_iter(leaving.into_iter().filter(|it| host.runs(it) && !is_copy(it)));
    let Some(first) = running.first() else { return Ok(()) };
    let alternative = if placement.is_named(first) {
        String::new()
    } else {
        format!(". To keep it there, add --place {first}={name}")
    };
    bail!(
        "cannot move the data of {} while it is in use on {name}; run `{compose} {}` there, and repeat this \
         command for the steps that copy it{alternative}",
        some(&running),
        command!("stop {}", running)
    )
}
