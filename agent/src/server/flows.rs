//! The API routes behind `weft flows`.

use axum::{Json, extract::State};

use super::{Answer, Api, Params, routes::routes};
use crate::{api::types::FlowReport, observe::flows::FlowFilter};

routes! { Api;
    "/v1/flows": get flows;
    "/v1/flows/local": get local_flows;
}

async fn flows(State(api): State<Api>, Params(filter): Params<FlowFilter>) -> Answer<FlowReport> {
    Ok(Json(api.diagnosis.flows(&filter).await?))
}

async fn local_flows(
    State(api): State<Api>,
    Params(filter): Params<FlowFilter>,
) -> Answer<FlowReport> {
    Ok(Json(api.report.flows(&filter).await?))
}
