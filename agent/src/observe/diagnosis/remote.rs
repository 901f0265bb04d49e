//! Read-only access to the API of another node, over the QUIC connection between the agents.

use std::{path::PathBuf, sync::Arc};

use axum::http::Uri;
use serde::de::DeserializeOwned;
use serde_json::Value;
use weft_control::{Snapshot, refusal::Refusal, refusal::RefusalKind};
use weft_gossip::quic::{Read, Reading};
use weft_model::{Chain, NodeId};

use super::Diagnosis;
use crate::api::client::Client;

/// The API paths that other members may request. None of them changes state.
const READABLE: [&str; 12] = [
    "/v1/status",
    "/v1/nodes",
    "/v1/networks",
    "/v1/endpoints",
    "/v1/services",
    "/v1/events",
    "/v1/flows/local",
    "/v1/look",
    "/v1/underlay",
    "/v1/ping",
    "/v1/trace",
    "/v1/traffic",
];

/// Returns a handler that serves other members' read requests from the local API socket.
pub fn reader(socket: PathBuf) -> Read {
    Arc::new(move |path: String| -> Reading {
        let client = Client::new(&socket);
        Box::pin(async move {
            let uri: Uri = path.parse().map_err(|_| "invalid request path".to_owned())?;
            if !READABLE.contains(&uri.path()) || uri.authority().is_some() {
                return Err(format!("{} is not available to other nodes", uri.path()));
            }
            let read = client.get::<Value>(&path).await;
            read.map(|value| value.to_string()).map_err(|error| Chain(&error).to_string())
        })
    })
}

impl Diagnosis {
    /// Sends a `GET` request for `path` to the API of `node`.
    ///
    /// # Errors
    ///
    /// Fails if the node is unreachable, rejects the request, or sends an invalid response.
    pub async fn read<T: DeserializeOwned>(
        &self,
        snapshot: &Snapshot,
        node: NodeId,
        path: &str,
    ) -> Result<T, Refusal> {
        let name = snapshot.cluster.node_name(node);
        let failed = |why: String| Refusal::new(RefusalKind::Unavailable, why);
        let known = snapshot.cluster.node(node);
        let known =
            known.ok_or_else(|| failed(format!("no record has been received from node {name}")))?;
        let read = self.carrier.read(node, known.address, path).await;
        let text = read.map_err(|why| {
            failed(format!("request to the agent on {name} ({}) failed: {why}", known.address))
        })?;
        let parsed = serde_json::from_str(&text).map(printable);
        let parsed = parsed.and_then(serde_json::from_value);
        parsed.map_err(|_| {
            failed(format!(
                "cannot parse the response from {name}; the agents may be different versions"
            ))
        })
    }
}

/// Removes control characters from the strings in a peer's response, which will be printed to a
/// terminal.
fn printable(value: Value) -> Value {
    match value {
        Value::String(text) => Value::String(text.chars().filter(|c| !c.is_control()).collect()),
        Value::Array(values) => Value::Array(values.into_iter().map(printable).collect()),
        Value::Object(fields) => {
            Value::Object(fields.into_iter().map(|(key, value)| (key, printable(value))).collect())
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn peers_can_read_only_allowed_paths() {
        let read = reader("/nonexistent/weft.sock".into());
        for path in
            ["/v1/tokens", "/v1/flows", "/v1/status/../tokens", "http://h/v1/status", "\n", ""]
        {
            let refused = read(path.to_owned()).await.unwrap_err();
            assert!(
                refused.contains("other nodes") || refused.contains("invalid request path"),
                "{refused}"
            );
        }
        let tried = read("/v1/status?a=b".to_owned()).await.unwrap_err();
        assert!(tried.contains("weft.sock") || tried.contains("cluster"), "{tried}");
    }

    #[test]
    fn control_characters_are_removed() {
        let response = serde_json::json!({"a": ["\u{1b}[31mred\n"]});
        assert_eq!(printable(response), serde_json::json!({"a": ["[31mred"]}));
    }
}
