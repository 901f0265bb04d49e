//! The declarations that the cluster has now, in the form of the requests that create them.

use weft_api::types::{CreateService, NetworkState, ServiceDetails, ServiceMode, Vip};
use weft_control::{
    apply::{Audit, Current, Existing, ServiceEntry},
    services::options::Options,
};

use crate::Client;

/// Reads the declarations from the agent. Omits services that only labels define.
pub(crate) async fn fetch(agent: &Client, ends: &[Audit]) -> anyhow::Result<Current> {
    let mut networks = agent.networks().await?;
    let services = agent.services(None).await?;
    let policies = agent.policies(None).await?;
    networks.retain(|status| status.state == NetworkState::Ready);
    networks.sort_by(|one, other| one.network.name.cmp(&other.network.name));
    let existing = networks.into_iter().map(|status| {
        let id = status.network.id;
        let services = services.iter().filter(|service| service.network_id == id);
        // A network with `icc=false` lists a policy that is part of its definition. A learning policy
        // is temporary, so only a file that ends it concerns it.
        let policies = policies.iter().filter(|policy| {
            policy.network_id == id
                && (weft_model::Policy::expiry(&policy.name).is_none()
                    || ends.iter().any(|it| it.name == policy.name))
                && policy.name.as_str() != weft_control::projection::ISOLATION
        });
        Existing {
            network: status.network,
            settings: status.settings,
            endpoints: status.endpoints.len(),
            services: services.filter_map(definition).collect(),
            policies: policies.map(|it| (it.name.clone(), it.policy.clone())).collect(),
        }
    });
    Ok(Current(existing.collect()))
}

pub(crate) fn definition(status: &ServiceDetails) -> Option<ServiceEntry> {
    let request = CreateService {
        vip: match status.mode {
            ServiceMode::Implied => return None,
            ServiceMode::Dnsrr => Vip::None,
            ServiceMode::Vip if status.vips.is_empty() => Vip::Auto,
            ServiceMode::Vip => Vip::Addresses(status.vips.clone()),
        },
        ports: status.ports.clone(),
        check: status.check.clone(),
        published: status.published.iter().map(|port| port.publication).collect(),
        labels: status.labels.clone(),
        ..CreateService::new(status.name.clone(), status.network.to_string())
    };
    Some(ServiceEntry::new(request, Options::of(&status.status)))
}
