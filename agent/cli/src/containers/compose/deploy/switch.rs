//! Takes the hosts from their old networks and override to the new ones, once the data has arrived.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::NodeId;

use super::{
    attachment, container::Container, deployment::Deployment, fleet::Fleet, host::Host,
    inventory::is_storage, overrides::Stage, progress::step,
};
use crate::containers::compose::{
    advice::join_with_and, project::Service, spread::placed::placement::Placement,
};

pub(super) fn switch(deployment: &Deployment<'_>, fleet: &mut Fleet<'_>) -> anyhow::Result<()> {
    let placement = deployment.placement;
    for id in fleet.ids() {
        let host = fleet.host_mut(id);
        leave_bridges(placement, host)?;

        // Other services keep running until their successors do.
        remove_leaving(placement, host, &|service| {
            let has_storage = service.writable_mounts().any(is_storage);
            has_storage || service.has_fixed_address() || blocks_port(placement, service, id)
        })?;
    }

    let mut created = BTreeMap::new();
    for id in fleet.ids() {
        created.insert(id, attachment::attach_all(deployment, fleet.host_mut(id))?);
    }

    // This host is last. Until another has the new override, a plain `up` there removes the containers
    // that hold the anonymous volumes, and a copy of this host's override would then start empty ones.
    for id in fleet.ids().into_iter().rev() {
        step(fleet.host_mut(id), "installing the override", |host| {
            deployment.overrides.install(Stage::Final, host)
        })?;
    }
    created
        .into_iter()
        .try_for_each(|(id, services)| recreate(placement, fleet.host_mut(id), services))
}

/// Removes the containers of the services that pass `test`, and are not placed on the host.
pub(super) fn remove_leaving(
    placement: &Placement<'_>,
    host: &mut Host<'_>,
    test: &dyn Fn(&Service) -> bool,
) -> anyhow::Result<()> {
    let mut services = host.services_where(|_| true);
    services.retain(|name| {
        !placement.record.places(name, host.id)
            && placement.layout.project.services.get(name).is_some_and(test)
    });
    if services.is_empty() {
        return Ok(());
    }

    let is_leaving = |container: &Container| services.contains(container.service());
    step(host, &format!("removing {}", join_with_and(&services)), |host| {
        host.refresh()?;
        host.control("stop", &is_leaving)?;
        host.control("rm", &is_leaving)
    })
}

/// Returns whether a service of `host` may need a port of the `leaving` one.
fn blocks_port(placement: &Placement<'_>, leaving: &Service, host: NodeId) -> bool {
    let staying =
        placement.layout.project.services().filter(|(name, _)| placement.record.places(name, host));
    let mut ports =
        staying.flat_map(|(_, service)| &service.ports).filter(|port| port.published.is_some());
    leaving.uses_host_network()
        || ports.any(|port| leaving.ports.iter().any(|other| other.published == port.published))
}

fn leave_bridges(placement: &Placement<'_>, host: &mut Host<'_>) -> anyhow::Result<()> {
    let bridges = placement.layout.bridges(host.member);
    if bridges.is_empty() {
        return Ok(());
    }

    step(
        host,
        &format!("stopping the project to replace the bridge {}", join_with_and(&bridges)),
        |host| {
            host.deployment.left_bridge = true;
            host.save_deployment()?;

            // Compose stops each service before those that it depends on.
            let mut running = host.services_where(Container::is_running);
            running.retain(|name| placement.layout.project.services.contains_key(name));
            host.compose_next(&Vec::from_iter(
                ["stop"].into_iter().chain(running.iter().map(String::as_str)),
            ))?;
            host.refresh()?;

            bridges
                .iter()
                .try_for_each(|bridge| host.connection.docker(&["network", "rm", bridge]).map(drop))
        },
    )
}

/// Recreates the containers that refer to a removed network, and those of `services`, whose labels
/// name the temporary override.
fn recreate(
    placement: &Placement<'_>,
    host: &mut Host<'_>,
    mut services: BTreeSet<String>,
) -> anyhow::Result<()> {
    services.extend(host.services_where(|container| {
        host.deployment.left_bridge
            || placement.layout.lacks_network(container.service(), host.member)
    }));
    services.retain(|service| placement.record.places(service, host.id));

    if !services.is_empty() {
        let mut arguments = vec!["up", "--no-start", "--no-deps", "--force-recreate"];
        arguments.extend(services.iter().map(String::as_str));
        step(host, &format!("connecting {}", join_with_and(&services)), |host| {
            host.compose(&arguments)?;
            host.refresh()
        })?;
    }
    if std::mem::take(&mut host.deployment.left_bridge) {
        host.save_deployment()?;
    }
    Ok(())
}
