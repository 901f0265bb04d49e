//! Decides whether external load balancers should send connections to this host.
//!
//! The result depends only on whether the kernel has rules that forward the published ports. The
//! rules need not match the latest desired state, so a host does not become unready while a change
//! of backends is being applied.

use std::sync::Arc;

use weft_control::{
    Snapshot,
    projection::{carried, host_ports, is_local_only},
    state::EndpointState,
};
use weft_desired::{Frontend, HostPort, Pool, Status};
use weft_model::{NetworkId, NodeId};

use super::Report;
use crate::observe::{findings::is_removed, label};

impl Report {
    /// Checks that the host is a member, is not drained, and that the kernel forwards its published
    /// ports. With `only`, checks just that port number, which must also reach a backend.
    ///
    /// # Errors
    ///
    /// The reason why the host is not ready.
    pub(crate) fn readiness(&self, only: Option<u16>) -> Result<(), String> {
        let snapshot = self.snapshot();
        let plane = Arc::clone(&self.plane.status().borrow());
        let statements = Arc::clone(&self.gossip.statements().borrow());
        if is_removed(snapshot.me, &statements, &self.carrier.last_failures()) {
            return Err("this node has been removed from the cluster".into());
        }

        let ports = forwarded(&snapshot, &plane, only)?;
        if only.is_none() {
            return Ok(());
        }

        for Forwarded { port, network, pool } in ports {
            if self.plane.observed().firewall_blocks.ports.contains_key(&port) {
                return Err(format!("the host's firewall drops port {port}"));
            }
            self.check_backends(&snapshot, network, pool)
                .map_err(|why| format!("port {port} {why}"))?;
        }
        Ok(())
    }

    /// Checks that this host can reach a ready backend in `pool`. The error completes the sentence
    /// "port N …".
    fn check_backends(
        &self,
        snapshot: &Snapshot,
        network: NetworkId,
        pool: &Pool,
    ) -> Result<(), &'static str> {
        let ready = pool.backends.values().filter(|backend| backend.weight > 0);
        let mut nodes: Vec<NodeId> = ready.map(|backend| backend.node).collect();
        // A pool keeps unreachable backends as a last resort. Ignore them, so that the load balancer
        // tries another host.
        nodes.retain(|node| snapshot.warming_up || snapshot.cluster.reach(network, *node).is_up());

        if nodes.is_empty() {
            Err("has no ready backend")
        } else if nodes.contains(&snapshot.me) || self.reaches_any(snapshot, network, &nodes) {
            Ok(())
        } else {
            Err("has no backend that this host can reach")
        }
    }

    /// Returns whether traffic on `network` may reach one of `nodes`.
    fn reaches_any(&self, snapshot: &Snapshot, network: NetworkId, nodes: &[NodeId]) -> bool {
        if snapshot.cluster.network(network).is_some_and(|network| network.encrypted) {
            let status = self.encryption();
            let Some(encrypted) = status.networks.iter().find(|entry| entry.network_id == network)
            else {
                return true;
            };
            let is_reachable = |node: &NodeId| {
                !encrypted.unreachable.contains_key(&label(&snapshot.cluster, *node))
            };
            return encrypted.carried && nodes.iter().any(is_reachable);
        }
        nodes.iter().any(|node| self.plane.carries_connections(*node))
    }
}

/// A published port that the kernel forwards to the backends in `pool`.
struct Forwarded<'a> {
    port: HostPort,
    network: NetworkId,
    pool: &'a Pool,
}

/// Returns the published ports that `only` selects, each with its network and backends. Fails if
/// the host is drained, or if the kernel does not forward one of them.
fn forwarded<'a>(
    snapshot: &Snapshot,
    plane: &'a Status,
    only: Option<u16>,
) -> Result<Vec<Forwarded<'a>>, String> {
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

    let follow = |port| {
        if plane.services.host.taken.contains_key(&port) {
            return Err(format!("another process is using port {port}"));
        }
        follow_rules(plane, port).ok_or_else(|| format!("port {port} is not programmed"))
    };
    ports.into_iter().map(follow).collect()
}

/// Returns the ports of services and containers that should be open on this host.
fn published(Snapshot { me, cluster, state, .. }: &Snapshot) -> Vec<HostPort> {
    let mut ports = Vec::new();
    for network in carried(cluster, state).into_iter().filter_map(|id| cluster.network(id)) {
        let mut add = |ip, protocol, port| {
            let families = host_ports(ip, protocol, port);
            ports.extend(families.filter(|port| network.pool(port.family).is_some()));
        };

        for service in cluster.services(network.id) {
            for publication in service.published() {
                let is_open_here = !is_local_only(publication)
                    || service.backends_of(publication).any(|backend| backend.node == *me);
                if is_open_here {
                    for port in publication.ports().numbers() {
                        add(publication.host_ip, publication.protocol, port);
                    }
                }
            }
        }

        let local = state.endpoints.of(network.id);
        let attached = local.filter(|local| local.state == EndpointState::Attached);
        for port in attached.flat_map(|local| &local.ports) {
            add(port.host_ip, port.protocol, port.host_port);
        }
    }
    ports
}

/// Follows `port` through the applied rules of the host and of a network to its backends. Returns
/// `None` if any of those rules is missing.
fn follow_rules(plane: &Status, port: HostPort) -> Option<Forwarded<'_>> {
    let host = &plane.services.host;
    if !host.open.contains(&port) {
        return None;
    }
    let applied = host.applied.as_ref()?;
    let to = applied.ports.get(&port).or_else(|| applied.proxies.get(&port))?;
    let frontend = Frontend { ip: to.ip(), protocol: port.protocol, port: Some(to.port()) };

    let forwards = |id: &NetworkId| {
        plane.networks.get(id).is_some_and(|network| network.in_force.forwarding.is_some())
    };
    let mut networks = plane.services.networks.iter().filter(|(id, _)| forwards(id));
    networks.find_map(|(&network, tables)| {
        let pool = tables.applied.as_ref()?.frontends.get(&frontend)?;
        Some(Forwarded { port, network, pool })
    })
}
