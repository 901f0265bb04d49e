//! Serves the metrics of any agent at `/metrics/NODE`, so that a scraper needs only one listener.

use std::sync::Arc;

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
    peer_reads::{METRICS, reader},
};

/// The maximum number of scrapes in progress. Further clients wait.
const MAX_SCRAPES: usize = 32;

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

    let read = if id == snapshot.me {
        reader(diagnosis.config.socket.clone())(METRICS.into()).await
    } else if let Some(peer) = snapshot.cluster.node(id)
        && snapshot.cluster.agent(id).is_running()
    {
        diagnosis.carrier.read(id, peer.address, METRICS).await.map_err(|why| why.to_string())
    } else {
        Err("its agent is stopped or unreachable".to_owned())
    };

    let text = read.map_err(|why| {
        let name = snapshot.cluster.node_name(id);
        let message = format!("cannot read the metrics of node {name}: {why}");
        Refusal::new(RefusalKind::Unavailable, message)
    })?;
    Ok(([(CONTENT_TYPE, Format::Classic.content_type())], text))
}
