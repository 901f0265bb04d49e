//! Persistent state of local endpoints: life cycle, default routes, draining and orphaned ports.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};
use weft_model::{
    AddressGrant, CollectTree as _, DrainCause, Endpoint, EndpointId, LocalConditions, MacAddr,
    NetworkId, Pending, SandboxId,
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
    /// Endpoints that were drained individually, and receive no new service connections.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub draining: BTreeSet<EndpointId>,
    /// Whether the whole node is draining, including endpoints attached later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drains_all: bool,
    #[serde(default, rename = "verdicts", skip_serializing_if = "LocalConditions::is_empty")]
    pub conditions: LocalConditions,
    /// The sandboxes whose default routes the controller maintains, because they have had more than
    /// one endpoint. Any other sandbox gets its routes once, with its interface.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub rerouted: BTreeSet<SandboxId>,
    /// Endpoints that drain because their container received a stop signal, each with the Unix time
    /// at which the drain ends if the container is still running.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stopping: BTreeMap<EndpointId, u64>,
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
    /// Builds an endpoint record named `lost-ID`, so that peers can still reach the container. Its
    /// identity is unknown. `addresses` are the grants that this node holds for the orphan. Returns
    /// `None` if the MAC address is unknown or the record would be invalid.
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
            must_pass_check: false,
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

impl LocalEndpoint {
    /// Returns whether a container engine sets the routes of the endpoint's sandbox.
    pub(crate) fn is_routed_by_engine(&self) -> bool {
        matches!(self.sandbox, Sandbox::Engine(_))
    }

    /// Returns the endpoint's rank for the default route, or `None` if it is not eligible. The
    /// highest rank wins: by priority, then the current holder, then the oldest endpoint.
    pub(crate) fn route_rank(&self) -> Option<(i32, bool, Reverse<u64>)> {
        if self.state == EndpointState::Detaching {
            return None;
        }

        let priority = match self.gateway_priority {
            Some(priority) => priority,
            // An older release stored only the `default_route` flag. Give the endpoint that has the
            // flag the default priority.
            None if self.default_route => 0,
            None => return None,
        };
        Some((priority, self.default_route, Reverse(self.endpoint.seq)))
    }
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

    pub(crate) fn is_attached(&self, id: EndpointId) -> bool {
        self.get(id).is_some_and(|local| local.state == EndpointState::Attached)
    }

    /// Returns the local endpoints of `network`, in any state.
    pub fn of(&self, network: NetworkId) -> impl Iterator<Item = &LocalEndpoint> {
        self.by_id.values().filter(move |local| local.endpoint.network == network)
    }

    /// Returns the networks in which this host has endpoints or orphaned ports.
    pub fn networks(&self) -> BTreeSet<NetworkId> {
        let orphans = self.orphans.values().map(|orphan| orphan.network);
        self.by_id.values().map(|local| local.endpoint.network).chain(orphans).collect_tree()
    }

    /// Returns whether `id` is a local endpoint or an orphaned port.
    pub(crate) fn knows(&self, id: EndpointId) -> bool {
        self.by_id.contains_key(&id) || self.orphans.contains_key(&id)
    }

    /// Returns whether `endpoint` is draining: individually, with the whole node, or because it is
    /// stopping.
    pub fn is_draining(&self, endpoint: EndpointId) -> bool {
        self.drains_all
            || self.draining.contains(&endpoint)
            || self.stopping.contains_key(&endpoint)
    }

    /// Returns the reason why `endpoint` is draining, or `None` if it is not.
    pub(crate) fn drain_cause(&self, endpoint: EndpointId) -> Option<DrainCause> {
        let is_drained = self.draining.contains(&endpoint);
        let is_stopping = self.stopping.contains_key(&endpoint);

        match (is_drained, is_stopping) {
            (true, true) => Some(DrainCause::FinalStop),
            (true, false) => Some(DrainCause::Container),
            (false, true) => Some(DrainCause::GracefulStop),
            (false, false) => self.drains_all.then_some(DrainCause::Host),
        }
    }

    /// Starts or cancels the individual drain of each of `endpoints`. A drain of the whole node is
    /// not affected.
    pub(crate) fn drain(&mut self, endpoints: &BTreeSet<EndpointId>, draining: bool) {
        if draining {
            self.draining.extend(endpoints);
        } else {
            self.draining.retain(|id| !endpoints.contains(id));
            self.stopping.retain(|id, _| !endpoints.contains(id));
        }
    }

    /// Returns the endpoints of `sandbox`, in any state.
    pub(crate) fn in_sandbox<'a>(
        &'a self,
        sandbox: &'a SandboxId,
    ) -> impl Iterator<Item = &'a LocalEndpoint> {
        self.by_id.values().filter(move |local| local.endpoint.sandbox == *sandbox)
    }
}
