//! Takes the hosts from their old networks and override to the new ones, once the data has arrived.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use weft_executor::protocol::{
    compose::{Recreate, ServiceVerb},
    docker::RemoveNetwork,
};
use weft_terminal::output::join_with_and;

use super::{
    attachment,
    session::{LiveHost, Session, step},
};
use crate::{
    deploy::{
        facts::container::Container,
        plan::{
            deployment::Deployment,
            overrides::Phase,
            release::{is_cut_off, must_leave_first},
            staging::Installation,
        },
        progress::{failed, report},
    },
    place::placement::Placement,
};

/// Removes the old bridges and conflicting containers, attaches the moved data, and installs the
/// final override. Starts no service.
pub(crate) fn switch(deployment: &Deployment<'_>, session: &mut Session<'_>) -> anyhow::Result<()> {
    if deployment.installation == Installation::Staged {
        return Ok(());
    }

    let placement = deployment.release.placement;
    for id in session.fleet.ids() {
        let host = session.host_mut(id);
        leave_bridges(placement, host)?;

        remove_leaving(placement, host)?;
    }

    let mut created = BTreeMap::new();
    for id in session.fleet.ids() {
        created.insert(id, attachment::attach_all(deployment, session.host_mut(id))?);
    }

    // Install the final override on this host last, in case the command is interrupted here. If
    // this host had it first, the operator might copy it by hand to a host that still has the
    // interim override. A plain `up` there may by then have removed the containers that hold the
    // moved anonymous volumes, so the services would start with empty ones.
    for id in session.fleet.ids().into_iter().rev() {
        let host = &session.hosts[&id];
        let activity = "installing the override";
        if !placement.is_unchanged() {
            report(&host.name, activity);
        }
        host.install_override(deployment.overrides.texts(Phase::Final))
            .with_context(|| failed(&host.name, activity))?;
    }

    // Attaching created containers with a temporary override, so recreate them with the final one.
    created
        .into_iter()
        .try_for_each(|(id, services)| recreate(placement, session.host_mut(id), services))
}

/// Removes the containers that must leave the host before their successors start. Any other
/// leaving service keeps running until its successor works.
fn remove_leaving(placement: &Placement<'_>, host: &mut LiveHost<'_>) -> anyhow::Result<()> {
    let mut services = host.services_where(|_| true);
    services.retain(|name| {
        let service = placement.layout.project.services.get(name);
        !placement.record.places(name, host.id) && service.is_some_and(must_leave_first)
    });
    if services.is_empty() {
        return Ok(());
    }

    step(host, &format!("removing {}", join_with_and(&services)), |host| {
        host.remove(&|container| services.contains(container.service()))
    })
}

/// Stops the project on the host and removes its bridge networks, if weft networks replace them.
fn leave_bridges(placement: &Placement<'_>, host: &mut LiveHost<'_>) -> anyhow::Result<()> {
    let bridges = placement.layout.bridges(&host.member);
    if bridges.is_empty() {
        return Ok(());
    }

    let activity =
        format!("stopping the project to replace the bridge {}", join_with_and(&bridges));
    step(host, &activity, |host| {
        host.update_deployment(|record| record.left_bridge = true)?;

        // Use Compose rather than Docker, because it stops each service before its dependencies.
        let mut running = host.services_where(Container::is_running);
        running.retain(|name| placement.layout.project.services.contains_key(name));
        if !running.is_empty() {
            host.control_services(ServiceVerb::Stop, running.into_iter().collect())?;
        }
        host.refresh()?;

        for bridge in &bridges {
            host.call(RemoveNetwork { name: (*bridge).clone() })?;
        }
        Ok(())
    })
}

/// Recreates the containers that refer to a removed network, or that cannot wait for a new one. Also
/// recreates the containers of `services`, because their labels refer to the temporary override.
fn recreate(
    placement: &Placement<'_>,
    host: &mut LiveHost<'_>,
    mut services: BTreeSet<String>,
) -> anyhow::Result<()> {
    services.extend(host.services_where(|container| {
        host.deployment.left_bridge || is_cut_off(placement, host, container)
    }));
    services.retain(|service| placement.record.places(service, host.id));

    if !services.is_empty() {
        step(host, &format!("connecting {}", join_with_and(&services)), |host| {
            host.create(host.plain_invocation(), &services, Recreate::Always)
        })?;
    }
    host.update_deployment(|record| record.left_bridge = false)
}
