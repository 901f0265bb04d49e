//! The readiness route for keepalived and external load balancers.

use std::num::NonZeroU16;

use axum::extract::State;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_control::refusal::{Refusal, RefusalKind};

use super::Json;
use crate::{
    observe::status::Report,
    server::{
        extract::{Params, Refused},
        routes::routes,
    },
};

routes! { Report;
    "/v1/ready": get ready;
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ReadyParams {
    /// Checks only this host port, and requires that it reaches a backend.
    port: Option<NonZeroU16>,
}

/// The response of a host that can accept connections on its published ports.
#[derive(JsonSchema, Serialize)]
struct Readiness {
    ready: bool,
}

async fn ready(
    State(report): State<Report>,
    Params(ReadyParams { port }): Params<ReadyParams>,
) -> Result<Json<Readiness>, Refused> {
    report
        .readiness(port.map(NonZeroU16::get))
        .map_err(|why| Refusal::new(RefusalKind::Unavailable, why))?;
    Ok(Json(Readiness { ready: true }))
}
