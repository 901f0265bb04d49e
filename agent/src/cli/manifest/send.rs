//! Sends one change to the agent.

use weft_control::apply::Change;

use crate::{
    api::types::CreatePolicy,
    cli::{Client, agent_support, network::set_docker_mode, service::path},
};

pub(in crate::cli) async fn send(change: &Change, agent: &Client) -> anyhow::Result<()> {
    let response: Result<serde::de::IgnoredAny, _> = match change {
        Change::CreateNetwork(request) => {
            agent_support::require_for_network(agent, request).await?;
            agent.post("/v1/networks", request).await
        }
        Change::UpdateNetwork { network, update } => {
            agent.patch(&format!("/v1/networks/{network}"), update).await
        }
        Change::SetDockerMode { network, mode } => {
            return set_docker_mode(agent, network.as_str(), *mode).await;
        }
        Change::RemoveNetwork { network } => agent.delete(&format!("/v1/networks/{network}")).await,
        Change::CreateService(request) => {
            agent_support::require_for_service(agent, &request.name).await?;
            agent_support::require_for_ports(agent, &request.published).await?;
            agent.post("/v1/services", request).await
        }
        Change::UpdateService { network, service, update } => {
            let ports = update.published.as_deref().unwrap_or_default();
            agent_support::require_for_ports(agent, ports).await?;
            agent.patch(&path(service, Some(network.as_str())), update).await
        }
        Change::RemoveService { network, service } => {
            agent.delete(&path(service, Some(network.as_str()))).await
        }
        Change::AddPolicy { network, owner, policy } => {
            agent_support::require_for_policy(agent, policy).await?;
            let path = format!("/v1/networks/{network}/policies?owner={owner}");
            agent.post(&path, &CreatePolicy(policy.clone())).await
        }
        Change::RemovePolicy { network, name } => {
            agent.delete(&format!("/v1/networks/{network}/policies/{name}")).await
        }
    };
    Ok(response.map(drop)?)
}
