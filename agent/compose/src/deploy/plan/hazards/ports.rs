//! Refuses the ports, addresses and names that a service cannot get on a host.

use anyhow::{bail, ensure};
use weft_api::types::{ServiceMode, ServiceStatus};
use weft_control::{limits::MAX_PORTS, projection::clash, services::labels::ServiceLabels};
use weft_host::container::naming;
use weft_model::{Label, PortRange};

use crate::{
    deploy::{
        facts::{
            claims::{Claims, HostPort},
            host::Host,
        },
        plan::release::Release,
    },
    read::project::{Project, Service},
};

pub(crate) fn check(release: &Release<'_>, host: &Host) -> anyhow::Result<()> {
    let project = &release.facts.views.of(host.id).project;
    let starting = &release.workload.created[&host.id];

    for name in starting {
        let service = &project.services[name];
        let claims = claims_of(project, service);
        if service.replicas() == 0 {
            continue;
        }

        check_count(release, project, name)?;
        if let Some(port) = claims.ports.first().filter(|_| service.replicas() > 1) {
            bail!(
                "{name} has {} replicas on {}, but only one can have the port {port}; use the label \
                 weft.publish in place of `ports:`, or remove `replicas` and name more hosts with --place",
                service.replicas(),
                host.name
            );
        }

        // A job that others wait for has released its ports when they start.
        for other in starting.iter().filter(|other| *other > name) {
            let theirs = claims_of(project, &project.services[other]);
            let take_turns = project.is_awaited_job(name) || project.is_awaited_job(other);
            let has_containers = project.services[other].replicas() > 0;
            if let Some(port) =
                claims.common_port(&theirs).filter(|_| has_containers && !take_turns)
            {
                bail!(
                    "{name} and {other} cannot both have the port {port} on {}; change one port, or \
                     name another host",
                    host.name
                );
            }
        }

        check_holders(release, host, name, &claims)?;
        check_label_ports(release, project, name)?;
        check_addresses(host, name, &claims)?;
    }
    Ok(())
}

/// Fails if weft would have to publish more ports for a container than its agent accepts.
fn check_count(release: &Release<'_>, project: &Project, name: &str) -> anyhow::Result<()> {
    let service = &project.services[name];
    let on_weft = release.layout.weft_networks(name);
    let networks = project.publishing_networks(service);
    let is_published_by_weft =
        !networks.is_empty() && networks.iter().all(|network| on_weft.contains(&network.name));

    let count = service.ports.len();
    ensure!(
        count <= MAX_PORTS || !is_published_by_weft,
        "{name} has {count} ports, but a container on a weft network can publish only {MAX_PORTS}; \
         narrow its ranges, or replace its ports and networks with `network_mode: host`"
    );
    Ok(())
}

/// Returns a service's claims, without the ports that Docker would not publish.
fn claims_of(project: &Project, service: &Service) -> Claims {
    let mut claims = Claims::of(service);
    let is_isolated = project.networks_of(service).all(|network| network.internal);
    if is_isolated && service.network_mode.as_deref() != Some("bridge") {
        claims.ports.clear();
    }
    claims
}

/// Fails if a container that the deployment leaves alone has something that `name` needs.
fn check_holders(
    release: &Release<'_>,
    host: &Host,
    name: &str,
    claims: &Claims,
) -> anyhow::Result<()> {
    let project = &release.placement.record.project;
    for container in host.containers.iter().filter(|container| container.is_running()) {
        if !container.belongs_to(project) {
            // A binding has no effect on an internal network, so trust the running service.
            if let Some(port) =
                claims.common_port(&container.claims).filter(|port| !holds(host, name, port))
            {
                bail!(
                    "{name} cannot start on {}, where {} has the port {port}; change the port, or name \
                     another host",
                    host.name,
                    container.name()
                );
            }
        } else if release.orphans[&host.id].contains(container.service())
            && !release.facts.options.removes_orphans
            && let Some(claim) = claims.conflict(&container.claims)
        {
            bail!(
                "{name} cannot start on {}, where {} has {claim}; the project no longer has that \
                 service, so add --remove-orphans",
                host.name,
                container.service()
            );
        }
    }
    Ok(())
}

