//! Decides whether external load balancers should send connections to this host.
//!
//! The result depends on what the kernel has, not on whether it matches the latest desired state.
//! A change of backends therefore never takes the host out of rotation.

use weft_control::{
    Snapshot,
    projection::{carried, host_ports, is_local_only},
    state::EndpointState,
};
use weft_desired::{Frontend, HostPort, Pool, Status};
use weft_model::NetworkId;

/// Checks that the host is not drained and that the kernel forwards its published ports. With
/// `only`, checks just that port number, which must also have a backend.
///
/// # Errors
///
/// The reason why the host is not ready.
pub(crate) fn check(snapshot: &Snapshot, plane: &Status, only: Option<u16>) -> Result<(), String> {
    if snapshot.state.endpoints.drains_all {
        return Err("this host is drained".into());
    }
    let mut ports = published(snapshot);
    ports.retain(|port| only.is_none_or(|only| port.port == only));
    match only {
        Some(port) if ports.is_empty() => {
            return Err(format!("port {port} is not published on this host"));
        }
        None if ports.is_empty() && snapshot.warming_up => {
            return Err("the agent has just started and may not know all published ports".into());
        }
        Some(_) | None => {}
    }
    for port in ports {
        if plane.services.host.taken.contains_key(&port) {
            return Err(format!("another process is using port {port}"));
        }
        let pool = pool(plane, port).ok_or_else(|| format!("port {port} is not programmed"))?;
        if only.is_some() && pool.backends.values().all(|backend| backend.weight == 0) {
            return Err(format!("port {port} has no ready backend"));
        }
    }
    Ok(())
}

/// Returns the ports of services and containers that should be open on this host.
fn published(Snapshot { me, cluster, state, .. }: &Snapshot) -> Vec<HostPort> {
    let mut ports = Vec::new();
    for network in carried(cluster, state).into_iter().filter_map(|id| cluster.network(id)) {
        let mut add = |ip, protocol, port| {
            let all = host_ports(ip, protocol, port);
            ports.extend(all.filter(|port| network.pool(port.family).is_some()));
        };
        for service in cluster.services(network.id) {
            for it in service.published() {
                if !is_local_only(it) || service.backends_of(it).any(|one| one.node == *me) {
                    add(it.host_ip, it.protocol, it.port.get());
                }
            }
        }
        let local = state.endpoints.of(network.id);
        let attached = local.filter(|local| local.state == EndpointState::Attached);
        for it in attached.flat_map(|local| &local.ports) {
            add(it.host_ip, it.protocol, it.host_port);
        }
    }
    ports
}

/// Follows `port` through the applied rules of the host and of a network to its backends.
fn pool(plane: &Status, port: HostPort) -> Option<&Pool> {
    let host = &plane.services.host;
    let applied = host.applied.as_ref().filter(|_| host.open.contains(&port))?;
    let to = applied.ports.get(&port).or_else(|| applied.proxies.get(&port))?;
    let frontend = Frontend { ip: to.ip(), protocol: port.protocol, port: Some(to.port()) };
    let forwards =
        |id: &NetworkId| plane.networks.get(id).is_some_and(|it| it.in_force.forwarding.is_some());
    let mut networks = plane.services.networks.iter().filter(|(id, _)| forwards(id));
    networks.find_map(|(_, it)| it.applied.as_ref()?.frontends.get(&frontend)).map(AsRef::as_ref)
}
