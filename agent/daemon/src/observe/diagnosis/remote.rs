//! Access to the API of other nodes, over the QUIC connections between the agents.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time;
use weft_control::{
    Snapshot,
    cluster::Cluster,
    refusal::{Refusal, RefusalKind},
};
use weft_model::{CollectTree as _, Liveness, NodeId};
use weft_shell::command;

use super::Diagnosis;
use crate::peer_reads;

/// A `GET` request for the API of several nodes.
pub(crate) struct Question {
    pub(crate) path: String,
    /// The time that a peer has to respond, on top of two round trips.
    pub(crate) timeout: Duration,
    /// The size of the largest response that is parsed.
    pub(crate) max_bytes: usize,
}

/// The reason why a node's answer is missing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Silence {
    #[error("the host is absent; if it is gone, run `{}`", command!("weft node rm {}", .0))]
    Absent(NodeId),
    #[error("the host is unreachable")]
    HostUnreachable,
    #[error("the agent is not running")]
    AgentLeft,
    #[error("the agent is stopped, or a firewall blocks its port")]
    AgentUnreachable,
    #[error("the agent did not respond in time")]
    TimedOut,
    #[error("{0}")]
    Failed(String),
}

impl Question {
    pub(crate) fn new(path: impl Into<String>) -> Self {
        Self { path: path.into(), timeout: Duration::from_secs(5), max_bytes: usize::MAX }
    }
}

impl Diagnosis {
    /// Asks all `nodes` at once, and returns each one's answer or the reason why it is missing.
    /// Sends nothing to an agent that is known to be down. `nodes` may include this node.
    pub(crate) async fn ask_all<T: DeserializeOwned>(
        &self,
        snapshot: &Snapshot,
        nodes: BTreeSet<NodeId>,
        question: &Question,
    ) -> BTreeMap<NodeId, Result<T, Silence>> {
        let rtts: BTreeMap<NodeId, Duration> =
            self.carrier.peers().into_iter().map(|peer| (peer.node, peer.rtt)).collect_tree();

        let mut answers = Vec::new();
        for node in nodes {
            let timeout = question.timeout + 2 * rtts.get(&node).copied().unwrap_or_default();
            answers.push(async move {
                let text = self.ask_for_text(snapshot, node, &question.path, timeout).await;
                let name = snapshot.cluster.node_name(node);
                let parse =
                    |text: String| parse(&name, &text, question.max_bytes).map_err(Silence::Failed);
                (node, text.and_then(parse))
            });
        }
        future::join_all(answers).await.into_iter().collect_tree()
    }

    /// Like [`ask_all`](Self::ask_all), for one node.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        snapshot: &Snapshot,
        node: NodeId,
        question: &Question,
    ) -> Result<T, Silence> {
        let mut answers = self.ask_all(snapshot, [node].into(), question).await;
        answers.remove(&node).expect("every node has a result")
    }

    /// Returns the text of the response from `node`, which may be this node.
    pub(crate) async fn ask_for_text(
        &self,
        snapshot: &Snapshot,
        node: NodeId,
        path: &str,
        timeout: Duration,
    ) -> Result<String, Silence> {
        let text = if node == snapshot.me {
            peer_reads::reader(self.config.socket.clone())(path.to_owned()).await
        } else {
            expect_response(&snapshot.cluster, node)?;
            let request = self.request(snapshot, node, path);
            time::timeout(timeout, request).await.map_err(|_| Silence::TimedOut)?
        };
        text.map_err(Silence::Failed)
    }

    /// Sends a `GET` request for `path` to the API of `node`, even if its agent seems to be down,
    /// and waits for as long as the connection allows. This suits a test of the connection itself,
    /// and a command that is passed on to the node.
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
        let text = self.request(snapshot, node, path).await;
        text.and_then(|text| parse(&snapshot.cluster.node_name(node), &text, usize::MAX))
            .map_err(|why| Refusal::new(RefusalKind::Unavailable, why))
    }

    async fn request(
        &self,
        snapshot: &Snapshot,
        node: NodeId,
        path: &str,
    ) -> Result<String, String> {
        let name = snapshot.cluster.node_name(node);
        let Some(peer) = snapshot.cluster.node(node) else {
            return Err(format!("no record has been received from node {name}"));
        };

        let read = self.carrier.read(node, peer.address, path).await;
        read.map_err(|why| {
            format!("request to the agent on {name} ({}) failed: {why}", peer.address)
        })
    }
}

/// Fails if the cluster's state shows that the agent on `node` would not respond.
fn expect_response(cluster: &Cluster, node: NodeId) -> Result<(), Silence> {
    let member = cluster.member(node).filter(|member| member.node.is_some());
    match member.ok_or(Silence::Absent(node))?.liveness {
        Liveness::Alive if cluster.agent(node).is_running() => Ok(()),
        Liveness::Alive => Err(Silence::AgentUnreachable),
        Liveness::Suspect => Err(Silence::HostUnreachable),
        Liveness::Left => Err(Silence::AgentLeft),
    }
}

/// Parses the response of the node `name`.
fn parse<T: DeserializeOwned>(name: &str, text: &str, max_bytes: usize) -> Result<T, String> {
    if text.len() > max_bytes {
        return Err(format!("the response from {name} exceeds {max_bytes} bytes"));
    }

    serde_json::from_str(text).map(printable).and_then(serde_json::from_value).map_err(|_| {
        format!("cannot parse the response from {name}; the agents may be different versions")
    })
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
    use std::{assert_matches, sync::Arc};

    use weft_control::fixture::{Builder, node_id};

    use super::*;

    #[test]
    fn each_agent_that_is_down_has_its_reason() {
        let mut view = (1..=4)
            .fold(Builder::default(), Builder::node)
            .change(3, |member| member.liveness = Liveness::Suspect)
            .change(4, |member| member.liveness = Liveness::Left)
            .view();
        Arc::make_mut(&mut view).stopped = Arc::new([node_id(2)].into());
        let cluster = Cluster::resolve(view, &BTreeMap::new(), &[].into());

        let expected = |node| expect_response(&cluster, node_id(node));
        assert_matches!(expected(1), Ok(()));
        assert_matches!(expected(2), Err(Silence::AgentUnreachable));
        assert_matches!(expected(3), Err(Silence::HostUnreachable));
        assert_matches!(expected(4), Err(Silence::AgentLeft));
        assert_matches!(expected(5), Err(Silence::Absent(_)));
    }

    #[test]
    fn unusable_response_is_an_error_and_not_an_empty_list() {
        assert_eq!(parse::<Vec<u8>>("h2", "[1,2]", 5), Ok(vec![1, 2]));
        assert_matches!(parse::<Vec<u8>>("h2", "[1,2]", 4), Err(_));
        assert_matches!(parse::<Vec<u8>>("h2", "{}", 5), Err(_));
    }

    #[test]
    fn control_characters_are_removed() {
        let response = serde_json::json!({"a": ["\u{1b}[31mred\n"]});
        assert_eq!(printable(response), serde_json::json!({"a": ["[31mred"]}));
    }
}
