//! The API route behind the checks of `weft apply`.

use axum::{Json, extract::State};
use weft_model::Network;

use super::{Answer, Api, Body, routes::routes};
use crate::{
    api::types::{DryRun, DryRunOutcome, RefusedChange},
    observe::status::policy_statuses,
};

routes! { Api;
    "/v1/dry-run": post dry_run;
}

async fn dry_run(State(api): State<Api>, Body(request): Body<DryRun>) -> Answer<DryRunOutcome> {
    let mut outcome = DryRunOutcome::default();
    match api.control.dry_run(request.changes).await? {
        Ok(cluster) => {
            for network in cluster.networks() {
                outcome.policies.extend(policy_statuses(&cluster, network));
                outcome.networks.push(Network::clone(network));
            }
        }
        Err((index, refusal)) => {
            outcome.refused = Some(RefusedChange { index, error: refusal.message });
        }
    }
    Ok(Json(outcome))
}
