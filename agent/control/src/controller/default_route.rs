//! Derives each sandbox's default routes from its endpoints, and keeps the kernel in line.
//!
//! For each address family, the route uses the connected endpoint with the highest
//! [rank](LocalEndpoint::route_rank). The routes follow the working state, because they must match
//! the interfaces that exist now. They are applied again after a restart.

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
    /// The revision of the state at the last election.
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
            // The operation was outdated, and may have overwritten a later one.
            (None, _) => self.invalidate(&route.id),
            (Some(sent), Ok(())) => sent.failures = 0,
            (Some(sent), Err(error)) => {
                // The first failure often means that an interface has just been deleted.
                let pause = if sent.failures == 0 { RETRY_DELAY / 10 } else { RETRY_DELAY };
                (sent.error, sent.retry_at) = (error, Some(now + pause));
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
    /// Marks the highest-ranking endpoint of each sandbox as its default route, and records the
    /// sandboxes whose routes can differ from those of their first attach.
    pub(super) fn elect_default_routes(&mut self) {
        let revision = self.store.revision();
        if self.routes.elected.replace(revision) == Some(revision) {
            return;
        }
        let endpoints = &self.state().endpoints;
        let (mut changed, mut rerouted) = (Vec::new(), BTreeSet::new());
        for all in by_sandbox(endpoints).chunk_by(is_same_sandbox) {
            let sandbox = &all[0].endpoint.sandbox;
            let holder = best(all.iter().copied()).map(|local| local.endpoint.id);
            let mut is_rerouted = all.len() > 1 || endpoints.rerouted.contains(sandbox);
            for local in all {
                if local.default_route != (holder == Some(local.endpoint.id)) {
                    changed.push((local.endpoint.id, !local.default_route));
                    // Release 0.2.0 could leave a sandbox's only endpoint without the route.
                    is_rerouted |= local.state == EndpointState::Attached;
                }
            }
            rerouted.extend(is_rerouted.then(|| sandbox.clone()));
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
        let endpoints = &self.state().endpoints;
        let mut wanted = Vec::new();
        if !endpoints.rerouted.is_empty() {
            for all in by_sandbox(endpoints).chunk_by(is_same_sandbox) {
                let is_busy = all.iter().any(|it| self.kernel_ops.is_in_flight(it.endpoint.id));
                if endpoints.rerouted.contains(&all[0].endpoint.sandbox) && !is_busy {
                    let route = |local: &&LocalEndpoint| {
                        Some((local.endpoint.id, self.default_route(local, all)?))
                    };
                    wanted.extend(all.iter().filter(|it| self.is_connected(it)).filter_map(route));
                }
            }
        }
        let mut before = mem::take(&mut self.routes.sent);
        for (id, route) in wanted {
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

    /// Returns the default routes that use `local` once it is connected, or `None` if there are
    /// none. `all` holds the endpoints of its sandbox.
    pub(super) fn default_route(
        &self,
        local: &LocalEndpoint,
        all: &[&LocalEndpoint],
    ) -> Option<DefaultRoute> {
        let id = local.endpoint.id;
        let (mut gateways, mut displaced) = (self.gateways_of(local), Vec::new());
        if local.is_routed_by_engine() {
            gateways.retain(|_| local.default_route);
        } else {
            gateways.retain(|gateway| {
                let competing = all.iter().copied().filter(|it| {
                    (it.endpoint.id == id || self.is_connected(it))
                        && it.endpoint.ips().any(|ip| Family::of(ip) == Family::of(*gateway))
                });
                best(competing).is_some_and(|it| it.endpoint.id == id)
            });
            let others = all.iter().filter(|it| it.endpoint.id != id);
            displaced.extend(others.flat_map(|it| self.gateways_of(it)));
        }
        (!gateways.is_empty()).then(|| DefaultRoute {
            sandbox: local.sandbox.clone(),
            id: local.endpoint.sandbox.clone(),
            ifname: local.ifname.clone(),
            gateways,
            displaced,
        })
    }

    /// Clears the default-route flag of the endpoints in `sandbox`, whose engine has chosen another.
    pub(super) fn clear_default_route(&mut self, sandbox: &SandboxId) {
        let holders = self.state().endpoints.in_sandbox(sandbox).filter(|it| it.default_route);
        for id in holders.map(|local| local.endpoint.id).collect::<Vec<_>>() {
            self.local_mut(id).default_route = false;
        }
    }

    fn is_connected(&self, local: &LocalEndpoint) -> bool {
        local.state == EndpointState::Attached && !self.kernel_ops.is_lost(local.endpoint.id)
    }

    fn gateways_of(&self, local: &LocalEndpoint) -> Vec<IpAddr> {
        let mut all = self.endpoint_network(local).map_or_else(Vec::new, gateway_ips);
        all.retain(|gateway| local.endpoint.ips().any(|ip| ip.is_ipv4() == gateway.is_ipv4()));
        all
    }
}

/// Sorts the endpoints by sandbox, without those whose routes a container engine sets.
fn by_sandbox(endpoints: &Endpoints) -> Vec<&LocalEndpoint> {
    let mut all = Vec::from_iter(endpoints.by_id.values().filter(|it| !it.is_routed_by_engine()));
    all.sort_by_key(|local| &local.endpoint.sandbox);
    all
}

fn is_same_sandbox(one: &&LocalEndpoint, other: &&LocalEndpoint) -> bool {
    one.endpoint.sandbox == other.endpoint.sandbox
}

fn best<'a>(endpoints: impl Iterator<Item = &'a LocalEndpoint>) -> Option<&'a LocalEndpoint> {
    endpoints.filter(|local| local.route_rank().is_some()).max_by_key(|local| local.route_rank())
}