/// Fails if another service has a port in the labels of `name`. The agent would refuse the new
/// container only after Compose has removed the old one.
fn check_label_ports(release: &Release<'_>, project: &Project, name: &str) -> anyhow::Result<()> {
    let mut labels = project.services[name].labels.clone();
    labels.insert(naming::PROJECT.to_owned(), project.name.clone());
    labels.insert(naming::SERVICE.to_owned(), name.to_owned());
    let Ok(Some(ServiceLabels { published, .. })) = ServiceLabels::parse(&labels) else {
        return Ok(());
    };

    let own_name = naming::Service::of(&labels).name;
    let services = release.facts.traffic.services.iter();
    let (own, others): (Vec<_>, Vec<_>) =
        services.partition(|service| is_own(release, service, own_name.as_ref()));

    // A label claims nothing if its service is declared, or if its network does not allow the port.
    let networks = project.networks_of(&project.services[name]);
    let joined: Vec<_> = networks.map(|network| network.cluster_name()).collect();
    let mut allowed = Vec::new();
    for status in &release.layout.state.networks {
        let is_declared = own.iter().any(|service| {
            service.network_id == status.network.id && service.mode != ServiceMode::Implied
        });
        if joined.contains(&status.network.name.as_str()) && !is_declared {
            allowed.extend_from_slice(&status.settings.label_ports);
        }
    }

    for port in published.iter().filter(|port| PortRange::of(port).is_within(&allowed)) {
        for holder in &others {
            ensure!(
                !holder.published.iter().any(|held| clash(&held.publication, port)),
                "{name} cannot start, because service {} has the port {}/{} in its label \
                 weft.publish; choose another port, or first deploy with the port in neither \
                 service, adding --remove-orphans if you have renamed one",
                holder.name.as_service(),
                port.ports(),
                port.protocol
            );
        }
    }
    Ok(())
}

/// Returns whether `service` is the one that this project's containers of `name` belong to.
fn is_own(release: &Release<'_>, service: &ServiceStatus, name: Option<&Label>) -> bool {
    let project = &release.layout.project.name;
    let has_replica = release.facts.traffic.endpoints.iter().any(|endpoint| {
        endpoint.service.as_ref() == name
            && endpoint.labels.get(naming::PROJECT) == Some(project)
            && service.backends.iter().any(|backend| backend.id == endpoint.id)
    });
    let declares_name = |name: &Label| {
        service.name == *name || service.qualified_name == Some(format!("{name}.{project}"))
    };
    has_replica || (service.mode != ServiceMode::Implied && name.is_some_and(declares_name))
}

/// Fails if a port is newly bound to an address that the host lacks. It would answer nowhere.
fn check_addresses(host: &Host, name: &str, claims: &Claims) -> anyhow::Result<()> {
    for port in &claims.ports {
        let Some(address) = port.address.filter(|ip| !ip.is_unspecified() && !ip.is_loopback())
        else {
            continue;
        };
        if holds(host, name, port) {
            continue;
        }

        let system = &host.system;
        let binds_any =
            if address.is_ipv4() { system.binds_any_ipv4 } else { system.binds_any_ipv6 };
        ensure!(
            binds_any || system.addresses.contains(&address),
            "{name} publishes the port {port} on {address}, which {} does not have; remove the address, \
             or set it with a variable in each host's .env",
            host.name
        );
    }
    Ok(())
}

/// Returns whether the service already runs with the port.
fn holds(host: &Host, service: &str, port: &HostPort) -> bool {
    let mut replicas = host.containers_of(service);
    replicas.any(|container| container.is_running() && container.claims.ports.contains(port))
}
