//! The rows of `weft ps` as data, for the dashboard.

use serde_json::{Value, json};
use weft_api::types::NodeStatus;

use super::{describe_unattached, ports::Ports, state};
use crate::{
    Client,
    client::ClientError,
    containers::{
        host_ports::{HostPorts, runs},
        run::UNATTACHED,
        unattached::Unattached,
    },
};

/// Returns the endpoints and the local commands that have none, each with its `state`.
pub(crate) async fn rows(agent: &Client, nodes: &[NodeStatus]) -> Result<Vec<Value>, ClientError> {
    let mut rows = Vec::new();
    for endpoint in agent.endpoints().await? {
        let mut row = json!(endpoint);
        row["state"] = state(&endpoint).into();
        rows.push(row);
    }

    if let Some(local) = nodes.iter().find(|node| node.this) {
        for command in Unattached::all(&agent.directory().join(UNATTACHED)) {
            let mut row = describe_unattached(&command, local);
            row["state"] = "up".into();
            rows.push(row);
        }
    }
    Ok(rows)
}

/// Returns the ports of each endpoint, by its ID: the `texts` of the column PORTS, and the
/// container's `own` ports, which are null if its host has not responded.
pub(crate) async fn ports(agent: &Client, nodes: &[NodeStatus]) -> Result<Value, ClientError> {
    let endpoints = agent.endpoints().await?;
    let ports = Ports::read(agent, HostPorts::read(agent, nodes, &endpoints).await).await?;

    let entries = endpoints.iter().map(|endpoint| {
        let own = ports.of_container(endpoint).map(|own| runs(own.to_vec()));
        (endpoint.id.to_string(), json!({"texts": ports.entries(endpoint), "own": own}))
    });
    Ok(entries.collect())
}
