//! An HTTP client for the JSON API on the agent's Unix socket.

use std::{
    io,
    path::{Path, PathBuf},
};

use http_body_util::{BodyExt, Full};
use hyper::{
    Method, Request, StatusCode,
    body::Bytes,
    client::conn::http1,
    header::{CONTENT_TYPE, HeaderValue},
    http::response::Parts,
};
use hyper_util::rt::TokioIo;
use serde::{Serialize, de::DeserializeOwned};
use tokio::net::UnixStream;

use super::types::Problem;
use crate::{api::progress, config::DEFAULT_STATE_DIR};

/// A client of the agent's API. Each request opens a new connection.
pub(crate) struct Client {
    socket: PathBuf,
    /// Whether slow requests show a progress line on the terminal.
    shows_progress: bool,
}

impl Client {
    pub(crate) fn new(socket: &Path) -> Self {
        Self { socket: socket.into(), shows_progress: false }
    }

    /// Enables a progress line on the terminal for requests that take longer than a second.
    pub(crate) fn with_progress(self) -> Self {
        Self { shows_progress: true, ..self }
    }

    /// Returns a copy of the client without the progress line, for requests that are expected to be
    /// slow.
    pub(crate) fn without_progress(&self) -> Self {
        Self::new(&self.socket)
    }

    /// Returns the directory that contains the agent's sockets.
    pub(crate) fn directory(&self) -> &Path {
        self.socket.parent().unwrap_or_else(|| Path::new("/"))
    }

    pub(crate) async fn get<A: DeserializeOwned>(&self, path: &str) -> Result<A, ClientError> {
        self.call(Method::GET, path, Bytes::new()).await
    }

    pub(crate) async fn post<A: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<A, ClientError> {
        let body = serde_json::to_vec(body).expect("requests serialise to JSON");
        self.call(Method::POST, path, body.into()).await
    }

    pub(crate) async fn patch<A: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<A, ClientError> {
        let body = serde_json::to_vec(body).expect("requests serialise to JSON");
        self.call(Method::PATCH, path, body.into()).await
    }

    pub(crate) async fn delete<A: DeserializeOwned>(&self, path: &str) -> Result<A, ClientError> {
        self.call(Method::DELETE, path, Bytes::new()).await
    }

    /// Sends a `GET` request and returns the raw status, content type and body, even for an error
    /// status.
    pub(crate) async fn forward(
        &self,
        path: &str,
    ) -> Result<(StatusCode, HeaderValue, Bytes), ClientError> {
        let (head, body) = self.exchange(Method::GET, path, Bytes::new()).await?;
        let kind = head.headers.get(CONTENT_TYPE).cloned();
        Ok((head.status, kind.unwrap_or(HeaderValue::from_static("text/plain")), body))
    }

    async fn call<A: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<A, ClientError> {
        let response = self.exchange(method, path, body);
        let (Parts { status, .. }, body) = if self.shows_progress {
            progress::show("waiting for the agent", response).await
        } else {
            response.await
        }?;
        if !status.is_success() {
            let problem = serde_json::from_slice(&body).unwrap_or_else(|_| Problem {
                error: format!("{status}: {}", String::from_utf8_lossy(&body)),
                field: None,
            });
            return Err(ClientError::Refused { status, problem });
        }
        serde_json::from_slice(&body).map_err(ClientError::Answer)
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(Parts, Bytes), ClientError> {
        let stream = UnixStream::connect(&self.socket)
            .await
            .map_err(|source| ClientError::connecting(&self.socket, source))?;
        exchange(stream, method, path, body).await
    }
}

async fn exchange(
    stream: UnixStream,
    method: Method,
    path: &str,
    body: Bytes,
) -> Result<(Parts, Bytes), ClientError> {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", "weft")
        .header("content-type", "application/json")
        .body(Full::new(body))
        .expect("callers percent-encode the path");
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(ClientError::Broken)?;
    let send = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        Ok((head, body.collect().await?.to_bytes()))
    };
    // A hyper connection makes progress only while it is polled, so poll it until the response is
    // complete.
    tokio::pin!(connection, send);
    let mut open = true;
    loop {
        tokio::select! {
            answer = &mut send => return answer.map_err(ClientError::Broken),
            _ = &mut connection, if open => open = false,
        }
    }
}

/// Percent-encodes one path segment or query value (RFC 3986 §2.3).
pub(crate) fn encode(text: &str) -> String {
    text.bytes()
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                char::from(byte).to_string()
            }
            _ => format!("%{byte:02X}"),
        })
        .collect()
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    #[error(
        "cannot connect to the agent at {}; start it with `systemctl start weft` or `weft \
         agent`, or pass its socket with --socket",
        socket.display()
    )]
    Unreachable { socket: PathBuf, source: io::Error },
    #[error(
        "this host is not in a cluster yet; run `weft up` to create one, or `weft node add` on a \
         member to add this host"
    )]
    NotJoined,
    #[error(
        "permission denied on {}; run the command as root, or as a member of the group set \
         as socket_group in the agent's configuration",
        socket.display()
    )]
    Denied { socket: PathBuf },
    #[error("{}", .problem.error)]
    Refused { status: StatusCode, problem: Problem },
    #[error(
        "the connection to the agent broke before the response was complete; check `journalctl \
     -u weft`, then try again"
    )]
    Broken(#[source] hyper::Error),
    #[error(
        "cannot parse the agent's response; the agent and this command may be different versions"
    )]
    Answer(#[source] serde_json::Error),
}

impl ClientError {
    /// Classifies a failure to connect to the agent's socket.
    fn connecting(socket: &Path, source: io::Error) -> Self {
        let socket = socket.to_owned();
        let identity = Path::new(DEFAULT_STATE_DIR).join("identity");
        match source.kind() {
            io::ErrorKind::PermissionDenied => Self::Denied { socket },
            io::ErrorKind::NotFound if matches!(identity.try_exists(), Ok(false)) => {
                Self::NotJoined
            }
            _ => Self::Unreachable { socket, source },
        }
    }

    /// Returns whether the request failed before it reached an agent.
    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::NotJoined | Self::Denied { .. })
    }

    /// Returns the HTTP status and error body if the agent rejected the request.
    pub(crate) fn refusal(&self) -> Option<(StatusCode, &Problem)> {
        match self {
            Self::Refused { status, problem } => Some((*status, problem)),
            Self::Unreachable { .. }
            | Self::NotJoined
            | Self::Denied { .. }
            | Self::Broken(_)
            | Self::Answer(_) => None,
        }
    }

    /// Returns whether the agent responded with 409 Conflict and named `field` as the cause.
    pub(crate) fn is_conflict_of(&self, field: &str) -> bool {
        let of_field = |(_, problem): (_, &Problem)| problem.field.as_deref() == Some(field);
        self.is_conflict() && self.refusal().is_some_and(of_field)
    }

    /// Returns whether the agent responded with 404 Not Found.
    pub(crate) fn is_missing(&self) -> bool {
        self.refusal().is_some_and(|(status, _)| status == StatusCode::NOT_FOUND)
    }

    /// Returns whether the agent responded with 409 Conflict.
    pub(crate) fn is_conflict(&self) -> bool {
        self.refusal().is_some_and(|(status, _)| status == StatusCode::CONFLICT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encode_escapes_reserved_characters() {
        assert_eq!(encode("a/b?c d"), "a%2Fb%3Fc%20d");
        assert_eq!(encode("shop_web-1.x~"), "shop_web-1.x~");
    }
}
