//! The API routes behind `weft flows` and `weft policy suggest`.

use axum::extract::{Path, State};
use schemars::JsonSchema;
use serde::Deserialize;
use weft_api::types::{Observations, Suggestion};

use super::{Answer, Api, Json, Params, routes::routes};
use crate::observe::flows::FlowQuery;

routes! { Api;
    "/v1/flows": get flows;
    "/v1/flows/local": get local_flows;
    "/v1/networks/{network}/suggestion": get suggestion;
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SuggestionParams {
    /// Uses the flows that were seen in this many seconds. Defaults to the limit of a week.
    since: Option<u64>,
    /// The application's other networks, separated by commas.
    with: Option<String>,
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
    Params(SuggestionParams { since, with }): Params<SuggestionParams>,
) -> Answer<Suggestion> {
    let others = with.iter().flat_map(|names| names.split(','));
    let networks = Vec::from_iter([network.as_str()].into_iter().chain(others));
    Ok(Json(api.diagnosis.suggestion(&networks, since).await?))
}
