//! Runs Podman and interprets its answers.

use std::{net::IpAddr, process::Stdio, time::Duration};

use tokio::{process::Command, time};
use weft_host::container::labels::DNS_LABEL;
use weft_model::Labels;

use crate::RESOLVER;

/// The option of a Podman network that names its weft network.
pub const NETWORK_OPTION: &str = "weft.network";

/// Adds a container's DNS servers to its labels, as the default of `weft.dns`.
pub fn with_servers(labels: Option<Labels>, servers: &[IpAddr]) -> Labels {
    let mut labels = labels.unwrap_or_default();
    // Skip weft's own DNS address, because forwarding to it would loop.
    let servers = servers.iter().filter(|ip| **ip != RESOLVER);
    let servers: Vec<String> = servers.map(ToString::to_string).collect();
    if !servers.is_empty() {
        labels.entry(DNS_LABEL.to_owned()).or_insert_with(|| servers.join(","));
    }
    labels
}

pub fn is_container_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Runs Podman and parses its JSON output.
pub async fn output<T: serde::de::DeserializeOwned>(
    command: Command,
    timeout: Duration,
) -> Result<T, String> {
    serde_json::from_str(&text_output("podman", command, timeout).await?).map_err(unreadable)
}

pub fn unreadable(error: impl std::error::Error) -> String {
    format!("cannot parse the output of podman: {error}")
}

pub async fn text_output(
    program: &str,
    mut command: Command,
    timeout: Duration,
) -> Result<String, String> {
    let output = time::timeout(timeout, command.stdin(Stdio::null()).kill_on_drop(true).output());
    let output =
        output.await.map_err(|_| format!("{program} did not respond within {timeout:?}"))?;
    let output = output.map_err(|error| format!("cannot run {program}: {error}"))?;

    if !output.status.success() {
        return Err(format!(
            "{program} failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        ));
    }
    Ok(String::from_utf8_lossy_owned(output.stdout))
}
