//! Access to the API of another node, over the QUIC connection between the agents.

use serde::de::DeserializeOwned;
use serde_json::Value;
use weft_control::{
    Snapshot,
    refusal::{Refusal, RefusalKind},
};
use weft_model::NodeId;

use super::Diagnosis;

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
        self.read_at_most(snapshot, node, path, usize::MAX).await
    }

    /// Like [`read`](Self::read), but does not parse a response of more than `max_bytes`.
    pub(crate) async fn read_at_most<T: DeserializeOwned>(
        &self,
        snapshot: &Snapshot,
        node: NodeId,
        path: &str,
        max_bytes: usize,
    ) -> Result<T, Refusal> {
        let name = snapshot.cluster.node_name(node);
        let failed = |why: String| Refusal::new(RefusalKind::Unavailable, why);
        let peer = snapshot.cluster.node(node);
        let peer =
            peer.ok_or_else(|| failed(format!("no record has been received from node {name}")))?;

        let read = self.carrier.read(node, peer.address, path).await;
        let text = read.map_err(|why| {
            failed(format!("request to the agent on {name} ({}) failed: {why}", peer.address))
        })?;
        if text.len() > max_bytes {
            return Err(failed(format!("the response from {name} exceeds {max_bytes} bytes")));
        }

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

    #[test]
    fn control_characters_are_removed() {
        let response = serde_json::json!({"a": ["\u{1b}[31mred\n"]});
        assert_eq!(printable(response), serde_json::json!({"a": ["[31mred"]}));
    }
}
