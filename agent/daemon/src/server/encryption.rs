//! The API routes that test the tunnels, and choose encryption or clear text for a network.

use std::{collections::BTreeSet, sync::Arc};

use axum::extract::{Path, State};
use schemars::JsonSchema;
use serde::Deserialize;
use weft_api::types::{DefaultEncryption, EncryptNetwork, HostFault, TunnelTest};
use weft_control::{
    Snapshot, cluster::lookup, networks::encryption, refusal::Refusal, request::Request,
};

use super::{
    Answer, Api, Json,
    extract::{Body, Params},
    routes::routes,
};
use crate::{observe::tunnel_test::TunnelReading, snapshots::Input};

routes! { Api;
    "/v1/encryption/default": get default_encryption;
    "/v1/encryption/probes": get probe_tunnel;
    "/v1/encryption/test": get test_tunnels;
    "/v1/networks/{network}/clear-text": post choose_clear_text;
    "/v1/networks/{network}/encryption": post encrypt_network;
}

async fn default_encryption(State(api): State<Api>) -> Json<DefaultEncryption> {
    wait_for_members(&api).await;
    let cluster = &api.report.snapshot().cluster;

    Json(if encryption::is_default(cluster) {
        DefaultEncryption::On
    } else {
        DefaultEncryption::Off
    })
}

async fn choose_clear_text(State(api): State<Api>, Path(network): Path<String>) -> Answer<()> {
    api.control.send(Request::ChooseClearText { network }).await?;
    Ok(Json(()))
}

async fn probe_tunnel(State(api): State<Api>) -> Json<TunnelReading> {
    Json(api.diagnosis.probe_tunnel().await)
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Tested {
    /// Tests the hosts of this network and the other members, and fails if its definition rules out encryption.
    network: Option<String>,
    /// Tests these nodes, separated by commas.
    nodes: Option<String>,
}

async fn test_tunnels(
    State(api): State<Api>,
    Params(Tested { network, nodes }): Params<Tested>,
) -> Answer<TunnelTest> {
    let snapshot = after_warm_up(&api).await;
    let cluster = &snapshot.cluster;

    let mut hosts = BTreeSet::new();
    let mut members = Vec::new();
    if let Some(network) = network {
        let network = encryption::encrypted(cluster, lookup::network(cluster, &network)?)?;
        hosts = encryption::hosts(cluster, &network);
        members = api.decisions.members();
    }
    for node in nodes.iter().flat_map(|list| list.split(',')) {
        hosts.insert(lookup::node(cluster, node)?.id);
    }
    Ok(Json(api.diagnosis.test_tunnels(&hosts, &members).await))
}

async fn encrypt_network(
    State(api): State<Api>,
    Path(network): Path<String>,
    Body(EncryptNetwork { force }): Body<EncryptNetwork>,
) -> Answer<Vec<HostFault>> {
    let snapshot = after_warm_up(&api).await;
    let network = lookup::network(&snapshot.cluster, &network)?;
    // Fail before the tunnel test if this network cannot be encrypted.
    encryption::encrypted(&snapshot.cluster, network)?;

    // Test the tunnels between the network's hosts. Repeat until no untested host remains, because
    // a container may start on another host during a test.
    let mut tested = BTreeSet::new();
    loop {
        let hosts = encryption::hosts(&api.report.snapshot().cluster, network);
        if network.encrypted || hosts.is_subset(&tested) {
            break;
        }
        tested.extend(hosts);
        if let Some(why) = api.diagnosis.test_tunnels(&tested, &[]).await.obstacles(force) {
            let message = format!("cannot encrypt network {}: {why}", network.name);
            return Err(Refusal::conflict("network", message).into());
        }
    }

    api.control.send(Request::EncryptNetwork { network: network.id.to_string() }).await?;
    Ok(Json(api.diagnosis.await_switch(network).await))
}

/// Waits for the end of the warm-up, before which the agent may not know all hosts of a network.
async fn after_warm_up(api: &Api) -> Arc<Snapshot> {
    let mut snapshots = api.control.follow(Input::Everything);
    let _ = snapshots.wait_for(|snapshot| !snapshot.warming_up).await;
    api.report.snapshot()
}

/// Waits for the members' records, on which the default encryption depends, or for the end of the
/// warm-up. A host that has just joined would otherwise take its cluster for private.
pub(super) async fn wait_for_members(api: &Api) {
    let mut snapshots = api.control.follow(Input::Everything);
    let _ = snapshots
        .wait_for(|snapshot| !snapshot.warming_up || snapshot.cluster.has_all_members())
        .await;
}
