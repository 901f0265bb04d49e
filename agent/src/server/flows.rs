//! The API routes behind `weft flows` and `weft policy suggest`.

use axum::{
    Json,
    extract::{Path, State},
};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{Answer, Api, Params, routes::routes};
use crate::{
    api::types::{Observations, Suggestion},
    observe::flows::FlowQuery,
};

routes! { Api;
    "/v1/flows": get flows;
    "/v1/flows/local": get local_flows;
    "/v1/networks/{network}/suggestion": get suggestion;
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SinceParam {
    /// Uses the flows that were seen in this many seconds. Defaults to the limit of a week.
    since: Option<u64>,
}

async fn flows(State(api): State<Api>, Params(query): Params<FlowQuery>) -> Answer<Observations> {
    let report = api.diagnosis.observations(&query).await?;
    Ok(Json(Observations { exited: Vec::new(), ..report }))
}

async fn local_flows(
    State(api): State<Api>,
    Params(query): Params<FlowQuery>,
) -> Answer<Observations> {
    Ok(Json(api.report.observations(&query).await?))
}

async fn suggestion(
    State(api): State<Api>,
    Path(network): Path<String>,
    Params(SinceParam { since }): Params<SinceParam>,
) -> Answer<Suggestion> {
    let all = FlowQuery::all_of(network);
    Ok(Json(api.diagnosis.suggestion(&FlowQuery { since: since.or(all.since), ..all }).await?))
}
