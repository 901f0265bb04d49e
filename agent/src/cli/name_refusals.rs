//! Warns of policies that make DNS refuse the external names that no policy lists.

use weft_control::apply::Change;
use weft_model::{Label, Policy};

use super::{Client, client::encode, output};
use crate::{
    api::types::{DryRun, DryRunOutcome, NameRefusal, NetworkStatus},
    observe::flows::{first_names, may_start_refusal},
};

/// Returns the refusals that `policy` would start. The request that adds it reports any error.
pub(super) async fn of_policy(agent: &Client, network: &str, policy: &Policy) -> Vec<NameRefusal> {
    let refusals = async {
        let path = format!("/v1/networks/{}", encode(network));
        let status: NetworkStatus = agent.get(&path).await.ok()?;
        let (network, owner) = (status.network.name, Label::standing_for("dry-run"));
        let changes = vec![Change::AddPolicy { network, owner, policy: policy.clone() }];
        let request = DryRun { changes, flows: false };
        let outcome: DryRunOutcome = agent.post("/v1/dry-run", &request).await.ok()?;
        Some(outcome.name_refusals)
    };
    if may_start_refusal(policy) { refusals.await.unwrap_or_default() } else { Vec::new() }
}

/// Adds the policies that keep the used names resolving. They have no owner, so no file prunes them.
pub(super) async fn keep_names(agent: &Client, refusals: &[NameRefusal]) -> anyhow::Result<()> {
    for NameRefusal { network, policies, .. } in refusals {
        for policy in policies {
            let _: Label = agent.post(&format!("/v1/networks/{network}/policies"), policy).await?;
        }
    }
    Ok(())
}

pub(super) fn warn(refusals: &[NameRefusal]) {
    let mut others = Vec::new();
    for NameRefusal { network, source, used, policies } in refusals {
        let names = first_names(used);
        match (used.is_empty(), policies.is_empty()) {
            (true, _) => {}
            (false, true) => output::warn(format_args!(
                "{source} has resolved {names}, which DNS will refuse; allow the names that it needs"
            )),
            (false, false) => output::warn(format_args!(
                "{source} has resolved {names}, so weft adds a --resolve policy for those names; \
                 review it with `weft policy ls {network}`"
            )),
        }
        others.push(source.clone());
    }
    others.sort();
    others.dedup();
    if let Some(NameRefusal { network, source, .. }) = refusals.first() {
        output::warn(format_args!(
            "DNS will refuse new external names to {}, to block DNS tunnels; to opt out, run `weft \
             policy allow {network} --from {source} --resolve '*'`",
            first_names(&others)
        ));
    }
}
