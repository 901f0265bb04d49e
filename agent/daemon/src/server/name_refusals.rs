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
    if !rule.may_start_refusal() || !rule.has_domains() && !has_domains(&before) {
        return Ok(());
    }
    let (network, owner) = (network.name.clone(), Label::standing_for("dry-run"));
    let changes = vec![Change::AddPolicy { network, owner, policy: policy.clone() }];
    let Ok(cluster) = api.control.dry_run(changes.clone()).await? else { return Ok(()) };
    let refusals = after(api, &changes, &cluster).await?;
    let kept = Vec::from_iter(refusals.iter().flat_map(NameRefusal::changes));
    if !kept.is_empty() {
        // If they exceed a limit together, none is added.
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
    let (before, after) = (Arc::clone(&api.report.snapshot().cluster), Arc::clone(cluster));
    let is_changed = |it: &Network| changes.iter().any(|change| may_refuse(change, &before, it));
    let networks = Vec::from_iter(before.networks().filter(|it| is_changed(it)).cloned());
    if networks.is_empty() || !has_domains(&after) {
        return Ok(Vec::new());
    }
    let mut report = Observations::default();
    for network in &networks {
        report.merge(api.diagnosis.observations(&FlowQuery::all_of(network.id.to_string())).await?);
    }
    Ok(off_worker(move || {
        networks.iter().flat_map(|it| name_refusals((&before, &after), it, &report)).collect()
    })
    .await)
}

/// Returns whether `change` can start the refusal on the `changed` network.
fn may_refuse(change: &Change, before: &Cluster, changed: &Network) -> bool {
    match change {
        Change::AddPolicy { network, policy, .. } => {
            *network == changed.name && policy.rule().may_start_refusal()
        }
        Change::RemovePolicy { network, name } if *network == changed.name => {
            before.rules(changed.id).any(|(own, it)| own == name && it.may_prevent_refusal())
        }
        _ => false,
    }
}

fn has_domains(cluster: &Cluster) -> bool {
    cluster.networks().flat_map(|it| cluster.rules(it.id)).any(|(_, it)| it.has_domains())
}
