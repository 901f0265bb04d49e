//! Serves the API on the Unix socket, and metrics over TCP.

use anyhow::Context;
use axum::{Extension, Router};
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, UnixListener};
use weft_model::Chain;

use super::{
    Environment,
    network_metrics::{self, MAX_METRICS_CONNECTIONS},
};
use crate::{
    host::http,
    observe::metrics,
    server::{self, Api, discovery, node_metrics, readiness},
};

/// Starts the API server, and the metrics listeners of the host and of the networks. A metrics
/// listener serves only metrics and scrape targets, plus readiness on the host's listener.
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

    // All metrics listeners use clones of one router, so that they share a single limit on the
    // number of scrapes that this host relays to its peers.
    let scraping = metrics_router(api).merge(discovery::routes().with_state(api.report.clone()));
    network_metrics::start(env, &api.report, scraping.clone());

    if let Some(address) = env.config.metrics {
        let listener = TcpListener::bind(address).await.with_context(|| {
            format!("cannot serve metrics on {address}: set `metrics` to a free address")
        })?;

        let readiness = readiness::routes().with_state(api.report.clone());
        let router = scraping.merge(readiness).layer(Extension(discovery::Listener::Host));
        let serve = http::serve(
            "the metrics listener",
            MAX_METRICS_CONNECTIONS,
            listener,
            TowerToHyperService::new(router),
            env.findings.reporter(),
        );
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
