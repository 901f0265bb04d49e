//! Serves the metrics of any agent at `/metrics/NODE`, so that a scraper needs only one listener.

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{Path, State},
    http::header::CONTENT_TYPE,
    response::IntoResponse,
    routing::get,
};
use tokio::sync::Semaphore;
use weft_control::{
    cluster::lookup,
    refusal::{Refusal, RefusalKind},
};

use super::extract::Refused;
use crate::{
    observe::{diagnosis::Diagnosis, metrics::Format},
    peer_reads::METRICS,
};

/// The maximum number of scrapes in progress. Further clients wait.
const MAX_SCRAPES: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn routes(diagnosis: Diagnosis) -> Router {
    let state = (diagnosis, Arc::new(Semaphore::new(MAX_SCRAPES)));
    Router::new().route("/metrics/{node}", get(scrape)).with_state(state)
}

async fn scrape(
    State((diagnosis, scrapes)): State<(Diagnosis, Arc<Semaphore>)>,
    Path(node): Path<String>,
) -> Result<impl IntoResponse, Refused> {
    let _turn = scrapes.acquire().await;
    let snapshot = diagnosis.report.snapshot();
    let id = lookup::node(&snapshot.cluster, &node)?.id;

    let read = diagnosis.ask_for_text(&snapshot, id, METRICS, TIMEOUT).await;
    let text = read.map_err(|why| {
        let name = snapshot.cluster.node_name(id);
        let message = format!("cannot read the metrics of node {name}: {why}");
        Refusal::new(RefusalKind::Unavailable, message)
    })?;
    Ok(([(CONTENT_TYPE, Format::Classic.content_type())], text))
}
