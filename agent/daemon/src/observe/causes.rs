//! Messages that explain problems with services, shared by findings, the status and diagnostics.
//! [`Cause`] has the messages that explain lost packets.

use std::fmt;

use weft_control::{
    cluster::{Cluster, Readiness},
    request::ServiceKey,
};
pub(super) use weft_host::checks::Cause;
use weft_model::{Label, NetworkId};

/// The other party in a port conflict: it already uses a host port that a service or container
/// wants to publish.
#[derive(Debug)]
pub(super) enum PortHolder<'a> {
    Service(String),
    /// A container on this host.
    Container(&'a Label),
    /// Another process on this host, as the data plane describes it.
    Process(&'a str),
}

impl PortHolder<'_> {
    pub(super) fn service(cluster: &Cluster, service: &ServiceKey) -> Self {
        Self::Service(service_name(cluster, service))
    }

    /// Returns a sentence that says that this holder uses `port`.
    pub(super) fn has(&self, port: impl fmt::Display) -> String {
        match self {
            Self::Service(service) => format!("{port} is in use by {service}"),
            Self::Container(name) => format!("{port} is in use by container {name} on this host"),
            Self::Process(process) => format!("{port} is in use by {process}"),
        }
    }

    /// Returns advice with two ways to resolve the conflict. `change` is the instruction for moving
    /// the losing publication to another port.
    pub(super) fn remedy(&self, change: &str) -> String {
        match self {
            Self::Service(_) => format!("{change}, or unpublish the port of the other service"),
            Self::Container(name) => format!("{change}, or give container {name} another port"),
            Self::Process(_) => {
                format!("{change}, or stop that process (`ss -lntup` lists listeners)")
            }
        }
    }
}

pub(super) fn service_name(cluster: &Cluster, service: &ServiceKey) -> String {
    format!(
        "service {} of network {}",
        service.name.as_service(),
        network_name(cluster, service.network)
    )
}

pub(super) fn network_name(cluster: &Cluster, id: NetworkId) -> String {
    cluster.network(id).map_or_else(|| id.short(), |network| network.name.to_string())
}

/// The reason why a container is unreachable although its host is up.
pub(super) const AGENT_STOPPED: &str = "its host's agent is stopped, and the network is encrypted";

/// Returns the reason why a backend cannot serve.
pub(super) fn explain(readiness: Readiness<'_>) -> Option<&str> {
    Some(match readiness {
        Readiness::Ready | Readiness::Standby => return None,
        Readiness::CheckPending => "its health check has no result yet",
        Readiness::EnginePending => "its Docker health check has not passed yet",
        Readiness::CheckFailed(reason) | Readiness::EngineFailed(reason) => reason,
        Readiness::Paused => "it is paused",
        Readiness::Stopping => "it is stopping",
        Readiness::Drained => "it is drained",
        Readiness::HostDrained => "its host is drained",
        Readiness::Withdrawn => "its host is drained, and another backend took over",
        Readiness::HostUnreachable => "its host is unreachable",
    })
}
