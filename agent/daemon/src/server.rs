//! The API server: JSON over HTTP on the agent's Unix socket.
//!
//! This is the agent's top layer. Handlers send changes to the [`control`](crate::control) task
//! and answer queries from [`observe`](crate::observe).

mod diagnosis;
pub(crate) mod discovery;
mod docker_wait;
mod drains;
mod dry_run;
mod encryption;
mod flows;
mod members;
pub(crate) mod node_metrics;
mod policies;
mod project;
mod name_refusals;
#[cfg(test)]
pub(crate) mod openapi;
pub(crate) mod readiness;
mod services;
mod routes;
mod extract;

use std::sync::Arc;

use axum::{
    Router,
    extract::{Path, State},
    http::{StatusCode, Uri, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
    routing::get,
};
use schemars::JsonSchema;
use serde::Deserialize;
use weft_api::types::{
    AddToDocker, Attach, Attached, AuthorityStatus, ClusterFindings, CreateNetwork, CreateToken,
    CreatedToken, EndpointStatus, Exited, Expose, Finding, IssuerRequest, IssuerStatus,
    NetworkStatus, NodeStatus, Note, Problem, Resolved, Sandbox, Status, TokenStatus,
    UpdateNetwork,
};
use weft_control::{
    refusal::{Refusal, RefusalKind},
    request::Request,
};
use weft_model::{EndpointId, NetworkId};
use weft_storage::off_worker;

use super::server::{
    docker_wait::once_in_docker,
    extract::{Body, Created, Json, NetworkParam, Params, Refused},
    routes::routes,
};
use crate::{
    control::Control,
    drain::Drains,
    engines::docker::Handle,
    membership::{decisions::Decisions, peer_names::PeerNames, tokens::Tokens},
    observe::{diagnosis::Diagnosis, events::Events, status::Report},
};

/// The shared state of the API handlers.
#[derive(Clone)]
pub struct Api {
    pub control: Control,
    pub tokens: Arc<Tokens>,
    pub decisions: Arc<Decisions>,
    pub peer_names: Arc<PeerNames>,
    pub report: Report,
    /// A handle to the Docker driver. `None` if the Docker plugin is disabled.
    pub docker: Option<Handle>,
    pub drains: Drains,
    pub diagnosis: Diagnosis,
    pub events: Events,
}

type Answer<T> = Result<Json<T>, Refused>;

/// Returns the router for all routes on the agent's socket except the metrics.
pub fn router(api: Api) -> Router {
    let discovery = discovery::routes().merge(readiness::routes()).with_state(api.report.clone());
    routes()
        .merge(members::routes())
        .merge(services::routes())
        .merge(drains::routes())
        .merge(diagnosis::routes())
        .merge(policies::routes())
        .merge(docker_wait::routes())
        .merge(project::routes())
        .merge(dry_run::routes())
        .merge(encryption::routes())
        .merge(flows::routes())
        .route("/v1/openapi.json", get(description))
        .fallback(no_such_path)
        .method_not_allowed_fallback(no_such_method)
        .with_state(api)
        .merge(discovery)
}

routes! { Api;
    "/v1/status": get status;
    "/v1/findings": get findings;
    "/v1/findings/local": get local_findings;
    "/v1/notes": get notes;
    "/v1/notes/local": get local_notes;
    "/v1/nodes": get nodes;
    "/v1/nodes/{node}": delete remove_node;
    "/v1/issuers": get issuers, post appoint_issuer;
    "/v1/issuers/dismiss": post dismiss_issuer;
    "/v1/authorities": get authorities, post replace_authority;
    "/v1/networks": get networks, post create_network;
    "/v1/networks/{network}": get network, patch update_network, delete remove_network;
    "/v1/networks/{network}/settings": post extend_network;
    "/v1/networks/{network}/docker": post add_to_docker, delete undo_add_to_docker;
    "/v1/networks/{network}/metrics": post enable_metrics, delete disable_metrics;
    "/v1/networks/{network}/conflicts": delete dismiss_conflicts;
    "/v1/docker/networks": post create_docker_network;
    "/v1/endpoints": get endpoints, post attach;
    "/v1/endpoints/{endpoint}": get endpoint, delete detach;
    "/v1/endpoints/{endpoint}/exit": post report_exit;
    "/v1/exposures": get exposures, post expose;
    "/v1/exposures/{network}": delete hide;
    "/v1/resolve": get resolve;
    "/v1/tokens": get tokens, post create_token;
    "/v1/tokens/{token}": delete remove_token;
}

#[cfg(test)]
pub(super) fn describe_all(description: &mut openapi::Description) {
    for describe in [
        describe,
        services::describe,
        drains::describe,
        diagnosis::describe,
        policies::describe,
        docker_wait::describe,
        project::describe,
        dry_run::describe,
        encryption::describe,
        flows::describe,
        members::describe,
        readiness::describe,
    ] {
        describe(description);
    }
}

/// Serves the OpenAPI 3.1 document, which a test in `openapi.rs` generates.
async fn description() -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/json")], include_str!("../../../docs/openapi.json"))
}

