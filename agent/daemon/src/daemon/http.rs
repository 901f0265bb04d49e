//! Serves the API on the Unix socket, and metrics over TCP.

use anyhow::Context;
use axum::{Extension, Router};
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, UnixListener};
use weft_model::Chain;

use super::Environment;
use crate::{
    host::http,
    observe::metrics,
    server::{self, Api, discovery, node_metrics, readiness},
};

/// The maximum number of connections to the metrics listener. Further clients wait.
const MAX_METRICS_CONNECTIONS: usize = 1024;

/// Starts both listeners. The TCP listener serves only metrics, scrape targets and readiness.
pub(super) async fn start(
    env: &Environment,
    api: &Api,
    socket: UnixListener,
) -> anyhow::Result<()> {
    let router = server::router(api.clone()).merge(metrics_router(api));
    env.spawn(|stop| async move {
        let server = axum::serve(socket, router.into_make_service());
        if let Err(error) = server.with_graceful_shutdown(stop.cancelled_owned()).await {
            tracing::error!(error = %Chain(&error), "API server failed");
        }
    });
    if let Some(address) = env.config.metrics {
        let listener = TcpListener::bind(address).await.with_context(|| {
            format!("cannot serve metrics on {address}: set `metrics` to a free address")
        })?;
        let discovery =
            discovery::routes().merge(readiness::routes()).with_state(api.report.clone());
        let router = metrics_router(api).merge(discovery).layer(Extension(discovery::OverTcp));
        let service = TowerToHyperService::new(router);
        let (name, findings) = ("the metrics listener", env.findings.reporter());
        let serve = http::serve(name, MAX_METRICS_CONNECTIONS, listener, service, findings);
        env.spawn(|stop| stop.run_until_cancelled_owned(serve));
    }
    Ok(())
}

fn metrics_router(Api { report, diagnosis, .. }: &Api) -> Router {
    metrics::router(metrics::Sources {
        report: report.clone(),
        control: report.control.clone(),
        gossip: report.gossip.clone(),
        listeners: report.listeners.clone(),
        plane: report.plane.status(),
        encryption: report.encryption.clone(),
    })
    .merge(node_metrics::routes(diagnosis.clone()))
}
