//! Waits until the Docker daemons of the cluster have added a network, so that a script can deploy on
//! any host straight after creating it, or after adding the host.

use std::{sync::Arc, time::Duration};

use axum::extract::State;
use schemars::JsonSchema;
use serde::{Deserialize, de::IgnoredAny};
use tokio::time;
use weft_api::types::NetworkStatus;
use weft_control::{
    Snapshot,
    refusal::{Refusal, RefusalKind},
};
use weft_model::NetworkId;

use super::{Answer, Api, Json};
use crate::{
    engines::docker,
    observe::{diagnosis::Question, peers_of},
    server::{extract::Params, routes::routes},
    snapshots::Input,
};

const TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the first records from a peer. A request with `strict` fails after this
/// time.
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);
/// How much longer to wait until the records of all members have arrived. The time is short,
/// because a member that is down never sends its records.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);

routes! { Api;
    "/v1/docker/wait": get wait_for_docker;
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Wait {
    /// Defaults to all `--docker` networks that the agent has at the end of its warm-up.
    network: Option<NetworkId>,
    /// Also wait for the first sync with the peers, and fail at the timeout.
    #[serde(default)]
    strict: bool,
}

async fn wait_for_docker(
    State(api): State<Api>,
    Params(Wait { network, strict }): Params<Wait>,
) -> Answer<()> {
    let Some(docker) = &api.docker else { return Ok(Json(())) };
    let wait = wait_until_added(&api, docker, network);
    if strict {
        wait.await.map_err(|why| {
            Refusal::new(
                RefusalKind::Unavailable,
                format!("{why}; run `weft status` for the cause"),
            )
        })?;
    } else {
        let _ = time::timeout(TIMEOUT, wait).await;
    }
    Ok(Json(()))
}

/// Waits until this host's Docker has `network`, or else all of the cluster's `--docker` networks.
async fn wait_until_added(
    api: &Api,
    docker: &docker::Handle,
    network: Option<NetworkId>,
) -> Result<(), String> {
    if network.is_none() && docker.is_running().await {
        wait_for_records(api).await?;
    }
    let missing = docker.wait_until_added(network).await.map_err(|refusal| refusal.message)?;
    if missing.is_empty() {
        return Ok(());
    }

    let cluster = &api.report.snapshot().cluster;
    let name = |id: &NetworkId| {
        cluster.network(*id).map_or_else(|| id.short(), |network| network.name.to_string())
    };
    let names = missing.iter().map(name).collect::<Vec<_>>().join(", ");
    Err(format!("Docker has not added these networks within {TIMEOUT:?}: {names}"))
}

/// Waits until records have arrived from the peers. Waiting for the warm-up is not enough, because
/// on a new node it can end before the cluster's networks are known.
async fn wait_for_records(api: &Api) -> Result<(), String> {
    let mut snapshots = api.control.follow(Input::Everything);
    let has_synced = |snapshot: &Arc<Snapshot>| {
        let Snapshot { cluster, me, warming_up, .. } = &**snapshot;
        let has_peer_record =
            cluster.members().any(|member| member.id != *me && member.node.is_some());
        !warming_up && (has_peer_record || cluster.has_all_members())
    };
    if time::timeout(SYNC_TIMEOUT, snapshots.wait_for(has_synced)).await.is_err() {
        return Err(format!(
            "Docker may lack networks, because no peer has responded within {SYNC_TIMEOUT:?}"
        ));
    }

    let complete = snapshots.wait_for(|snapshot| snapshot.cluster.has_all_members());
    let _ = time::timeout(MEMBERS_TIMEOUT, complete).await;
    Ok(())
}

/// Returns the status of a network. If it is synced to Docker, first waits until Docker has it on
/// every host with a running agent.
///
/// Failed waits are ignored, because a host that cannot add the network reports its own finding.
pub(super) async fn once_in_docker(api: &Api, id: NetworkId) -> Result<NetworkStatus, Refusal> {
    let status = api.report.network(&id.to_string()).await?;
    let snapshot = api.report.snapshot();
    if !snapshot.cluster.is_synced_to_docker(&status.network) {
        return Ok(status);
    }

    let local = async { api.docker.as_ref()?.wait_until_added(Some(id)).await.ok() };
    let question =
        Question { timeout: TIMEOUT, ..Question::new(format!("/v1/docker/wait?network={id}")) };
    let remote = api.diagnosis.ask_all::<IgnoredAny>(&snapshot, peers_of(&snapshot), &question);
    let _ = tokio::join!(time::timeout(TIMEOUT, local), remote);
    Ok(status)
}
