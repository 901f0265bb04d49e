//! Drains this node or its containers at the request of another member.
//!
//! A drain request travels on the QUIC channel through which agents read each other's API. It is
//! the only request on that channel that changes state. It cannot stop a container, and is never
//! forwarded to a third node.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_api::{client::Client, types::Drain};
use weft_model::Chain;

/// The prefix that marks a peer's request as a drain instead of an API path. A [`PeerDrain`]
/// follows as JSON.
pub(super) const PREFIX: &str = "drain ";

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PeerDrain {
    List,
    Begin { target: String, network: Option<String> },
    Undo { target: String, network: Option<String> },
}

/// The response of the node's API, or its HTTP status and error message.
pub(crate) type Response<T> = Result<T, (u16, String)>;

impl PeerDrain {
    pub(crate) fn encode(&self) -> String {
        format!("{PREFIX}{}", serde_json::to_string(self).expect("the request serialises to JSON"))
    }
}

/// Sends the JSON `request` to the local API, and returns a [`Response`] as JSON.
pub(super) async fn serve(agent: &Client, request: &str) -> Result<String, String> {
    let request = serde_json::from_str(request).map_err(|_| "invalid drain request".to_owned())?;
    let post = |path: &'static str, target: String, network: Option<String>| async move {
        tracing::info!(path, ?target, ?network, "drain request from another node");
        agent.post::<Value>(path, &Drain { target, network, to_stop: false }).await
    };
    let outcome: Result<Value, _> = match request {
        PeerDrain::List => agent.get("/v1/drain").await,
        PeerDrain::Begin { target, network } => post("/v1/drain", target, network).await,
        PeerDrain::Undo { target, network } => post("/v1/drain/undo", target, network).await,
    };

    let response: Response<Value> = match outcome {
        Ok(value) => Ok(value),
        Err(error) => {
            let (status, problem) = error.refusal().ok_or_else(|| Chain(&error).to_string())?;
            Err((status.as_u16(), problem.error.clone()))
        }
    };
    serde_json::to_string(&response).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_is_stable() {
        let begin = PeerDrain::Begin { target: "web".into(), network: None };
        let undo = PeerDrain::Undo { target: "web".into(), network: Some("app".into()) };
        assert_eq!(
            [PeerDrain::List, begin, undo].map(|request| request.encode()),
            [
                r#"drain "list""#,
                r#"drain {"begin":{"target":"web","network":null}}"#,
                r#"drain {"undo":{"target":"web","network":"app"}}"#,
            ]
        );
    }
}
