use axum::{
    Json,
    extract::{Path, State},
};
use schemars::JsonSchema;
use serde::Deserialize;
use weft_model::{Label, Protocol, Publication, parse};

use super::{
    super::{
        api::types::{CreateService, PublishedPort, ServiceStatus, UpdateService},
        server::routes::routes,
    },
    Answer, Api, Body, Created, Params, Refused,
};
use weft_control::{refusal::Refusal, request::ServiceName, request::ServiceOrder};

routes! { Api;
    "/v1/services": get services, post create_service;
    "/v1/services/{service}": get service, patch update_service, delete remove_service;
    "/v1/services/{service}/publications": post publish, delete unpublish;
    "/v1/endpoints/{endpoint}/ports": get ports;
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NetworkParam {
    network: Option<String>,
}

fn named(service: &str, network: Option<String>) -> Result<ServiceName, Refusal> {
    Ok(ServiceName { service: label(service)?, network })
}

fn label(service: &str) -> Result<Label, Refusal> {
    parse::name(service).map_err(|error| Refusal::field("service", format!("{error}")))
}

async fn services(
    State(api): State<Api>,
    Params(NetworkParam { network }): Params<NetworkParam>,
) -> Answer<Vec<ServiceStatus>> {
    let mut services = api.report.services();
    if let Some(network) = network {
        let id = api.report.network(&network).await?.network.id;
        services.retain(|service| service.network_id == id);
    }
    Ok(Json(services))
}

async fn service(
    State(api): State<Api>,
    Path(service): Path<String>,
    Params(NetworkParam { network }): Params<NetworkParam>,
) -> Answer<ServiceStatus> {
    let name = label(&service)?;
    Ok(Json(api.report.service_with_connections(&name, network.as_deref()).await?))
}

async fn create_service(
    State(api): State<Api>,
    Body(request): Body<CreateService>,
) -> Result<Created<ServiceStatus>, Refused> {
    let key = api.control.service(ServiceOrder::Create(request)).await?;
    Ok(Created(api.report.service_of(&key)?))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct UpdateParams {
    network: Option<String>,
    /// The revision that the update is based on. The request fails if the service has another.
    revision: Option<u64>,
}

async fn update_service(
    State(api): State<Api>,
    Path(service): Path<String>,
    Params(UpdateParams { network, revision }): Params<UpdateParams>,
    Body(update): Body<UpdateService>,
) -> Answer<ServiceStatus> {
    let name = named(&service, network)?;
    let order = match revision {
        Some(revision) => ServiceOrder::UpdateRevision { name, update, revision },
        None => ServiceOrder::Update { name, update },
    };
    let key = api.control.service(order).await?;
    Ok(Json(api.report.service_of(&key)?))
}

async fn remove_service(
    State(api): State<Api>,
    Path(service): Path<String>,
    Params(NetworkParam { network }): Params<NetworkParam>,
) -> Answer<()> {
    api.control.service(ServiceOrder::Remove(named(&service, network)?)).await?;
    Ok(Json(()))
}

async fn publish(
    State(api): State<Api>,
    Path(service): Path<String>,
    Params(NetworkParam { network }): Params<NetworkParam>,
    Body(publication): Body<Publication>,
) -> Answer<ServiceStatus> {
    let name = named(&service, network)?;
    let key = api.control.service(ServiceOrder::Publish { name, publication }).await?;
    Ok(Json(api.report.service_of(&key)?))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct UnpublishParams {
    network: Option<String>,
    target: u16,
    /// The host port to unpublish. If absent, all host ports that forward to `target` are
    /// unpublished.
    port: Option<u16>,
    #[serde(default)]
    protocol: Protocol,
}

async fn unpublish(
    State(api): State<Api>,
    Path(service): Path<String>,
    Params(UnpublishParams { network, target, port, protocol }): Params<UnpublishParams>,
) -> Answer<ServiceStatus> {
    let name = named(&service, network)?;
    let order = ServiceOrder::Unpublish { name, port, target, protocol };
    let key = api.control.service(order).await?;
    Ok(Json(api.report.service_of(&key)?))
}

async fn ports(State(api): State<Api>, Path(endpoint): Path<String>) -> Answer<Vec<PublishedPort>> {
    Ok(Json(api.report.ports(&endpoint)?))
}
