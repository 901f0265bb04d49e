use std::{
    io::{Read as _, Write as _},
    os::unix::net::UnixStream,
    time::Duration,
};

use anyhow::Context as _;
use serde_json::Value;

use crate::Host;

/// An HTTP response from the agent.
#[derive(Clone, Debug)]
pub struct ApiAnswer {
    pub status: u16,
    /// The JSON body, or `null` if the body was empty.
    pub body: Value,
}

/// Sends one request directly to the API socket of `host`.
///
/// # Errors
///
/// Fails if the connection fails or the response is not HTTP with a JSON body.
pub fn api_call(host: &Host, method: &str, path: &str, body: &str) -> anyhow::Result<ApiAnswer> {
    exchange(host, "/run/weft/weft.sock", method, path, body)
}

/// Sends one request to the agent's Docker plugin socket.
///
/// # Errors
///
/// See [`api_call`].
pub fn plugin_call(host: &Host, method: &str, body: &str) -> anyhow::Result<ApiAnswer> {
    exchange(host, "/run/docker/plugins/weft.sock", "POST", &format!("/{method}"), body)
}

/// Sends one request to the Docker daemon of `host`.
///
/// # Errors
///
/// See [`api_call`].
pub fn docker_call(host: &Host, method: &str, path: &str, body: &str) -> anyhow::Result<ApiAnswer> {
    exchange(host, "/run/docker.sock", method, path, body)
}

/// Sends one request. HTTP/1.0 avoids chunked responses.
fn exchange(
    host: &Host,
    socket: &str,
    method: &str,
    path: &str,
    body: &str,
) -> anyhow::Result<ApiAnswer> {
    let socket = format!("/proc/{}/root{socket}", host.pid()?);
    let mut stream =
        UnixStream::connect(&socket).with_context(|| format!("cannot connect to {socket}"))?;
    // An attach can wait for 60 s before it fails.
    stream.set_read_timeout(Some(Duration::from_mins(2)))?;
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.0\r\nhost: weft\r\nconnection: close\r\n\
         content-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
    )?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").with_context(|| format!("{text:?}"))?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    let body = match body.trim() {
        "" => Value::Null,
        text => serde_json::from_str(text)
            .with_context(|| format!("the response body is not JSON: {text:?}"))?,
    };
    Ok(ApiAnswer { status: status.with_context(|| format!("no HTTP status in {head:?}"))?, body })
}

/// Returns the elements of a JSON array.
pub fn items(list: &Value) -> &[Value] {
    list.as_array().map_or_default(Vec::as_slice)
}
