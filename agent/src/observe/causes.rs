//! Words each cause of a problem once. Findings, the status and diagnostics share these texts.

use std::fmt;

use weft_control::{
    cluster::{Cluster, Readiness},
    request::ServiceKey,
};
use weft_desired::{Detour, FirewallRule, HostRoute};
use weft_model::{Label, NetworkId, command};

/// The evidence for a cause, and the action that removes it.
#[derive(Debug)]
pub(super) struct Cause {
    pub(super) evidence: String,
    pub(super) remedy: String,
}

impl Cause {
    /// Describes a path that carries pings but no TCP. `interface` leads to the `hosts`.
    pub(super) fn lost_tcp(hosts: &str, interface: Option<&str>) -> Self {
        let interface = interface.unwrap_or("INTERFACE");
        Self {
            evidence: format!(
                "pings pass between this host and {hosts} inside VXLAN, but TCP packets are lost"
            ),
            remedy: format!(
                "some network cards corrupt the checksums inside VXLAN, so try `{}` on this \
                 host, and the same for the interface of {hosts}; if that does not help, look \
                 for a device between the hosts that inspects VXLAN",
                command!("ethtool -K {} tx off", interface)
            ),
        }
    }

    /// Describes the policy routing of `packets`, if `route` has any. `selector` matches them in an
    /// `ip rule` command.
    pub(super) fn detour(
        packets: &str,
        route: &HostRoute,
        selector: &str,
        is_ipv6: bool,
    ) -> Option<Self> {
        let Detour { table, usual, priority } = route.detour.as_ref()?;
        let effect = match table.zip(route.interface.as_ref()) {
            Some((table, interface)) => {
                format!("sends {packets} through {interface} (table {table}) instead of {usual}")
            }
            None => format!("rejects {packets}, which the main table sends through {usual}"),
        };
        let (ip, priority) = (if is_ipv6 { "ip -6" } else { "ip" }, priority.saturating_sub(1));
        Some(Self {
            evidence: format!("policy routing {effect}"),
            remedy: format!(
                "unless that is intended, run `{ip} rule add priority {priority} {selector} lookup \
                 main`, or exclude the traffic in the settings of the VPN that added the rule"
            ),
        })
    }

    /// Describes a rule of the host's firewall that drops all of `traffic`.
    pub(super) fn firewall(traffic: &str, rule: &FirewallRule) -> Self {
        let FirewallRule { table, chain, rule, delete } = rule;
        Self {
            evidence: format!("{rule} of chain {chain} in {table} drops {traffic}"),
            remedy: match delete {
                Some(delete) => format!(
                    "delete the rule with `{delete}` and from the firewall's configuration, or \
                     accept the traffic before it"
                ),
                None => format!("add a rule to that firewall that accepts {traffic}"),
            },
        }
    }
}

/// The user of a host port that a service or container also publishes.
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

    /// States that this holder gets the connections to `port`.
    pub(super) fn has(&self, port: impl fmt::Display) -> String {
        match self {
            Self::Service(service) => format!("{port} is in use by {service}"),
            Self::Container(name) => format!("{port} is in use by container {name} on this host"),
            Self::Process(process) => format!("{port} is in use by {process}"),
        }
    }

    /// Returns the two ways out of the conflict. `change` moves the publication that has lost.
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

/// Returns the reason why a backend cannot serve.
pub(super) fn explain(readiness: Readiness<'_>) -> Option<&str> {
    Some(match readiness {
        Readiness::Ready | Readiness::Standby => return None,
        Readiness::CheckPending => "its health check has no result yet",
        Readiness::EnginePending => "its Docker health check has not passed yet",
        Readiness::CheckFailed(reason) | Readiness::EngineFailed(reason) => reason,
        Readiness::Stopping => "it is stopping",
        Readiness::Drained => "it is drained",
        Readiness::HostDrained => "its host is drained",
        Readiness::HostUnreachable => "its host is unreachable",
    })
}
