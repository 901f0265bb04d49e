//! The declarations that the cluster has now, in the form of the requests that create them.

use weft_api::types::{
    CreateService, EndpointStatus, NetworkState, PolicyStatus, ServiceMode, ServiceStatus,
};
use weft_control::apply::{Audit, Current, Existing};

use crate::Client;

/// Reads the declarations from the agent. Omits services that only labels define.
pub(crate) async fn fetch(agent: &Client, ends: &[Audit]) -> anyhow::Result<Current> {
    let networks = agent.networks().await?;
    let services = agent.services(None).await?;
    let mut policies = agent.policies(None).await?;
    policies.retain(|policy| concerns_file(policy, ends));

    let mut existing = Vec::new();
    for status in networks {
        if status.state != NetworkState::Ready {
            continue;
        }

        let id = status.network.id;
        let services = services.iter().filter(|service| service.network_id == id);
        let policies = policies.iter().filter(|policy| policy.network_id == id);
        existing.push(Existing {
            network: status.network,
            settings: status.settings,
            metrics: status.metrics,
            containers: status.endpoints.iter().map(EndpointStatus::description).collect(),
            services: services.filter_map(definition).collect(),
            policies: policies.map(|listed| (listed.name.clone(), listed.policy.clone())).collect(),
        });
    }

    existing.sort_by(|one, other| one.network.name.cmp(&other.network.name));
    Ok(Current(existing))
}

/// Returns whether `weft apply` may declare or remove `policy`. A temporary policy, which has an
/// expiry time, counts only if it is in `ends`, the audits that applying the file ends.
fn concerns_file(policy: &PolicyStatus, ends: &[Audit]) -> bool {
    // Exclude the policy that implements `icc=false`, because it is part of the network's
    // definition.
    if policy.name.as_str() == weft_control::projection::ISOLATION {
        return false;
    }

    let is_temporary = weft_model::Policy::expiry(&policy.name).is_some();
    !is_temporary || ends.iter().any(|ended| ended.name == policy.name)
}

/// Returns the request that creates a service, or `None` if the service is not declared.
fn definition(status: &ServiceStatus) -> Option<CreateService> {
    (status.mode != ServiceMode::Implied).then(|| status.declaration())
}
