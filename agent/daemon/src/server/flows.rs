//! The API routes behind `weft flows` and `weft policy suggest`.

use std::collections::BTreeMap;

use axum::extract::{Path, State};
use schemars::JsonSchema;
use serde::Deserialize;
use weft_api::types::{FlowReport, Suggestion};
use weft_control::{cluster::lookup, request::Request};
use weft_flows::{
    FlowQuery,
    servers::Servers,
    starts::{StartQuery, Starts},
};
use weft_model::Label;

use super::{Answer, Api, Json, Params, routes::routes};
use crate::observe::flows::servers::{self, ServerQuery};

routes! { Api;
    "/v1/flows": get flows;
    "/v1/flows/local": get local_flows;
    "/v1/flows/servers": get local_servers;
    "/v1/flows/starts": get local_starts;
    "/v1/networks/{network}/audits": get audits;
    "/v1/networks/{network}/audits/{policy}": delete note_ended;
    "/v1/networks/{network}/suggestion": get suggestion;
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SuggestionParams {
    /// Uses the flows that were seen in this many seconds. Defaults to the limit of a week.
    since: Option<u64>,
    /// The application's other networks, separated by commas.
    with: Option<String>,
    /// Clusters, separated by semicolons. Each is a list of services, separated by commas.
    cluster: Option<String>,
}

async fn flows(State(api): State<Api>, Params(query): Params<FlowQuery>) -> Answer<FlowReport> {
    let report = api.diagnosis.flows(&query).await?;
    Ok(Json(FlowReport { exited: Vec::new(), ..report }))
}

async fn local_flows(
    State(api): State<Api>,
    Params(query): Params<FlowQuery>,
) -> Answer<FlowReport> {
    Ok(Json(api.report.flows(&query).await?))
}

async fn suggestion(
    State(api): State<Api>,
    Path(network): Path<String>,
    Params(SuggestionParams { since, with, cluster }): Params<SuggestionParams>,
) -> Answer<Suggestion> {
    let others = with.iter().flat_map(|names| names.split(','));
    let networks: Vec<_> = [network.as_str()].into_iter().chain(others).collect();
    let clusters: Vec<_> = cluster.iter().flat_map(|list| list.split(';')).collect();
    Ok(Json(api.diagnosis.suggestion(&networks, since, &clusters).await?))
}

async fn local_servers(
    State(api): State<Api>,
    Params(query): Params<ServerQuery>,
) -> Json<Servers> {
    Json(servers::read(&api.report.snapshot(), api.docker.as_ref(), query).await)
}

async fn local_starts(State(api): State<Api>, Params(query): Params<StartQuery>) -> Json<Starts> {
    Json(api.report.recorder.starts(api.docker.as_ref(), query).await)
}

async fn audits(
    State(api): State<Api>,
    Path(network): Path<String>,
) -> Answer<BTreeMap<Label, u64>> {
    let cluster = &api.report.snapshot().cluster;
    Ok(Json(weft_flows::audits(cluster, lookup::network(cluster, &network)?.id)))
}

async fn note_ended(
    State(api): State<Api>,
    Path((network, name)): Path<(String, Label)>,
) -> Answer<()> {
    Ok(Json(api.control.send(Request::NoteEnded { network, name }).await.map(drop)?))
}
