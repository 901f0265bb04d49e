//! Finds the paths to a published port that open or close when its service leaves a Docker bridge.

use std::{collections::BTreeSet, net::IpAddr};

use anyhow::Context as _;
use weft_terminal::output::join_with_and;

use super::Hazard;
use crate::{
    deploy::{facts::host::Host, plan::release::Release},
    read::project::Port,
    review::ports::refuses_ipv6,
};

/// Returns the bridges on `host` that a service with a public port leaves.
pub(crate) fn with_ports(release: &Release<'_>, host: &Host) -> BTreeSet<String> {
    let project = release.placement.layout.project;
    let mut bridges = BTreeSet::new();
    for (name, service) in project.services() {
        if service.ports.iter().any(is_public) {
            bridges.extend(left_by(release, host, name));
        }
    }
    bridges
}

/// Reports the firewall rules that protect a bridge, and that would miss the weft network.
pub(crate) fn bypassed_rules(release: &Release<'_>, host: &Host) -> anyhow::Result<Vec<Hazard>> {
    let mut hazards = Vec::new();
    for bridge in with_ports(release, host) {
        let reading = host.readings.bridge_rules.get(&bridge);
        let reading =
            reading.with_context(|| format!("the firewall of {} has not been read", host.name))?;
        let Some(chain) = reading else { continue };

        let problem = format!(
            "A firewall rule on {} drops traffic by the subnet or interface of the bridge {bridge} \
             ({chain}). It will miss the weft network, so the project's ports may open.",
            host.name
        );
        let remedy = "Make the rule match the port instead, as with `-m conntrack --ctorigdstport PORT`, \
                 or bind the ports to 127.0.0.1.";
        hazards.push(Hazard::needing_consent(problem, remedy));
    }
    Ok(hazards)
}

/// Reports the services whose ports refuse IPv6 visitors, which Docker's proxy serves on a bridge.
pub(crate) fn refused_ipv6(release: &Release<'_>, host: &Host) -> Option<Hazard> {
    if !host.system.addresses.iter().any(is_global_ipv6) {
        return None;
    }

    let placement = release.placement;
    let layout = placement.layout;
    let leaves_bridge = |name: &str| !left_by(release, host, name).is_empty();
    let services = layout.project.services_where(|name, service| {
        let is_new = placement.earlier.record.is_none() || placement.gains(name, &host.member);
        placement.record.places(name, host.id)
            && (is_new || leaves_bridge(name))
            && !layout.weft_networks(name).is_empty()
            && refuses_ipv6(layout.project, service, layout.state)
    });
    if services.is_empty() {
        return None;
    }

    Some(Hazard {
        problem: format!(
            "{} has a public IPv6 address, but on a weft network without IPv6, the ports of {} will \
             refuse IPv6 visitors.",
            host.name,
            join_with_and(&services)
        ),
        remedy: "Set `enable_ipv6: true` on the network, or create an external one with --ipv6, and let \
                 the server listen on IPv6. If you serve only IPv4, bind the ports to 0.0.0.0."
            .into(),
        needs_consent: services.into_iter().any(leaves_bridge),
    })
}

/// Returns the bridges on `host` that a weft network replaces for a service: those that weft
/// converts, and those that its containers have but its settings no longer name.
fn left_by(release: &Release<'_>, host: &Host, service: &str) -> BTreeSet<String> {
    let layout = release.placement.layout;
    let mut bridges = layout.weft_networks(service);
    bridges.retain(|name| layout.bridges(&host.member).contains(&name));

    let is_created = release.workload.created[&host.id].contains(service);
    if is_created && layout.lacks_network(service, &host.member) {
        let networks = layout.project.networks_of(&layout.project.services[service]);
        let named: Vec<_> = networks.map(|network| &network.name).collect();
        let attached = host.containers_of(service).flat_map(|container| &container.networks);
        bridges.extend(attached.filter(|name| !named.contains(name)).cloned());
    }

    bridges.retain(|name| host.member.driver_of(name) == Some("bridge"));
    bridges
}

fn is_public(port: &Port) -> bool {
    port.address().is_none_or(|address| !address.is_loopback())
}

/// Returns whether an address is in 2000::/3.
fn is_global_ipv6(address: &IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.segments()[0] >> 13 == 1)
}
