//! Refuses a placement that cannot start. Performs no I/O.

use anyhow::{bail, ensure};
use weft_host::container::host_file::DIRECTORY;

use super::placement::Placement;
use crate::read::{
    hosts::{Host, Readiness},
    project::FixedAddress,
};

/// Fails if the hosts could not start their services.
pub(crate) fn check_hosts(placement: &Placement<'_>) -> anyhow::Result<()> {
    for host in &placement.hosts {
        check_readiness(placement, host)?;
    }

    let project = placement.layout.project;
    for key in project.networks.keys().filter(|key| placement.layout.spans_hosts(key)) {
        for FixedAddress { service, ip } in project.fixed_addresses(key) {
            check_single_host(placement, service, &ip.to_string())?;
        }
        for (name, service) in project.services() {
            if let Some(mac) = service.mac_address_on(key) {
                check_single_host(placement, name, mac)?;
            }
        }
    }
    Ok(())
}

fn check_single_host(
    placement: &Placement<'_>,
    service: &str,
    address: &str,
) -> anyhow::Result<()> {
    let is_spread_now = placement.record.services[service].len() > 1 && placement.is_named(service);
    ensure!(
        !is_spread_now || placement.is_dormant(service),
        "{service} has the fixed address {address}, so it can run on only one host; name one, or \
         remove the address"
    );
    Ok(())
}

/// Fails if `host` cannot follow the placement. A host that is new to the project or gains a
/// service must have the file with its node ID, and one that gains a service must also run Docker.
/// An unreachable host passes.
fn check_readiness(placement: &Placement<'_>, host: &Host) -> anyhow::Result<()> {
    let record = &placement.record;
    let gains_service = record.services.keys().any(|name| placement.gains(name, host));
    let uses_files = record.hosts.contains_key(&host.id) || host.id == placement.here().id;
    let is_new = uses_files && !placement.earlier.has_host(host.id);

    let name = &host.name;
    match host.readiness {
        Readiness::WithoutFile if gains_service || is_new => bail!(
            "{name} lacks its file in {DIRECTORY}; make that directory writable, and restart weft \
             there"
        ),
        Readiness::WithoutDocker if gains_service => bail!(
            "Docker is not running on {name}, or its agent has `docker = false`; start Docker \
             there, or name another host"
        ),
        _ => Ok(()),
    }
}