async fn status(State(api): State<Api>) -> Json<Status> {
    api.report.limits.refresh().await;
    Json(api.report.status())
}

async fn findings(State(api): State<Api>) -> Json<ClusterFindings> {
    Json(api.diagnosis.cluster_findings(api.decisions.members()).await)
}

async fn local_findings(State(api): State<Api>) -> Json<Vec<Finding>> {
    Json(api.report.findings_for_peers())
}

async fn notes(State(api): State<Api>) -> Json<Vec<Note>> {
    Json(api.diagnosis.cluster_notes().await)
}

async fn local_notes(State(api): State<Api>) -> Json<Vec<Note>> {
    Json(api.report.local_notes())
}

async fn nodes(State(api): State<Api>) -> Json<Vec<NodeStatus>> {
    Json(api.report.nodes())
}

async fn remove_node(State(api): State<Api>, Path(node): Path<String>) -> Answer<()> {
    Ok(Json(api.decisions.remove(&node).await?))
}

async fn issuers(State(api): State<Api>) -> Json<Vec<IssuerStatus>> {
    Json(api.decisions.issuers())
}

async fn appoint_issuer(State(api): State<Api>, Body(request): Body<IssuerRequest>) -> Answer<()> {
    Ok(Json(api.decisions.appoint(&request).await?))
}

async fn dismiss_issuer(State(api): State<Api>, Body(request): Body<IssuerRequest>) -> Answer<()> {
    Ok(Json(api.decisions.dismiss_issuer(&request).await?))
}

async fn authorities(State(api): State<Api>) -> Answer<Vec<AuthorityStatus>> {
    Ok(Json(api.decisions.authorities().await?))
}

async fn replace_authority(State(api): State<Api>) -> Answer<()> {
    Ok(Json(api.decisions.replace_authority().await?))
}

async fn networks(State(api): State<Api>) -> Answer<Vec<NetworkStatus>> {
    Ok(Json(api.report.networks().await?))
}

async fn network(State(api): State<Api>, Path(network): Path<String>) -> Answer<NetworkStatus> {
    Ok(Json(api.report.network(&network).await?))
}

async fn create_network(
    State(api): State<Api>,
    Body(request): Body<CreateNetwork>,
) -> Result<Created<NetworkStatus>, Refused> {
    encryption::wait_for_members(&api).await;
    let id = api.control.send(Request::CreateNetwork(request)).await?.value()?;
    Ok(Created(once_in_docker(&api, id).await?))
}

async fn add_to_docker(
    State(api): State<Api>,
    Path(network): Path<String>,
    Body(AddToDocker { mode }): Body<AddToDocker>,
) -> Answer<NetworkStatus> {
    let request = Request::SetDockerMode { network, mode: Some(mode) };
    let id = api.control.send(request).await?.value()?;
    Ok(Json(once_in_docker(&api, id).await?))
}

