use std::{collections::BTreeSet, net::IpAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_control::{
    request::{CreateService, Vip},
    services::options::Options,
};
use weft_model::{
    Check, EndpointId, Label, Labels, NetworkId, NodeId, Prefer, Publication, ServicePort, Source,
    Spread,
};

/// A service and its backends, as shown by `weft service ls` and `weft service inspect`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct ServiceStatus {
    pub name: Label,
    pub network: Label,
    pub network_id: NetworkId,
    pub mode: ServiceMode,
    /// Whether container labels define the service. Its mode is then `implied`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_labels: bool,
    /// The service's confirmed virtual IP addresses (VIPs), which DNS returns for its name.
    pub vips: Vec<IpAddr>,
    pub ports: Vec<ServicePort>,
    pub spread: Spread,
    #[serde(default, skip_serializing_if = "Prefer::is_none")]
    pub prefer: Prefer,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Check>,
    /// Seconds until connections to an unreachable backend are reset. Absent if the service uses
    /// the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reset_after: Option<u32>,
    pub published: Vec<PublicationStatus>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    pub backends: Vec<BackendStatus>,
    /// The revision of the service definition. It increases with every change.
    pub revision: u64,
    /// The node that last changed the service definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer: Option<Label>,
    /// `SERVICE.PROJECT` for one project's service. Its `name` is then a generated label, which is
    /// accepted in place of this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub qualified_name: Option<String>,
    /// The projects of the backends, as they are written after the service's name.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub projects: BTreeSet<String>,
}

impl ServiceStatus {
    /// Returns the request that declares the service with its current settings. For a service that is
    /// not declared yet, the request also asks for an automatic VIP.
    pub fn declaration(&self) -> CreateService {
        let request = CreateService {
            vip: match self.mode {
                ServiceMode::Dnsrr => Vip::None,
                ServiceMode::Vip if !self.vips.is_empty() => Vip::Addresses(self.vips.clone()),
                ServiceMode::Vip | ServiceMode::Implied => Vip::Auto,
            },
            ports: self.ports.clone(),
            check: self.check.clone(),
            published: self.published.iter().map(|port| port.publication).collect(),
            labels: self.labels.clone(),
            ..CreateService::new(self.name.clone(), self.network.to_string())
        };
        Options::of(self).applied_to(request)
    }
}

/// The way in which DNS resolves a service's name.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceMode {
    /// DNS returns the service's virtual IP addresses.
    Vip,
    /// DNS returns the addresses of the service's backends.
    Dnsrr,
    /// DNS returns the addresses of the backends. The service was never declared, and exists only
    /// because endpoints name it as their service.
    Implied,
}

/// A published port and its current state.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct PublicationStatus {
    #[serde(flatten)]
    pub publication: Publication,
    /// The source address mode that is currently applied to connections to the backends.
    pub in_force: Source,
    /// A human-readable explanation of why that source address mode is applied.
    pub reason: String,
    /// The state of the port on the host that served the request: open, or the reason why it is
    /// not.
    pub here: String,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct BackendStatus {
    pub id: EndpointId,
    pub name: Label,
    pub node: Label,
    pub node_id: NodeId,
    pub addresses: Vec<IpAddr>,
    /// The backend's state: `ready`, `standby`, `starting`, `unhealthy`, `draining` or `unreachable`.
    /// It includes Docker's health check, even if the service does not use that check.
    pub state: String,
    /// The reason why the backend is not ready, or has less than its full weight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The reason why the backend is not ready, without the effect on its traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The backend's relative share of new connections. The default is 1, and a backend with weight
    /// 0 gets none.
    pub weight: u16,
    /// The number of current connections to the backend through the host that served the request.
    /// Present only in the response for a single service, and only if that host load-balances the
    /// service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<u64>,
}

impl BackendStatus {
    /// Returns whether the backend counts as ready in a service's summary.
    pub fn can_serve(&self) -> bool {
        matches!(&*self.state, "ready" | "standby")
    }
}
