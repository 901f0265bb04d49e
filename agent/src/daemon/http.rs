//! Serves the API on the Unix socket, and metrics over TCP.

use std::fmt::Debug;

use anyhow::Context;
use axum::{Router, serve::Listener};
use tokio::net::{TcpListener, UnixListener};
use weft_model::Chain;

use super::Environment;
use crate::{
    observe::{metrics, status::Report},
    server::{self, Api, discovery, readiness},
};

/// Starts both listeners. The TCP listener serves only metrics, scrape targets and readiness.
pub(super) async fn start(
    env: &Environment,
    api: &Api,
    socket: UnixListener,
) -> anyhow::Result<()> {
    serve(env, "API", socket, server::router(api.clone()).merge(metrics_router(&api.report)));
    if let Some(address) = env.config.metrics {
        let listener = TcpListener::bind(address).await.with_context(|| {
            format!("cannot serve metrics on {address}: set `metrics` to a free address")
        })?;
        let discovery =
            discovery::routes().merge(readiness::routes()).with_state(api.report.clone());
        serve(env, "metrics", listener, metrics_router(&api.report).merge(discovery));
    }
    Ok(())
}

fn serve(
    env: &Environment,
    name: &'static str,
    listener: impl Listener<Addr: Debug>,
    router: Router,
) {
    env.spawn(|stop| async move {
        let server = axum::serve(listener, router.into_make_service());
        if let Err(error) = server.with_graceful_shutdown(stop.cancelled_owned()).await {
            tracing::error!(server = name, error = %Chain(&error), "HTTP server failed");
        }
    });
}

fn metrics_router(report: &Report) -> Router {
    metrics::router(metrics::Sources {
        report: report.clone(),
        control: report.control.clone(),
        gossip: report.gossip.clone(),
        listeners: report.listeners.clone(),
        plane: report.plane.status(),
        encryption: report.encryption.clone(),
    })
}