async fn undo_add_to_docker(
    State(api): State<Api>,
    Path(network): Path<String>,
) -> Answer<NetworkStatus> {
    let request = Request::SetDockerMode { network, mode: None };
    let id: NetworkId = api.control.send(request).await?.value()?;
    Ok(Json(api.report.network(&id.to_string()).await?))
}

async fn update_network(
    State(api): State<Api>,
    Path(network): Path<String>,
    Body(update): Body<UpdateNetwork>,
) -> Answer<NetworkStatus> {
    let id: NetworkId =
        api.control.send(Request::UpdateNetwork { network, update }).await?.value()?;
    Ok(Json(api.report.network(&id.to_string()).await?))
}

async fn extend_network(
    State(api): State<Api>,
    Path(network): Path<String>,
    Body(more): Body<weft_control::request::SettingLists>,
) -> Answer<NetworkStatus> {
    let id: NetworkId =
        api.control.send(Request::ExtendNetwork { network, more }).await?.value()?;
    Ok(Json(api.report.network(&id.to_string()).await?))
}

async fn enable_metrics(State(api): State<Api>, Path(network): Path<String>) -> Answer<()> {
    api.control.send(Request::SetMetrics { network, enabled: true }).await?;
    Ok(Json(()))
}

async fn disable_metrics(State(api): State<Api>, Path(network): Path<String>) -> Answer<()> {
    api.control.send(Request::SetMetrics { network, enabled: false }).await?;
    Ok(Json(()))
}

async fn dismiss_conflicts(State(api): State<Api>, Path(network): Path<String>) -> Answer<()> {
    api.control.send(Request::DismissConflicts { network }).await?;
    Ok(Json(()))
}

