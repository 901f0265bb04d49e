//! Keeps the names that containers use resolving when a policy starts the refusal of other names.

use std::sync::Arc;

use weft_control::{apply::Change, cluster::Cluster, lookup, refusal::Refusal};
use weft_gossip::identity::off_worker;
use weft_model::{Label, Policy};

use super::Api;
use crate::{
    api::types::{CreatePolicy, NameRefusal, Observations},
    observe::flows::{FlowQuery, may_start_refusal, name_refusals},
};

/// Adds the lookup policies that must precede `policy`.
pub(super) async fn keep_names(api: &Api, network: &str, policy: &Policy) -> Result<(), Refusal> {
    let before = Arc::clone(&api.report.snapshot().cluster);
    // The request itself reports an unknown network or an invalid policy.
    let Ok(network) = lookup::network(&before, network) else { return Ok(()) };
    if !may_start_refusal(policy) || !policy.has_domains() && !has_domains(&before) {
        return Ok(());
    }
    let changes = vec![trial(&network.name, policy)];
    let Ok(cluster) = api.control.dry_run(changes.clone()).await? else { return Ok(()) };
    let refusals = after(api, &changes, &cluster).await?;
    let kept = self::changes(&refusals);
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
    let is_changed = |name: &Label| {
        changes.iter().any(|change| {
            matches!(change, Change::AddPolicy { network, policy, .. }
                if network == name && may_start_refusal(policy))
        })
    };
    let networks = Vec::from_iter(before.networks().filter(|it| is_changed(&it.name)).cloned());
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

/// Returns the changes that add the policies of `refusals` in a dry run.
pub(super) fn changes(refusals: &[NameRefusal]) -> Vec<Change> {
    let each = refusals.iter().flat_map(|refusal| {
        refusal.policies.iter().map(|CreatePolicy(policy)| trial(&refusal.network, policy))
    });
    each.collect()
}

fn trial(network: &Label, policy: &Policy) -> Change {
    let owner = Label::standing_for("dry-run");
    Change::AddPolicy { network: network.clone(), owner, policy: policy.clone() }
}

fn has_domains(cluster: &Cluster) -> bool {
    cluster.networks().flat_map(|it| cluster.policies(it.id)).any(|(_, it)| it.has_domains())
}
