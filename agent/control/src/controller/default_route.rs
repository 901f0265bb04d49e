//! Selects the endpoint that provides a sandbox's default route.
//!
//! The eligible endpoint with the highest gateway priority wins. On a tie, the current holder keeps
//! the route; if there is no holder, the first network by name wins. When the holder is detached,
//! the next eligible endpoint takes over.

use std::net::IpAddr;

use weft_model::{NetworkId, SandboxId};

use super::Controller;
use crate::{
    event::{DefaultRoute, KernelWork},
    projection::gateway_ips,
    request::Sandbox,
    state::LocalEndpoint,
};

impl Controller {
    /// Clears the default-route flag of the endpoint that has it in `sandbox`. Does not touch the
    /// kernel.
    pub(super) fn clear_default_route(&mut self, sandbox: &SandboxId) {
        let holder = self.state().endpoints.default_route(sandbox);
        if let Some(holder) = holder.map(|local| local.endpoint.id) {
            self.local_mut(holder).default_route = false;
        }
    }

    /// Returns the route change needed if `local` takes the default route from another endpoint of
    /// its sandbox. Returns `None` for sandboxes whose routes a container engine manages.
    pub(super) fn default_route_of(&self, local: &LocalEndpoint) -> Option<DefaultRoute> {
        let Gateways { own, others } = self.gateways_of(local);
        let is_engine = matches!(local.sandbox, Sandbox::Engine(_));
        (local.default_route && !others.is_empty() && !is_engine).then(|| DefaultRoute {
            sandbox: local.sandbox.clone(),
            id: local.endpoint.sandbox.clone(),
            ifname: None,
            gateways: own,
            displaced: others,
        })
    }

    /// Assigns the default route of `sandbox` to the next eligible endpoint, if no endpoint has it.
    pub(super) fn reassign_default_route(&mut self, sandbox: &SandboxId) {
        let state = self.state();
        let next = state.endpoints.next_default_route(sandbox, &state.networks.by_id);
        let Some(id) = next else { return };
        self.local_mut(id).default_route = true;
        let Some(local) = self.state().endpoints.get(id) else { return };
        let route = DefaultRoute {
            sandbox: local.sandbox.clone(),
            id: sandbox.clone(),
            ifname: local.ifname.clone(),
            gateways: self.gateways_of(local).own,
            displaced: Vec::new(),
        };
        if route.ifname.is_some() {
            self.kernel(KernelWork::SetDefaultRoute(route));
        }
    }

    fn gateways_of(&self, local: &LocalEndpoint) -> Gateways {
        let state = self.state();
        let of = |id: NetworkId| state.networks.by_id.get(&id).map_or_else(Vec::new, gateway_ips);
        let others = state.endpoints.by_id.values().filter(|other| {
            other.endpoint.id != local.endpoint.id
                && other.endpoint.sandbox == local.endpoint.sandbox
        });
        Gateways {
            own: of(local.endpoint.network),
            others: others.flat_map(|other| of(other.endpoint.network)).collect(),
        }
    }
}

/// The gateways of an endpoint's network and of the other networks in its sandbox.
struct Gateways {
    own: Vec<IpAddr>,
    others: Vec<IpAddr>,
}