async fn create_docker_network(
    State(api): State<Api>,
    Body(request): Body<CreateNetwork>,
) -> Result<Created<NetworkStatus>, Refused> {
    encryption::wait_for_members(&api).await;
    let docker = api.docker.as_ref().ok_or_else(|| {
        Refusal::missing(
            "the Docker plugin is disabled on this agent; set docker = true in its \
             configuration, or run the command on a host with Docker",
        )
    })?;
    if request.driver.is_local() {
        let driver = request.driver;
        let message = format!(
            "a {driver} network is local to one host, so it cannot be created in Docker on \
             every host; run `docker network create -d {driver}` instead"
        );
        return Err(Refusal::field("driver", message).into());
    }
    let id = docker.create_everywhere(request).await?;
    Ok(Created(once_in_docker(&api, id).await?))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RemoveParams {
    #[serde(default)]
    force: bool,
}

async fn remove_network(
    State(api): State<Api>,
    Path(network): Path<String>,
    Params(removal): Params<RemoveParams>,
) -> Answer<()> {
    api.control.send(Request::RemoveNetwork { network, force: removal.force }).await?;
    Ok(Json(()))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Selection {
    /// Returns only the endpoints of this host, including those that are being attached or
    /// detached.
    #[serde(default)]
    here: bool,
    /// Returns only the endpoints with this label, given as `KEY` or `KEY=VALUE`.
    label: Option<String>,
}

async fn endpoints(
    State(api): State<Api>,
    Params(Selection { here, label }): Params<Selection>,
) -> Json<Vec<EndpointStatus>> {
    let mut endpoints = if here { api.report.endpoints_here() } else { api.report.endpoints() };
    if let Some(label) = label {
        endpoints.retain(|endpoint| match label.split_once('=') {
            Some((key, value)) => endpoint.labels.get(key).is_some_and(|actual| actual == value),
            None => endpoint.labels.contains_key(&label),
        });
    }
    Json(endpoints)
}

async fn endpoint(State(api): State<Api>, Path(endpoint): Path<String>) -> Answer<Attached> {
    Ok(Json(api.report.attached(endpoint_id(&endpoint)?)?))
}

fn endpoint_id(text: &str) -> Result<EndpointId, Refusal> {
    text.parse().map_err(|error| {
        Refusal::new(
            RefusalKind::Invalid,
            format!("{error}; run `weft ps --format json` to list endpoint IDs"),
        )
    })
}

async fn attach(
    State(api): State<Api>,
    Body(request): Body<Attach>,
) -> Result<Created<Attached>, Refused> {
    match &request.sandbox {
        Sandbox::Pid(_) | Sandbox::Path(_) => {}
        Sandbox::Engine(path) => {
            let path = path.display();
            let why = format!(
                "sandbox type `engine` ({path}) is reserved for container engines; use `pid` or `path`"
            );
            return Err(Refusal::field("sandbox", why).into());
        }
        Sandbox::Host => {
            let why = "sandbox type `host` cannot be attached here; use `pid` or `path`, or connect \
             the host with POST /v1/exposures";
            return Err(Refusal::field("sandbox", why).into());
        }
    }
    let id = api.control.attach(request, Vec::new()).await?;
    Ok(Created(api.report.attached(id)?))
}

async fn detach(
    State(api): State<Api>,
    Path(endpoint): Path<String>,
    Params(NetworkParam { network }): Params<NetworkParam>,
) -> Answer<()> {
    let request = Request::Detach { endpoint: endpoint.clone(), network: network.clone() };
    match api.control.send(request).await.map(drop) {
        // A crashed container has no endpoint any more. Detaching it dismisses its finding.
        Err(Refusal { kind: RefusalKind::Missing, .. })
            if api.report.exits.dismiss(&endpoint, network.as_deref()) =>
        {
            Ok(Json(()))
        }
        outcome => Ok(Json(outcome?)),
    }
}

async fn report_exit(
    State(api): State<Api>,
    Path(endpoint): Path<String>,
    Body(Exited { status }): Body<Exited>,
) -> Answer<()> {
    Ok(Json(api.report.exits.report(endpoint_id(&endpoint)?, status.into())?))
}

async fn exposures(State(api): State<Api>) -> Json<Vec<EndpointStatus>> {
    Json(api.report.exposures())
}

async fn expose(
    State(api): State<Api>,
    Body(Expose { network, addresses }): Body<Expose>,
) -> Answer<Attached> {
    let id = api.control.send(Request::Expose { network, addresses }).await?.value()?;
    Ok(Json(api.report.attached(id)?))
}

async fn hide(State(api): State<Api>, Path(network): Path<String>) -> Answer<()> {
    api.control.send(Request::Hide { network }).await?;
    Ok(Json(()))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ResolveParams {
    name: String,
    network: Option<String>,
}

async fn resolve(
    State(api): State<Api>,
    Params(ResolveParams { name, network }): Params<ResolveParams>,
) -> Answer<Resolved> {
    Ok(Json(api.report.resolve(&name, network.as_deref())?))
}

// `Tokens` also refuses a node that is not an issuer, but only `Decisions` can name one that is.
async fn tokens(State(api): State<Api>) -> Answer<Vec<TokenStatus>> {
    api.decisions.issuer()?;
    Ok(Json(api.tokens.list()?))
}

async fn create_token(
    State(api): State<Api>,
    Body(request): Body<CreateToken>,
) -> Result<Created<CreatedToken>, Refused> {
    api.decisions.issuer()?;
    Ok(Created(off_worker(move || api.tokens.create(&request)).await?))
}

async fn remove_token(State(api): State<Api>, Path(token): Path<String>) -> Answer<()> {
    api.decisions.issuer()?;
    Ok(Json(off_worker(move || api.tokens.remove(&token)).await?))
}

async fn no_such_path(uri: Uri) -> Refused {
    Refusal::missing(format!(
        "unknown API path {}; GET /v1/openapi.json describes the API",
        uri.path()
    ))
    .into()
}

async fn no_such_method(uri: Uri) -> Response {
    let error =
        format!("method not allowed for {}; GET /v1/openapi.json describes the API", uri.path());
    let problem = Problem { error, field: None };
    (StatusCode::METHOD_NOT_ALLOWED, Json(problem)).into_response()
}
