//! Waits until the Docker daemons of the cluster have added a network, so that a script can deploy on
//! any host straight after creating it, or after adding the host.

use std::time::Duration;

use axum::extract::State;
use schemars::JsonSchema;
use serde::{Deserialize, de::IgnoredAny};
use tokio::{task::JoinSet, time};
use weft_api::types::NetworkStatus;
use weft_control::refusal::Refusal;
use weft_model::NetworkId;

use super::{Api, Json};
use crate::server::{extract::Params, routes::routes};

const TIMEOUT: Duration = Duration::from_secs(10);

routes! { Api;
    "/v1/docker/wait": get wait_for_docker;
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Wait {
    /// Defaults to all `--docker` networks that the agent has at the end of its warm-up.
    network: Option<NetworkId>,
}

async fn wait_for_docker(
    State(api): State<Api>,
    Params(Wait { network }): Params<Wait>,
) -> Json<()> {
    if let Some(docker) = &api.docker {
        let _ = match network {
            Some(network) => time::timeout(TIMEOUT, docker.wait_until_added(network)).await,
            None => time::timeout(TIMEOUT, docker.wait_until_all_added()).await,
        };
    }
    Json(())
}

/// Returns the status of a network. If it is synced, first waits for Docker on all hosts with a
/// running agent. A host that fails reports a finding, and one of release 0.3.0 refuses the request.
pub(super) async fn once_in_docker(api: &Api, id: NetworkId) -> Result<NetworkStatus, Refusal> {
    let status = api.report.network(&id.to_string()).await?;
    let snapshot = api.report.snapshot();
    if !snapshot.cluster.is_synced_to_docker(&status.network) {
        return Ok(status);
    }
    let mut waits = JoinSet::new();
    if let Some(docker) = api.docker.clone() {
        waits.spawn(async move { docker.wait_until_added(id).await });
    }
    let peers = snapshot.cluster.members().map(|member| member.id).filter(|it| *it != snapshot.me);
    for peer in peers.filter(|peer| snapshot.cluster.agent(*peer).is_running()) {
        let (diagnosis, snapshot) = (api.diagnosis.clone(), api.report.snapshot());
        waits.spawn(async move {
            let path = format!("/v1/docker/wait?network={id}");
            if let Err(refusal) = diagnosis.read::<IgnoredAny>(&snapshot, peer, &path).await {
                tracing::debug!(%refusal, "failed to wait for a peer's Docker daemon");
            }
        });
    }
    let _ = time::timeout(TIMEOUT, waits.join_all()).await;
    Ok(status)
}
