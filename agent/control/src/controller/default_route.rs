//! Derives each sandbox's default routes from its endpoints, and applies them to the kernel.
//!
//! For each address family, the route uses the connected endpoint with the highest
//! [rank](LocalEndpoint::route_rank). Unlike most outputs, the routes are derived from the
//! in-memory state without waiting for the disk, because they must match the interfaces that exist
//! now. They are applied again after a restart.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
    time::Duration,
};

use weft_model::{EndpointId, Family, SandboxId};

use super::{
    Controller,
    endpoint_lifecycle::RETRY_DELAY,
    event::{DefaultRoute, KernelWork},
};
use crate::{
    projection::gateway_ips,
    state::{EndpointState, Endpoints, LocalEndpoint},
};

#[derive(Debug, Default)]
pub(crate) struct Routes {
    /// The routes that were sent to the kernel and are assumed to be in place, by endpoint.
    sent: BTreeMap<EndpointId, Sent>,
    /// The revision of the state when the default routes were last chosen. They are chosen again
    /// only if it changes.
    elected: Option<u64>,
}

#[derive(Debug)]
struct Sent {
    route: DefaultRoute,
    /// The number of consecutive failures, and the reason for the last one.
    failures: u32,
    error: String,
    /// The uptime at which the route must be sent, or sent again.
    retry_at: Option<Duration>,
}

impl Routes {
    /// Makes the next pass send the routes of `sandbox` again.
    pub(super) fn invalidate(&mut self, sandbox: &SandboxId) {
        self.sent.retain(|_, sent| sent.route.id != *sandbox);
    }

    /// Records the outcome of setting `route`.
    pub(super) fn finish(
        &mut self,
        route: &DefaultRoute,
        outcome: Result<(), String>,
        now: Duration,
    ) {
        match (self.sent.values_mut().find(|sent| sent.route == *route), outcome) {
            // This route is no longer wanted, but it may have overwritten a newer one. Send the
            // sandbox's routes again.
            (None, _) => self.invalidate(&route.id),
            (Some(sent), Ok(())) => sent.failures = 0,
            (Some(sent), Err(error)) => {
                // Retry sooner after the first failure, which often means that an interface has just
                // been deleted.
                let pause = if sent.failures == 0 { RETRY_DELAY / 10 } else { RETRY_DELAY };
                sent.error = error;
                sent.retry_at = Some(now + pause);
                sent.failures = sent.failures.saturating_add(1);
            }
        }
    }

    /// Returns the endpoints whose route has failed repeatedly, each with the reason.
    pub(super) fn failed(&self) -> impl Iterator<Item = (EndpointId, String)> {
        let failed = self.sent.iter().filter(|(_, sent)| sent.failures > 1);
        failed.map(|(id, sent)| (*id, format!("cannot set its default route: {}", sent.error)))
    }
}

impl Controller {
    /// Gives the default route of each sandbox to its highest-ranking endpoint.
    ///
    /// Also updates `rerouted`, the sandboxes whose routes the agent must maintain. Any other
    /// sandbox keeps the routes that its first attach installed.
    pub(super) fn elect_default_routes(&mut self) {
        let revision = self.store.revision();
        // Skip the election if the state has not changed since the last one.
        if self.routes.elected == Some(revision) {
            return;
        }
        self.routes.elected = Some(revision);

        let endpoints = &self.state().endpoints;
        let mut changed = Vec::new();
        let mut rerouted = BTreeSet::new();
        for siblings in by_sandbox(endpoints).chunk_by(is_same_sandbox) {
            let sandbox = &siblings[0].endpoint.sandbox;
            let holder = best(siblings.iter().copied()).map(|local| local.endpoint.id);
            // The agent takes over a sandbox's routes once it has several endpoints, and keeps
            // maintaining them from then on.
            let mut is_rerouted = siblings.len() > 1 || endpoints.rerouted.contains(sandbox);
            for local in siblings {
                let is_holder = holder == Some(local.endpoint.id);
                if local.default_route != is_holder {
                    changed.push((local.endpoint.id, is_holder));
                    // If the endpoint is already attached, no attach will install its route, so the
                    // agent must. This can affect a sandbox with a single endpoint, because release
                    // 0.2.0 could leave that endpoint without the route.
                    is_rerouted |= local.state == EndpointState::Attached;
                }
            }
            if is_rerouted {
                rerouted.insert(sandbox.clone());
            }
        }

        if endpoints.rerouted != rerouted {
            self.store.state_mut().endpoints.rerouted = rerouted;
        }
        for (id, default_route) in changed {
            self.local_mut(id).default_route = default_route;
        }
    }

    /// Sends the routes that have changed or are due for a retry. Skips a sandbox while one of its
    /// interfaces is being created or deleted.
    pub(super) fn emit_default_routes(&mut self) {
        let mut before = mem::take(&mut self.routes.sent);
        for (id, route) in self.wanted_routes() {
            let mut sent = before.remove(&id).filter(|sent| sent.route == route).unwrap_or(Sent {
                route,
                failures: 0,
                error: String::new(),
                retry_at: Some(Duration::ZERO),
            });
            if sent.retry_at.take_if(|at| *at <= self.now.uptime).is_some() {
                self.kernel(KernelWork::SetDefaultRoute(sent.route.clone()));
            }
            self.routes.sent.insert(id, sent);
        }
    }

