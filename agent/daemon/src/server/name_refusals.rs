//! Adds lookup policies for the names that containers already use, before a new policy makes DNS
//! refuse all unlisted names.

use std::sync::Arc;

use weft_api::types::{FlowReport, NameRefusal, PolicyFields};
use weft_control::{
    apply::Change,
    cluster::{Cluster, lookup},
    refusal::Refusal,
    request::Request,
};
use weft_flows::{FlowQuery, name_refusals};
use weft_model::{Label, Network, PolicyAction};
use weft_storage::off_worker;

use super::Api;

/// If `request` would make DNS refuse names that are in use, adds lookup policies for them.
pub(super) async fn keep_names(
    api: &Api,
    network: &str,
    request: &PolicyFields,
) -> Result<(), Refusal> {
    let before = Arc::clone(&api.report.snapshot().cluster);
    // Ignore an unknown network or an invalid policy here. Adding the policy then reports the
    // error.
    let Ok(network) = lookup::network(&before, network) else { return Ok(()) };
    let policy = request.to_policy();
    if !policy.may_start_refusal() {
        return Ok(());
    }

    // Try the policy on a copy of the cluster, to learn which names DNS would start to refuse.
    let network = network.name.clone();
    let owner = Label::standing_for("dry-run");
    let changes = vec![Change::AddPolicy { network, owner, policy: request.clone() }];
    let Ok(cluster) = api.control.dry_run(changes.clone()).await? else { return Ok(()) };
    let refusals = after(api, &changes, &cluster).await?;

    let lookup_changes: Vec<_> = refusals.iter().flat_map(NameRefusal::changes).collect();
    if !lookup_changes.is_empty() {
        // Try the lookup policies together with the new policy first, so that none is added if the
        // total exceeds a limit.
        api.control
            .dry_run([lookup_changes, changes].concat())
            .await?
            .map_err(|(_, refusal)| refusal)?;
    }

    for NameRefusal { network, policies, .. } in refusals {
        for policy in policies {
            let network = network.to_string();
            api.control.send(Request::AddPolicy { network, policy, owner: None }).await?;
        }
    }
    Ok(())
}

/// Returns the services to which DNS would start refusing unlisted names after `changes`. `cluster`
/// is the state that results from those changes.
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
    let networks: Vec<_> = affected.cloned().collect();
    if networks.is_empty() || !denies_egress(&after) {
        return Ok(Vec::new());
    }

    let mut report = FlowReport::default();
    for network in &networks {
        report.merge(api.diagnosis.flows(&FlowQuery::all_of(network.id.to_string())).await?);
    }
    Ok(off_worker(move || {
        networks
            .iter()
            .flat_map(|network| name_refusals((&before, &after), network, &report))
            .collect()
    })
    .await)
}

/// Returns whether `change` can make DNS start refusing unlisted names on the `changed` network.
fn may_refuse(change: &Change, before: &Cluster, changed: &Network) -> bool {
    match change {
        Change::AddPolicy { network, policy, .. } => {
            *network == changed.name && policy.to_policy().may_start_refusal()
        }
        Change::RemovePolicy { network, name } if *network == changed.name => before
            .policies(changed.id)
            .any(|(other, policy)| other == name && policy.may_prevent_refusal()),
        _ => false,
    }
}

/// Returns whether any policy denies egress. Otherwise DNS refuses no name.
fn denies_egress(cluster: &Cluster) -> bool {
    let mut policies = cluster.networks().flat_map(|network| cluster.policies(network.id));
    policies.any(|(_, policy)| policy.action == PolicyAction::Deny && policy.is_egress())
}
