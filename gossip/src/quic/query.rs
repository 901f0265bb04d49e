//! Requests between members, each on its own bidirectional stream: certificate renewals and remote
//! reads of an agent's status.

use std::{pin::Pin, sync::Arc, time::Duration};

use quinn::{RecvStream, SendStream};
use serde::{Deserialize, Serialize};

use super::{
    QuicCarrier,
    acceptor::Context,
    enrolment::{self, Answer, Request, read_json, write_json},
    link::Link,
    refusal::{Failure, FailureReason, Refusal},
    session::Session,
};
use weft_model::NodeId;

/// Handler for a remote read from another member. Takes the name of the requested resource.
pub type Read = Arc<dyn Fn(String) -> Reading + Send + Sync>;

/// The future returned by a [`Read`] handler. Resolves to the response text or the reason for the
/// failure.
pub type Reading = Pin<Box<dyn Future<Output = Result<String, String>> + Send>>;

#[derive(Debug, Deserialize, Serialize)]
#[serde(untagged)]
pub(super) enum Question {
    Renewal(Request),
    Read { read: String },
}

/// Serves one request from a member.
pub(super) async fn serve(
    context: &Context,
    link: &Link,
    mut send: SendStream,
    mut receive: RecvStream,
) {
    let question = read_json(&mut receive, REQUEST_BYTES);
    let answer = match tokio::time::timeout(REQUEST_LIMIT, question).await {
        Ok(Ok(Question::Renewal(request))) => enrolment::renew(context, link, &request),
        Ok(Ok(Question::Read { read })) => tell(context, read).await,
        Ok(Err(why)) => Answer::refused(&Refusal::Request(why)),
        Err(_) => Answer::refused(&Refusal::Request("timed out reading the request".to_owned())),
    };
    // If the response is lost, the member retries the request.
    let _ = write_json(&mut send, &answer).await;
}

async fn tell(context: &Context, what: String) -> Answer {
    let Some(read) = &context.read else {
        return Answer::refused(&Refusal::Request(
            "remote reads are disabled on this agent".to_owned(),
        ));
    };
    match tokio::time::timeout(READ_LIMIT, read(what)).await {
        Ok(Ok(text)) => Answer::Told(text),
        Ok(Err(why)) => Answer::refused(&Refusal::Request(why)),
        Err(_) => Answer::refused(&Refusal::Busy),
    }
}

impl QuicCarrier {
    /// Reads the resource `what` from the agent on `node`. Dials `address` first if there is no
    /// connection.
    ///
    /// # Errors
    /// Fails if the node is unreachable, rejects the request or runs a version without remote
    /// reads.
    pub async fn read(
        &self,
        node: NodeId,
        address: std::net::SocketAddr,
        what: &str,
    ) -> Result<String, Failure> {
        let connecting = tokio::time::timeout(CONNECT_LIMIT, self.connected(node, address));
        let session = connecting.await.map_err(|_| self.why_unreached(node, address))?;
        let question = Question::Read { read: what.to_owned() };
        let asked = tokio::time::timeout(ANSWER_LIMIT, session.ask(&question, ANSWER_BYTES)).await;
        match asked.unwrap_or_else(|_| Err(Failure::timeout(ANSWER_LIMIT)))? {
            Answer::Told(text) => Ok(text),
            Answer::Refused(text) => Err(Failure::by_peer(&text)),
            Answer::Admitted(_) => {
                Err(Failure::new(FailureReason::Protocol, "unexpected response to a remote read"))
            }
        }
    }

    async fn connected(&self, node: NodeId, address: std::net::SocketAddr) -> Session {
        let mut changes = self.changes();
        if self.session(node).is_none() {
            // Trigger a dial with an empty message, which the receiver discards.
            self.enqueue((Some(node), address), bytes::Bytes::new());
        }
        loop {
            match self.session(node) {
                Some(session) => return session,
                None => changes.next().await,
            }
        }
    }

    fn why_unreached(&self, node: NodeId, address: std::net::SocketAddr) -> Failure {
        let last = self.last_failures().remove(&address).map(|last| last.failure);
        last.unwrap_or_else(|| {
            Failure::new(FailureReason::Unreachable, format!("no connection to node {node}"))
        })
    }
}

const REQUEST_BYTES: usize = 4096;
const REQUEST_LIMIT: Duration = Duration::from_secs(5);
/// Timeout for the local handler of a remote read. Shorter than the requester's timeout, so that
/// the requester receives the error.
const READ_LIMIT: Duration = Duration::from_secs(12);
const ANSWER_LIMIT: Duration = Duration::from_secs(15);
const ANSWER_BYTES: usize = 16 << 20;
const CONNECT_LIMIT: Duration = Duration::from_secs(3);
