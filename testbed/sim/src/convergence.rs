//! Convergence checks that must pass soon after the last injected fault.

use std::collections::{BTreeMap, BTreeSet};

use weft_desired::PROBE_NETWORK;
use weft_model::{EndpointId, Liveness, Member, NetworkId, NodeId};

use crate::{audit::Running, host::Host, resolver, workload::Workload, world::World};

/// Runs all convergence checks and returns the first failure.
pub(crate) fn check(hosts: &[Host], world: &mut World, users: &Workload) -> Result<(), String> {
    check_views(hosts)?;
    let removed: BTreeSet<NetworkId> = world.audit.removed_networks.clone();
    for host in hosts {
        check_networks(host, users)?;
        check_state(host, world, &removed)?;
        check_kernel(host, world)?;
    }
    check_names(hosts, world)
}

/// Checks that all nodes are alive and have identical cluster views.
fn check_views(hosts: &[Host]) -> Result<(), String> {
    let mut first: Option<(usize, Vec<&Member>)> = None;
    for host in hosts {
        let Some(agent) = &host.agent else {
            return Err(format!("the agent on n{} is not running", host.index));
        };
        let view = agent.replicator.view();
        let members: Vec<&Member> = view.members.values().map(AsRef::as_ref).collect();
        let alive = members.iter().filter(|member| member.liveness == Liveness::Alive).count();
        if alive != hosts.len() || members.len() != hosts.len() {
            let unreachable = |other: &&Host| {
                let member = view.members.get(&other.id);
                member.is_none_or(|member| member.liveness != Liveness::Alive)
            };
            let unreachable: Vec<_> =
                hosts.iter().filter(unreachable).map(|other| other.index).collect();
            return Err(format!(
                "n{} knows {} nodes and considers {unreachable:?} unreachable",
                host.index,
                members.len()
            ));
        }
        match &first {
            None => first = Some((host.index, members)),
            Some((index, others)) => {
                if let Some((one, _)) = others.iter().zip(&members).find(|(a, b)| a != b) {
                    return Err(format!(
                        "n{index} and n{} have different records for node {}",
                        host.index, one.id
                    ));
                }
            }
        }
    }
    Ok(())
}

/// Checks that `host` knows every network whose creation succeeded.
fn check_networks(host: &Host, users: &Workload) -> Result<(), String> {
    let Some(agent) = &host.agent else { return Ok(()) };
    match users.created.iter().find(|id| agent.cluster.network(**id).is_none()) {
        Some(id) => Err(format!("n{} does not know network {}", host.index, id.short())),
        None => Ok(()),
    }
}

/// Checks that the saved state lists exactly the endpoints of running containers.
fn check_state(
    host: &Host,
    world: &World,
    removed_networks: &BTreeSet<NetworkId>,
) -> Result<(), String> {
    let state = host.disk.state();
    let of_host = world.audit.kept(host.index).map(|(id, _)| *id);
    let expected: BTreeSet<EndpointId> = of_host.collect();
    let own = state
        .endpoints
        .by_id
        .values()
        .filter(|own| !removed_networks.contains(&own.endpoint.network));
    let found: BTreeSet<EndpointId> = own.map(|own| own.endpoint.id).collect();
    if found != expected {
        let differ: Vec<_> = found.symmetric_difference(&expected).map(EndpointId::short).collect();
        return Err(format!(
            "the saved state of n{} has missing or extra endpoints {differ:?}",
            host.index
        ));
    }
    Ok(())
}

/// Checks that the kernel has exactly the ports of local containers and the routes to remote
/// containers in their networks.
fn check_kernel(host: &Host, world: &World) -> Result<(), String> {
    let expected: BTreeSet<EndpointId> = world.audit.kept(host.index).map(|(id, _)| *id).collect();
    let ports = host.kernel.ports.iter();
    let ports = ports.filter(|(_, port)| !world.audit.removed_networks.contains(&port.network));
    let found: BTreeSet<EndpointId> = ports.map(|(id, _)| *id).collect();
    if found != expected {
        let differ: Vec<_> = found.symmetric_difference(&expected).map(EndpointId::short).collect();
        return Err(format!("the kernel of n{} has missing or extra ports {differ:?}", host.index));
    }
    let mut elsewhere: BTreeMap<NetworkId, BTreeSet<(NodeId, std::net::IpAddr)>> = BTreeMap::new();
    for running in world.audit.running.values().filter(|running| running.host != host.index) {
        let own = elsewhere.entry(running.network).or_default();
        own.extend(running.ips.iter().map(|ip| (crate::host::node_id(running.host), *ip)));
    }
    let users = host.kernel.networks.iter().filter(|(id, _)| **id != PROBE_NETWORK);
    for (id, network) in users.filter(|(id, _)| !world.audit.removed_networks.contains(id)) {
        if host.kernel.ports_of(*id).next().is_none() {
            return Err(format!(
                "n{} still has network {} although it has no local ports",
                host.index, network.name
            ));
        }
        let remotes = network.remotes.values();
        let found: BTreeSet<_> =
            remotes.flat_map(|station| station.ips.iter().map(|ip| (station.node, *ip))).collect();
        let expected = elsewhere.remove(id).unwrap_or_default();
        if found != expected {
            let differ: Vec<_> = found.symmetric_difference(&expected).collect();
            return Err(format!(
                "the kernel of n{} has missing or extra remote addresses {differ:?} in network {}",
                host.index, network.name
            ));
        }
    }
    Ok(())
}

/// Checks that every host with a container resolves and routes to all containers in the same
/// network.
fn check_names(hosts: &[Host], world: &mut World) -> Result<(), String> {
    let running: Vec<Running> = world
        .audit
        .running
        .values()
        .filter(|running| !world.audit.removed_networks.contains(&running.network))
        .cloned()
        .collect();
    let mut asked = BTreeSet::new();
    for own in &running {
        if !asked.insert((own.host, own.network)) {
            continue;
        }
        for other in running.iter().filter(|other| other.network == own.network) {
            resolver::check_exactly(&hosts[own.host], world, own, &other.name)?;
        }
    }
    Ok(())
}
