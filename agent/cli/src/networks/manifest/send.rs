//! Sends changes to the agent.

use weft_control::apply::{Batch, Change};

use crate::{Client, networks::network::set_docker_mode};

/// Returns the leading changes that fit into one request: a batch, or a single change.
pub(crate) fn next_request(changes: &[Change]) -> &[Change] {
    &changes[..Batch::first_of(changes).map_or(1, |batch| batch.len.max(1))]
}

/// Sends the [`next_request`] of `changes`. Returns how many the agent has applied, which is at
/// least one.
pub(crate) async fn send(changes: &[Change], agent: &Client) -> anyhow::Result<usize> {
    let request = next_request(changes);
    // Send the later changes along with new policies, so that the agent judges those by the result.
    let is_policy = matches!(request[0], Change::AddPolicy { .. });
    if is_policy || request.len() > 1 {
        // If the batch applies nothing, send its first change alone to learn the reason.
        let applied = agent.send_batch(if is_policy { changes } else { request }).await?;
        if applied > 0 {
            return Ok(applied.min(request.len()));
        }
    }
    send_one(&request[0], agent).await.map(|()| 1)
}

async fn send_one(change: &Change, agent: &Client) -> anyhow::Result<()> {
    match change {
        Change::CreateNetwork(request) => {
            agent.create_network(request).await?;
        }
        Change::UpdateNetwork { network, update } => {
            agent.update_network(network, update).await?;
        }
        Change::SetDockerMode { network, mode } => {
            set_docker_mode(agent, network.as_str(), *mode).await?;
        }
        Change::SetMetrics { network, enabled } => {
            agent.set_metrics(network.as_str(), *enabled).await?;
        }
        Change::ChooseClearText { network } => agent.choose_clear_text(network.as_str()).await?,
        Change::RemoveNetwork { network } => agent.remove_network(network, false).await?,

        Change::CreateService(request) => {
            agent.create_service(request).await?;
        }
        Change::UpdateService { network, service, update } => {
            agent.update_service(service, Some(network.as_str()), None, update).await?;
        }
        Change::RemoveService { network, service } => {
            agent.remove_service(service, Some(network.as_str())).await?;
        }
        Change::PublishPort { network, service, publication } => {
            agent.publish(service, network.as_deref(), publication).await?;
        }

        Change::AddPolicy { network, owner, policy } => {
            agent.add_policy(network, Some(owner), policy).await?;
        }
        Change::RemovePolicy { network, name } => agent.remove_policy(network, name).await?,
    }
    Ok(())
}
