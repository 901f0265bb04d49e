//! One change of a plan: its description, its API request, and the request that reverses it.

use std::fmt;

use serde::Serialize;
use weft_control::request::UpdateNetwork;
use weft_model::{Label, NetworkSettings, Policy, RESET_AFTER};

use super::write::of_policy;
use crate::{
    api::types::{CreateNetwork, CreatePolicy, CreateService, UpdateService},
    cli::{Client, agent_support, client::encode, service},
};

/// A change that `weft apply` makes.
#[derive(Debug, Serialize)]
pub(in crate::cli) struct Step {
    /// `create`, `update` or `remove`.
    action: &'static str,
    /// `network`, `service` or `policy`.
    kind: &'static str,
    network: Label,
    /// The name of a network or service, or the keys of a policy.
    object: String,
    /// The keys that an update changes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys: Vec<&'static str>,
    /// The line that declares the object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::cli) line: Option<usize>,
    #[serde(skip)]
    change: Change,
}

#[derive(Clone, Debug)]
pub(super) enum Change {
    CreateNetwork(CreateNetwork),
    UpdateNetwork { from: NetworkSettings, to: NetworkSettings },
    RemoveNetwork,
    CreateService(CreateService),
    UpdateService { from: Box<CreateService>, to: CreateService },
    RemoveService(CreateService),
    AddPolicy { policy: Policy, owner: Option<String> },
    RemovePolicy { name: Label, policy: Policy },
}

impl Step {
    pub(super) fn new(network: &Label, line: Option<usize>, change: Change) -> Self {
        let keys_of = |policy| {
            let keys = of_policy(policy).0.into_iter();
            let keys =
                keys.map(|(key, value)| format!("{key}={value}").replace(['"', '[', ']'], ""));
            format!("({})", keys.collect::<Vec<_>>().join(" "))
        };
        let (action, kind, object) = match &change {
            Change::CreateNetwork(_) => ("create", "network", network.to_string()),
            Change::UpdateNetwork { .. } => ("update", "network", network.to_string()),
            Change::RemoveNetwork => ("remove", "network", network.to_string()),
            Change::CreateService(service) => ("create", "service", service.name.to_string()),
            Change::UpdateService { to, .. } => ("update", "service", to.name.to_string()),
            Change::RemoveService(service) => ("remove", "service", service.name.to_string()),
            Change::AddPolicy { policy, .. } => ("create", "policy", keys_of(policy)),
            Change::RemovePolicy { policy, .. } => ("remove", "policy", keys_of(policy)),
        };
        Self { action, kind, network: network.clone(), object, keys: Vec::new(), line, change }
    }

    pub(super) fn changing(self, keys: Vec<&'static str>) -> Self {
        Self { keys, ..self }
    }

    /// Makes the change. Returns the step that reverses it, unless it removed a network.
    pub(in crate::cli) async fn run(&self, agent: &Client) -> anyhow::Result<Option<Self>> {
        let network = format!("/v1/networks/{}", self.network);
        let service = |it: &CreateService| service::path(&it.name, Some(self.network.as_str()));
        let reverse = match self.change.clone() {
            Change::CreateNetwork(request) => {
                agent.post::<Ignored>("/v1/networks", &request).await?;
                Change::RemoveNetwork
            }
            Change::UpdateNetwork { from, to } => {
                let NetworkSettings { label_ports, docker_api } = to.clone();
                let (label_ports, docker_api) = (Some(label_ports), Some(docker_api));
                agent
                    .patch::<Ignored>(&network, &UpdateNetwork { label_ports, docker_api })
                    .await?;
                Change::UpdateNetwork { from: to, to: from }
            }
            Change::RemoveNetwork => {
                agent.delete::<Ignored>(&network).await?;
                return Ok(None);
            }
            Change::CreateService(request) => {
                agent_support::require_for_ports(agent, &request.published).await?;
                agent.post::<Ignored>("/v1/services", &request).await?;
                Change::RemoveService(request)
            }
            Change::UpdateService { from, to } => {
                agent_support::require_for_ports(agent, &to.published).await?;
                agent.patch::<Ignored>(&service(&to), &update(&from, to.clone())).await?;
                Change::UpdateService { from: Box::new(to), to: *from }
            }
            Change::RemoveService(request) => {
                agent.delete::<Ignored>(&service(&request)).await?;
                Change::CreateService(request)
            }
            Change::AddPolicy { policy, owner } => {
                agent_support::require_for_policy(agent, &policy).await?;
                let query = owner.map(|owner| format!("?owner={}", encode(&owner)));
                let path = format!("{network}/policies{}", query.unwrap_or_default());
                let name = agent.post(&path, &CreatePolicy(policy.clone())).await?;
                Change::RemovePolicy { name, policy }
            }
            Change::RemovePolicy { name, policy } => {
                agent.delete::<Ignored>(&format!("{network}/policies/{name}")).await?;
                Change::AddPolicy { policy, owner: Policy::owner(&name).map(str::to_owned) }
            }
        };
        Ok(Some(Self::new(&self.network, self.line, reverse)))
    }
}

type Ignored = serde::de::IgnoredAny;

/// Returns the request that replaces the definition `from` with `to`.
fn update(from: &CreateService, to: CreateService) -> UpdateService {
    // The API cannot unset this field, so set it to its default instead.
    let default = from.reset_after.map(|_| RESET_AFTER.as_secs() as u32);
    UpdateService {
        vip: Some(to.vip),
        ports: Some(to.ports),
        spread: Some(to.spread),
        prefer: (from.prefer != to.prefer).then_some(to.prefer),
        affinity: Some(to.affinity),
        check: Some(to.check),
        reset_after: to.reset_after.or(default),
        published: Some(to.published),
        labels: Some(to.labels),
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { action, kind, network, object, keys, .. } = self;
        write!(f, "{action} {kind} {object}")?;
        if *kind != "network" {
            write!(f, " on {network}")?;
        }
        if !keys.is_empty() {
            write!(f, ": {}", keys.join(", "))?;
        }
        Ok(())
    }
}
