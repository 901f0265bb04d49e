//! Persistent state of local endpoints: life cycle, default routes, draining and orphaned ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};
use weft_model::{
    AddressGrant, Endpoint, EndpointId, Label, MacAddr, Network, NetworkId, Pending, SandboxId,
    Verdict,
};

use crate::request::{PublishedPort, Sandbox};

/// The persistent state of this host's endpoints.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Endpoints {
    #[serde(default, rename = "endpoints")]
    pub by_id: BTreeMap<EndpointId, LocalEndpoint>,
    /// Ports found in the kernel when this node started with an empty state. A previous identity of
    /// the host created them, and their containers keep running.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub orphans: BTreeMap<EndpointId, Orphan>,
    /// Endpoints that are draining and receive no new service connections.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub draining: BTreeSet<EndpointId>,
    /// Whether the whole node is draining, including endpoints attached later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drains_all: bool,
    /// The latest health check results, from which checks resume after an agent restart.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub verdicts: BTreeMap<EndpointId, BTreeMap<Label, Verdict>>,
}

/// A container's port without a stored endpoint, described only by what the kernel reports.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Orphan {
    pub network: NetworkId,
    /// The container's MAC address. `None` on a macvlan network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<MacAddr>,
    pub ips: Vec<IpAddr>,
    /// The id of the container's sandbox, if it could be determined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sandbox: Option<SandboxId>,
    /// A human-readable description that helps to locate the container.
    pub container: String,
}

impl Orphan {
    /// Builds an endpoint record named `lost-ID`, so that peers can still reach the container.
    /// Its identity is unknown. `addresses` are the grants that this node holds for the orphan.
    pub(crate) fn endpoint(
        &self,
        id: EndpointId,
        addresses: Vec<AddressGrant>,
    ) -> Option<Endpoint> {
        let mut labels = BTreeMap::new();
        Pending::All.mark(&mut labels);
        let endpoint = Endpoint {
            id,
            network: self.network,
            name: format!("lost-{}", id.short())
                .parse()
                .expect("`lost-` and hex digits form a valid label"),
            aliases: Vec::new(),
            mac: self.mac?,
            addresses,
            sandbox: self.sandbox.clone().unwrap_or_else(|| id.to_string()),
            seq: 0,
            service: None,
            labels,
            default_route: false,
            floating: BTreeMap::new(),
        };
        endpoint.checked().ok()
    }
}

/// An endpoint on this host, with the details that are not published to peers.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct LocalEndpoint {
    pub endpoint: Endpoint,
    pub sandbox: Sandbox,
    /// The interface name inside the sandbox, once known.
    #[serde(default)]
    pub ifname: Option<String>,
    pub state: EndpointState,
    /// Whether this endpoint provides the sandbox's default route.
    #[serde(default)]
    pub default_route: bool,
    /// The endpoint's priority for the default route. `None` if the endpoint is not eligible.
    #[serde(default)]
    pub gateway_priority: Option<i32>,
    /// Host ports that forward to this endpoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PublishedPort>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EndpointState {
    /// The endpoint's port is being created. The endpoint is not published yet.
    Attaching,
    /// The endpoint is published. If its port disappears, it is reconnected for as long as its
    /// sandbox exists.
    Attached,
    /// The endpoint has been withdrawn from peers, and its port is being removed.
    Detaching,
}

impl Endpoints {
    pub fn get(&self, id: EndpointId) -> Option<&LocalEndpoint> {
        self.by_id.get(&id)
    }

    /// Returns the local endpoints of `network`, in any state.
    pub fn of(&self, network: NetworkId) -> impl Iterator<Item = &LocalEndpoint> {
        self.by_id.values().filter(move |local| local.endpoint.network == network)
    }

    /// Returns the networks in which this host has endpoints or orphaned ports.
    pub fn networks(&self) -> BTreeSet<NetworkId> {
        let orphans = self.orphans.values().map(|orphan| orphan.network);
        self.by_id.values().map(|local| local.endpoint.network).chain(orphans).collect()
    }

    /// Returns whether `id` is a local endpoint or an orphaned port.
    pub(crate) fn knows(&self, id: EndpointId) -> bool {
        self.by_id.contains_key(&id) || self.orphans.contains_key(&id)
    }

    /// Returns whether `endpoint` is draining, individually or with the whole node.
    pub fn is_draining(&self, endpoint: EndpointId) -> bool {
        self.drains_all || self.draining.contains(&endpoint)
    }

    /// Starts or cancels draining for `endpoints`.
    pub(crate) fn drain(&mut self, endpoints: &BTreeSet<EndpointId>, draining: bool) {
        if draining {
            self.draining.extend(endpoints);
        } else if self.drains_all {
            // Convert the node-wide drain into individual drains of the remaining endpoints.
            self.drains_all = false;
            self.draining =
                self.by_id.keys().copied().filter(|id| !endpoints.contains(id)).collect();
        } else {
            self.draining.retain(|id| !endpoints.contains(id));
        }
    }

    /// Starts or cancels draining for the whole node, including endpoints attached later.
    pub(crate) fn drain_all(&mut self, draining: bool) {
        self.drains_all = draining;
        self.draining.clear();
    }

