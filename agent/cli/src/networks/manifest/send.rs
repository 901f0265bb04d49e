//! Sends changes to the agent.

use weft_api::types::CreatePolicy;
use weft_control::apply::{Batch, Change};

use crate::{
    Client,
    common::agent_support,
    networks::network::{set_docker_mode, set_metrics},
};

/// Returns the leading changes that fit into one request: a batch of policy changes, or a single
/// change.
pub(crate) fn next_request(changes: &[Change]) -> &[Change] {
    &changes[..Batch::first_of(changes).map_or(1, |batch| batch.len.max(1))]
}

/// Sends `changes`, which come from [`next_request`]. Returns how many the agent has applied, which
/// is at least one.
pub(crate) async fn send(changes: &[Change], agent: &Client) -> anyhow::Result<usize> {
    if changes.len() > 1 {
        match agent.change_policies(changes).await {
            // Fall back to sending only the first change. If the batch applied nothing, that
            // request returns the reason. It also works with 0.3.0, which lacks the batch route.
            Ok(0) => {}
            Err(error) if error.is_missing() => {}
            count => return Ok(count?.min(changes.len())),
        }
    }
    send_one(&changes[0], agent).await.map(|()| 1)
}

async fn send_one(change: &Change, agent: &Client) -> anyhow::Result<()> {
    match change {
        Change::CreateNetwork(request) => {
            agent_support::require_for_network(agent, request).await?;
            agent.create_network(request).await?;
        }
        Change::UpdateNetwork { network, update } => {
            agent.update_network(network, update).await?;
        }
        Change::SetDockerMode { network, mode } => {
            set_docker_mode(agent, network.as_str(), *mode).await?;
        }
        Change::SetMetrics { network, enabled } => {
            set_metrics(agent, network.as_str(), *enabled).await?;
        }
        Change::RemoveNetwork { network } => agent.remove_network(network, false).await?,

        Change::CreateService(request) => {
            agent_support::require_for_service(agent, &request.name).await?;
            agent_support::require_for_ports(agent, &request.published).await?;
            agent.create_service(request).await?;
        }
        Change::UpdateService { network, service, update } => {
            let ports = update.published.as_deref().unwrap_or_default();
            agent_support::require_for_ports(agent, ports).await?;
            agent.update_service(service, Some(network.as_str()), None, update).await?;
        }
        Change::RemoveService { network, service } => {
            agent.remove_service(service, Some(network.as_str())).await?;
        }
        Change::PublishPort { network, service, publication } => {
            agent.publish(service, network.as_deref(), publication).await?;
        }

        Change::AddPolicy { network, owner, policy } => {
            agent_support::require_for_policy(agent, policy).await?;
            agent.add_policy(network, Some(owner), &CreatePolicy(policy.clone())).await?;
        }
        Change::RemovePolicy { network, name } => agent.remove_policy(network, name).await?,
    }
    Ok(())
}
