use std::{
    fs::File,
    io::{self, Write},
    path::PathBuf,
};

use clap::Args;
use serde_json::Value;

use super::{Client, client::encode, output::Output};
use crate::api::types::{NodeLiveness, NodeStatus};

/// Create a support bundle with the state of all nodes
///
/// Writes a tar archive with each agent's status, nodes, networks, endpoints, services and events.
/// The archive contains no keys or tokens. Label values and health check commands are redacted.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft bundle
  weft bundle - | ssh workstation 'cat > weft.tar'")]
pub(super) struct Bundle {
    /// Output file, or - for standard output
    #[arg(value_name = "FILE", default_value = "weft-bundle.tar")]
    file: PathBuf,
}

/// The API resources that the bundle collects from each agent.
const RESOURCES: [&str; 6] = ["status", "nodes", "networks", "endpoints", "services", "events"];

impl Bundle {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let nodes: Vec<NodeStatus> = agent.get("/v1/nodes").await?;
        let mut archive = tar::Builder::new(Vec::new());
        for node in nodes.iter().filter(|node| node.state != NodeLiveness::Left) {
            for part in RESOURCES {
                let path = if node.this {
                    format!("/v1/{part}")
                } else {
                    format!("/v1/nodes/{}/{part}", encode(&node.id.to_string()))
                };
                let (kind, text) = match agent.get::<Value>(&path).await {
                    Ok(value) => ("json", serde_json::to_string_pretty(&redact_secrets(value))?),
                    Err(error) => ("error", error.to_string()),
                };
                append(&mut archive, &format!("weft/{}/{part}.{kind}", node.name), &text)?;
                // Skip this node's remaining requests, which would fail too.
                if kind == "error" {
                    break;
                }
            }
        }
        let archive = archive.into_inner()?;
        if self.file.as_os_str() == "-" {
            return Ok(out.write_all(&archive)?);
        }
        File::create(&self.file).and_then(|mut file| file.write_all(&archive)).map_err(
            |error| anyhow::anyhow!("cannot write support bundle {}: {error}", self.file.display()),
        )?;
        Ok(writeln!(out, "{}", self.file.display())?)
    }
}

fn append(archive: &mut tar::Builder<Vec<u8>>, path: &str, text: &str) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(text.len() as u64);
    header.set_mode(0o600);
    archive.append_data(&mut header, path, text.as_bytes())
}

/// Redacts label values and health check commands in an API response.
fn redact_secrets(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let fields = fields.into_iter().map(|(key, value)| {
                let value = match key.as_str() {
                    "labels" | "exec" => redacted(value),
                    _ => redact_secrets(value),
                };
                (key, value)
            });
            Value::Object(fields.collect())
        }
        Value::Array(values) => Value::Array(values.into_iter().map(redact_secrets).collect()),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value,
    }
}

fn redacted(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            Value::Object(fields.into_iter().map(|(key, _)| (key, "…".into())).collect())
        }
        _ => "…".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_and_check_commands_are_redacted() {
        let response = serde_json::json!([{
            "name": "web", "labels": {"token": "secret"},
            "check": {"probe": {"exec": {"command": ["up", "--password", "secret"]}}},
        }]);
        let text = redact_secrets(response).to_string();
        assert!(
            !text.contains("secret") && text.contains("token") && text.contains("web"),
            "{text}"
        );
    }
}
