//! Tries new policies in the agent's dry run.

use weft_api::types::{DryRun, DryRunOutcome, NetworkState, PolicyFields};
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

/// Fails if `policy` is a new deny that matches none of the network's containers.
pub(super) async fn refuse_unmatched(
    agent: &Client,
    network: &str,
    policy: &PolicyFields,
) -> anyhow::Result<()> {
    let has_selector = !policy.from.is_any() || !policy.to.is_any();
    if has_selector
        && !policy.audit
        && let Some(unmatched) = effects(agent, network, policy.clone()).await?.unmatched
    {
        anyhow::bail!(unmatched.error);
    }
    Ok(())
}

/// Returns the changes that add `policies` to the network with the name or ID `network`.
pub(super) async fn additions(
    agent: &Client,
    network: &str,
    policies: Vec<PolicyFields>,
) -> anyhow::Result<Vec<Change>> {
    let status = agent.network(network).await?;
    let network = match status.state {
        NetworkState::Ready => status.network.name,
        // The name may belong to the network that has disabled this one.
        NetworkState::Conflict => Label::standing_for(&status.network.id.to_string()),
    };
    let changes = policies.into_iter().map(|policy| Change::AddPolicy {
        network: network.clone(),
        owner: Label::standing_for("dry-run"),
        policy,
    });
    Ok(changes.collect())
}
