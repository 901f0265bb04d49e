//! Keeps the names that containers use resolving when a policy starts the refusal of other names.

use std::sync::Arc;

use weft_api::types::{CreatePolicy, NameRefusal, Observations};
use weft_control::{
    apply::Change,
    cluster::{Cluster, lookup},
    refusal::Refusal,
};
use weft_model::{Label, Network, Policy};
use weft_storage::off_worker;

use super::Api;
use crate::observe::flows::{FlowQuery, name_refusals};

/// Adds the lookup policies that must precede `policy`.
pub(super) async fn keep_names(api: &Api, network: &str, policy: &Policy) -> Result<(), Refusal> {
    let before = Arc::clone(&api.report.snapshot().cluster);
    // The request itself reports an unknown network or an invalid policy.
    let Ok(network) = lookup::network(&before, network) else { return Ok(()) };
    let rule = policy.rule();
    if !rule.may_start_refusal() || !(rule.has_domains() || has_domains(&before)) {
        return Ok(());
    }

    let network = network.name.clone();
    let owner = Label::standing_for("dry-run");
    let changes = vec![Change::AddPolicy { network, owner, policy: policy.clone() }];
    let Ok(cluster) = api.control.dry_run(changes.clone()).await? else { return Ok(()) };
    let refusals = after(api, &changes, &cluster).await?;

    let kept = Vec::from_iter(refusals.iter().flat_map(NameRefusal::changes));
    if !kept.is_empty() {
        // Try all policies together first, so that none is added if they exceed a limit.
        api.control.dry_run([kept, changes].concat()).await?.map_err(|(_, refusal)| refusal)?;
    }

    for NameRefusal { network, policies, .. } in refusals {
        for CreatePolicy(policy) in policies {
            api.control.add_policy(network.to_string(), policy).await?;
        }
    }
    Ok(())
}

/// Returns the refusals that `changes` would start. `cluster` is their result.
pub(super) async fn after(
    api: &Api,
    changes: &[Change],
    cluster: &Arc<Cluster>,
) -> Result<Vec<NameRefusal>, Refusal> {
    let before = Arc::clone(&api.report.snapshot().cluster);
    let after = Arc::clone(cluster);
    let affected = before
        .networks()
        .filter(|network| changes.iter().any(|change| may_refuse(change, &before, network)));
    let networks = Vec::from_iter(affected.cloned());
    if networks.is_empty() || !has_domains(&after) {
        return Ok(Vec::new());
    }

    let mut report = Observations::default();
    for network in &networks {
        report.merge(api.diagnosis.observations(&FlowQuery::all_of(network.id.to_string())).await?);
    }
    Ok(off_worker(move || {
        networks
            .iter()
            .flat_map(|network| name_refusals((&before, &after), network, &report))
            .collect()
    })
    .await)
}

/// Returns whether `change` can start the refusal on the `changed` network.
fn may_refuse(change: &Change, before: &Cluster, changed: &Network) -> bool {
    match change {
        Change::AddPolicy { network, policy, .. } => {
            *network == changed.name && policy.rule().may_start_refusal()
        }
        Change::RemovePolicy { network, name } if *network == changed.name => before
            .rules(changed.id)
            .any(|(policy, rule)| policy == name && rule.may_prevent_refusal()),
        _ => false,
    }
}

fn has_domains(cluster: &Cluster) -> bool {
    let mut rules = cluster.networks().flat_map(|network| cluster.rules(network.id));
    rules.any(|(_, rule)| rule.has_domains())
}
