//! Tries new policies in the agent's dry run.

use weft_api::types::{DryRun, DryRunOutcome, PolicyFields};
use weft_control::apply::Change;
use weft_model::Label;

use crate::Client;

/// Returns the effects of adding `policy`, for use in warnings.
pub(super) async fn effects(
    agent: &Client,
    network: &str,
    policy: PolicyFields,
) -> anyhow::Result<DryRunOutcome> {
    let changes = additions(agent, network, vec![policy]).await?;
    Ok(agent.dry_run(&DryRun { changes, flows: false }).await?)
}

/// Returns the changes that add `policies` to the network with the name or ID `network`.
pub(super) async fn additions(
    agent: &Client,
    network: &str,
    policies: Vec<PolicyFields>,
) -> anyhow::Result<Vec<Change>> {
    let status = agent.network(network).await?;
    let changes = policies.into_iter().map(|policy| Change::AddPolicy {
        network: status.network.name.clone(),
        owner: Label::standing_for("dry-run"),
        policy,
    });
    Ok(changes.collect())
}