    /// Returns the desired default routes of the sandboxes whose routes the agent maintains. Skips
    /// a sandbox while one of its interfaces is being created or deleted.
    fn wanted_routes(&self) -> Vec<(EndpointId, DefaultRoute)> {
        let endpoints = &self.state().endpoints;
        if endpoints.rerouted.is_empty() {
            return Vec::new();
        }

        let mut wanted = Vec::new();
        for siblings in by_sandbox(endpoints).chunk_by(is_same_sandbox) {
            let is_busy =
                siblings.iter().any(|local| self.kernel_ops.is_in_flight(local.endpoint.id));
            if is_busy || !endpoints.rerouted.contains(&siblings[0].endpoint.sandbox) {
                continue;
            }

            for local in siblings.iter().filter(|local| self.is_connected(local)) {
                if let Some(route) = self.default_route(local, siblings) {
                    wanted.push((local.endpoint.id, route));
                }
            }
        }
        wanted
    }

    /// Returns the default routes that use `local` once it is connected, or `None` if there are
    /// none. `siblings` holds all endpoints of its sandbox.
    pub(super) fn default_route(
        &self,
        local: &LocalEndpoint,
        siblings: &[&LocalEndpoint],
    ) -> Option<DefaultRoute> {
        let id = local.endpoint.id;
        let mut gateways = self.gateways_of(local);
        let mut displaced = Vec::new();
        if local.is_routed_by_engine() {
            // With a container engine, one endpoint has the routes of all address families.
            if !local.default_route {
                return None;
            }
        } else {
            // Keep the gateways of the address families in which this endpoint ranks highest. Its
            // routes may replace those through the sandbox's other endpoints.
            gateways.retain(|gateway| self.wins_route(id, Family::of(*gateway), siblings));
            let others = siblings.iter().filter(|other| other.endpoint.id != id);
            displaced.extend(others.flat_map(|other| self.gateways_of(other)));
        }

        if gateways.is_empty() {
            return None;
        }
        Some(DefaultRoute {
            sandbox: local.sandbox.clone(),
            id: local.endpoint.sandbox.clone(),
            ifname: local.ifname.clone(),
            gateways,
            displaced,
        })
    }

    /// Returns whether the endpoint `id` outranks its connected `siblings` that have `family`.
    fn wins_route(&self, id: EndpointId, family: Family, siblings: &[&LocalEndpoint]) -> bool {
        let competing = siblings
            .iter()
            .copied()
            .filter(|local| local.endpoint.id == id || self.is_connected(local))
            .filter(|local| local.endpoint.ips().any(|ip| Family::of(ip) == family));
        best(competing).is_some_and(|winner| winner.endpoint.id == id)
    }

    /// Clears the default-route flag of the endpoints in `sandbox`, because the container engine
    /// has given the route to another endpoint.
    pub(super) fn clear_default_route(&mut self, sandbox: &SandboxId) {
        let holders =
            self.state().endpoints.in_sandbox(sandbox).filter(|local| local.default_route);
        for id in holders.map(|local| local.endpoint.id).collect::<Vec<_>>() {
            self.local_mut(id).default_route = false;
        }
    }

    fn is_connected(&self, local: &LocalEndpoint) -> bool {
        local.state == EndpointState::Attached && !self.kernel_ops.is_lost(local.endpoint.id)
    }

    /// Returns the gateways of the endpoint's network, for the families in which the endpoint has
    /// an address.
    fn gateways_of(&self, local: &LocalEndpoint) -> Vec<IpAddr> {
        let mut gateways = self.endpoint_network(local).map_or_default(gateway_ips);
        gateways.retain(|gateway| local.endpoint.ips().any(|ip| ip.is_ipv4() == gateway.is_ipv4()));
        gateways
    }
}

/// Sorts the endpoints by sandbox, without those whose routes a container engine sets.
fn by_sandbox(endpoints: &Endpoints) -> Vec<&LocalEndpoint> {
    let mut sorted: Vec<_> =
        endpoints.by_id.values().filter(|local| !local.is_routed_by_engine()).collect();
    sorted.sort_by_key(|local| &local.endpoint.sandbox);
    sorted
}

fn is_same_sandbox(one: &&LocalEndpoint, other: &&LocalEndpoint) -> bool {
    one.endpoint.sandbox == other.endpoint.sandbox
}

/// Returns the endpoint with the highest route rank, or `None` if none may have the default route.
fn best<'a>(endpoints: impl Iterator<Item = &'a LocalEndpoint>) -> Option<&'a LocalEndpoint> {
    endpoints.filter(|local| local.route_rank().is_some()).max_by_key(|local| local.route_rank())
}
