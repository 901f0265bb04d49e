//! The API routes behind `weft ping`, `trace`, `why`, `check`, `events` and `bundle`.

use std::time::Duration;

use axum::extract::{Path, RawQuery, State};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use weft_api::types::{ContainerTraffic, Event, Step, Why};
use weft_control::{cluster::lookup, refusal::Refusal};
use weft_model::{NodeId, Protocol};

use super::{Answer, Api, Json, endpoint_id};
use crate::{
    observe::diagnosis::Port,
    server::{extract::Params, routes::routes},
};

/// The maximum time in seconds that a request may wait for an event.
const MAX_WAIT_SECONDS: u64 = 60;

routes! { Api;
    "/v1/ping": get ping;
    "/v1/trace": get trace;
    "/v1/why": get why;
    "/v1/check": get check;
    "/v1/look": get look;
    "/v1/underlay": get underlay;
    "/v1/events": get events;
    "/v1/traffic": get traffic;
    "/v1/nodes/{node}/{*path}": get ask_node;
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Ping {
    target: String,
    from: Option<String>,
}

async fn ping(
    State(api): State<Api>,
    Params(Ping { target, from }): Params<Ping>,
) -> Answer<Vec<Step>> {
    Ok(Json(api.diagnosis.ping(&target, from.as_deref()).await?))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Trace {
    from: String,
    to: String,
    port: Option<u16>,
    protocol: Option<Protocol>,
}

async fn trace(State(api): State<Api>, Params(params): Params<Trace>) -> Answer<Vec<Step>> {
    let port = with_protocol(params.port, params.protocol)?;
    Ok(Json(api.diagnosis.trace(&params.from, &params.to, port).await?))
}

fn with_protocol(port: Option<u16>, protocol: Option<Protocol>) -> Result<Option<Port>, Refusal> {
    match (port, protocol) {
        (None, Some(_)) => Err(Refusal::field("protocol", "parameter protocol requires a port")),
        _ => Ok(port.map(|port| (protocol.unwrap_or_default(), port))),
    }
}

async fn traffic(State(api): State<Api>) -> Answer<Vec<ContainerTraffic>> {
    Ok(Json(api.report.traffic().await?))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Name {
    name: String,
}

async fn why(State(api): State<Api>, Params(Name { name }): Params<Name>) -> Answer<Why> {
    Ok(Json(api.report.why(&name)?))
}

async fn check(State(api): State<Api>) -> Json<Vec<Step>> {
    Json(api.diagnosis.check().await)
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct LookParams {
    endpoint: String,
    port: Option<u16>,
    protocol: Option<Protocol>,
}

async fn look(State(api): State<Api>, Params(params): Params<LookParams>) -> Answer<Vec<Step>> {
    let port = with_protocol(params.port, params.protocol)?;
    Ok(Json(api.diagnosis.look(endpoint_id(&params.endpoint)?, port).await?))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct UnderlayParams {
    node: NodeId,
    /// A port that this host publishes. The steps then cover the node's connections to it.
    port: Option<u16>,
    protocol: Option<Protocol>,
}

async fn underlay(
    State(api): State<Api>,
    Params(UnderlayParams { node, port, protocol }): Params<UnderlayParams>,
) -> Answer<Vec<Step>> {
    Ok(Json(api.diagnosis.towards(node, with_protocol(port, protocol)?).await))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct EventParams {
    #[serde(default)]
    after: u64,
    /// Seconds to wait if there is no newer event yet, at most 60.
    #[serde(default)]
    wait: u64,
}

async fn events(
    State(api): State<Api>,
    Params(EventParams { after, wait }): Params<EventParams>,
) -> Json<Vec<Event>> {
    let max_wait = Duration::from_secs(wait.min(MAX_WAIT_SECONDS));
    Json(api.events.since(after, max_wait).await)
}

/// Forwards `GET /v1/PATH` to another node's API and returns its response.
async fn ask_node(
    State(api): State<Api>,
    Path((node, path)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> Answer<Value> {
    let snapshot = api.report.snapshot();
    let member = lookup::node(&snapshot.cluster, &node)?;
    if member.id == snapshot.me {
        return Err(
            Refusal::missing(format!("{node} is this node; request /v1/{path} directly")).into()
        );
    }
    let query = query.map_or_default(|query| format!("?{query}"));
    Ok(Json(api.diagnosis.read(&snapshot, member.id, &format!("/v1/{path}{query}")).await?))
}