    /// Returns the endpoint that provides the default route of `sandbox`.
    pub(crate) fn default_route(&self, sandbox: &SandboxId) -> Option<&LocalEndpoint> {
        let mut endpoints = self.by_id.values();
        endpoints.find(|local| local.default_route && local.endpoint.sandbox == *sandbox)
    }

    /// Returns whether a new endpoint with `priority` would get the default route of `sandbox`.
    pub(crate) fn gets_default_route(&self, sandbox: &SandboxId, priority: Option<i32>) -> bool {
        let Some(priority) = priority else { return false };
        self.default_route(sandbox).is_none_or(|holder| match holder.sandbox {
            // A container engine sets the default route itself, once, so weft does not move it.
            Sandbox::Engine(_) => false,
            Sandbox::Pid(_) | Sandbox::Path(_) | Sandbox::Host => {
                priority > holder.gateway_priority.unwrap_or(0)
            }
        })
    }

    /// Returns the endpoint that should take over the default route of `sandbox`. Returns `None` if
    /// the route already has a holder or no endpoint is eligible.
    pub(crate) fn next_default_route(
        &self,
        sandbox: &SandboxId,
        networks: &BTreeMap<NetworkId, Network>,
    ) -> Option<EndpointId> {
        if self.default_route(sandbox).is_some() {
            return None;
        }
        let name = |local: &LocalEndpoint| networks.get(&local.endpoint.network).map(|n| &n.name);
        let candidates = self.by_id.values().filter(|local| {
            local.endpoint.sandbox == *sandbox
                && local.state == EndpointState::Attached
                && local.gateway_priority.is_some()
                && !matches!(local.sandbox, Sandbox::Engine(_))
        });
        let first = candidates.min_by(|one, other| {
            let by_priority = other.gateway_priority.cmp(&one.gateway_priority);
            by_priority.then_with(|| name(one).cmp(&name(other)))
        });
        first.map(|local| local.endpoint.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{network, state_with};

    /// Builds a sandbox with one endpoint per priority, on networks `a`, `b` and `c`. `holder` is
    /// the index of the endpoint with the default route.
    fn sandbox(
        priorities: &[Option<i32>],
        holder: Option<usize>,
    ) -> (Endpoints, BTreeMap<NetworkId, Network>) {
        let (mut endpoints, mut networks) = (Endpoints::default(), BTreeMap::new());
        for (n, priority) in (1..).zip(priorities) {
            let name = ["a", "b", "c"][usize::from(n) - 1];
            let network = network(n, name);
            let mut own = state_with(&network, "web", &format!("10.{n}.0.8")).endpoints.by_id;
            let (id, mut local) = own.pop_first().unwrap();
            local.default_route = holder == Some(usize::from(n) - 1);
            local.gateway_priority = *priority;
            endpoints.by_id.insert(id, local);
            networks.insert(network.id, network);
        }
        (endpoints, networks)
    }

    fn next_of((endpoints, networks): (Endpoints, BTreeMap<NetworkId, Network>)) -> Option<String> {
        let id = endpoints.next_default_route(&"sandbox-web".to_owned(), &networks)?;
        Some(networks[&endpoints.by_id[&id].endpoint.network].name.to_string())
    }

    #[test]
    fn default_route_moves_only_to_higher_priority() {
        let id = "sandbox-web".to_owned();
        let (endpoints, _) = sandbox(&[Some(0), Some(5)], Some(1));
        for (priority, goes) in [(None, false), (Some(4), false), (Some(5), false), (Some(6), true)]
        {
            assert_eq!(endpoints.gets_default_route(&id, priority), goes, "{priority:?}");
        }
        assert!(endpoints.gets_default_route(&"another".to_owned(), Some(-1)));
        assert!(sandbox(&[Some(9)], None).0.gets_default_route(&id, Some(0)));
    }

    #[test]
    fn free_default_route_goes_to_next_endpoint() {
        assert_eq!(next_of(sandbox(&[Some(0), Some(5), None], None)).as_deref(), Some("b"));
        assert_eq!(next_of(sandbox(&[Some(1), Some(1)], None)).as_deref(), Some("a"));
        assert_eq!(next_of(sandbox(&[Some(1), Some(5)], Some(0))), None);
        assert_eq!(next_of(sandbox(&[None], None)), None);
    }

    #[test]
    fn engine_default_route_is_never_moved() {
        let (mut endpoints, _) = sandbox(&[Some(0)], Some(0));
        let id = *endpoints.by_id.keys().next().unwrap();
        endpoints.by_id.get_mut(&id).unwrap().sandbox = Sandbox::Engine("/run/x".into());
        assert!(!endpoints.gets_default_route(&"sandbox-web".to_owned(), Some(9)));
    }

    #[test]
    fn endpoint_can_leave_node_wide_drain() {
        let (mut endpoints, _) = sandbox(&[None, None], None);
        let ids: Vec<_> = endpoints.by_id.keys().copied().collect();
        endpoints.drain_all(true);
        assert!(endpoints.is_draining(ids[0]) && endpoints.is_draining(EndpointId::from([9; 16])));
        endpoints.drain(&BTreeSet::from([ids[0]]), false);
        assert_eq!(
            ids.iter().map(|id| endpoints.is_draining(*id)).collect::<Vec<_>>(),
            [false, true]
        );
        assert!(!endpoints.is_draining(EndpointId::from([9; 16])));
    }
}
