//! Decodes the state that each release has recorded, and checks that no value is lost. The lab test of
//! the same name checks what the values mean.

use std::{fs, path::Path, process::Command};

use anyhow::{Context as _, ensure};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use tempfile::TempDir;
use weft_daemon::{control::StateFile, membership::peer_cache};
use weft_docker::registry::RegistryState;
use weft_gossip::identity::{Backup, Identity};
use weft_host::{advertise::Advertise, state_files};

use crate::snapshot::recorded_states;

/// The files that an agent cannot rebuild, and the caches of its peers.
const FILES: [&str; 7] = [
    "advertise.json",
    "book.json",
    "docker.json",
    "identity/statements.json",
    "peers.json",
    "remembered.json",
    "state.json",
];

#[test]
fn recorded_state_opens_whole() -> anyhow::Result<()> {
    let mut count = 0;
    for release in fs::read_dir(recorded_states())? {
        let release = release?.path();
        for host in ["h1", "h2"].map(|name| release.join(name)) {
            if host.exists() {
                let losses = losses(copy(&host)?.path())?;
                ensure!(losses.is_empty(), "{host:?} loses values:\n  {}", losses.join("\n  "));
                count += 1;
            }
        }
    }
    ensure!(count >= 12, "only {count} state directories are recorded");
    Ok(())
}

#[test]
fn recorded_backups_open_whole() -> anyhow::Result<()> {
    let mut count = 0;
    for release in fs::read_dir(recorded_states())? {
        let path = release?.path().join("backup.json");
        if path.exists() {
            let stored = serde_json::from_slice(&fs::read(&path)?)?;
            let mut losses = Vec::new();
            compare("backup", &stored, &reencode::<Backup>(&stored)?, &mut losses);
            ensure!(losses.is_empty(), "{path:?} loses values:\n  {}", losses.join("\n  "));
            count += 1;
        }
    }
    ensure!(count >= 9, "only {count} backups are recorded");
    Ok(())
}

/// Returns the stored values that are missing after decoding and encoding again.
fn losses(directory: &Path) -> anyhow::Result<Vec<String>> {
    Identity::load(directory)?;

    let mut files = FILES.map(|name| directory.join(name)).to_vec();
    for entry in fs::read_dir(directory.join("peer-cache")).into_iter().flatten() {
        files.push(entry?.path());
    }
    files.retain(|file| file.exists());

    let mut losses = Vec::new();
    for file in files {
        let mut stored: Value = serde_json::from_slice(&fs::read(&file)?)?;
        reveal_closed_labels(&mut stored)?;
        remove_capabilities(&mut stored);
        let name = file.strip_prefix(directory)?.to_string_lossy();
        let decoded = match name.as_ref() {
            "state.json" | "book.json" => {
                remove_envelope(&mut stored);
                let mut state = encode(StateFile::open(directory)?.1)?;
                // The first 0.1.0 build stored removed networks as a list, without timestamps.
                if let (Some(_), Some(ids)) =
                    (stored["removed"].as_array(), state["removed"].as_object())
                {
                    state["removed"] = ids.keys().cloned().collect();
                }
                state
            }
            "docker.json" => {
                remove_envelope(&mut stored);
                let registry = reencode::<RegistryState>(&stored)?;
                // The field `synced` was first stored as `wished`.
                stored = serde_json::from_str(&stored.to_string().replace("wished", "synced"))?;
                registry
            }
            "advertise.json" => reencode::<Advertise>(&stored)?,
            "peers.json" => encode(state_files::load_peer_addresses(directory))?,
            "identity/statements.json" => encode(state_files::decisions(directory).load()?)?,
            _ => encode(peer_cache::load(directory))?,
        };
        compare(&name, &stored, &decoded, &mut losses);
    }
    Ok(losses)
}

/// Releases 0.5.0 to 0.8.0 could keep a network's real settings inside the label `weft=closed`, and
/// narrower ones beside it. Only the real ones are stored again.
fn reveal_closed_labels(stored: &mut Value) -> anyhow::Result<()> {
    match stored {
        Value::Object(fields) => {
            if let Some(Value::String(text)) = fields.remove("weft=closed") {
                let closed: Value = serde_json::from_str(&text)?;
                fields
                    .extend(closed["labels"].as_object().context("no labels are closed")?.clone());
            }
            fields.values_mut().try_for_each(reveal_closed_labels)
        }
        Value::Array(items) => items.iter_mut().try_for_each(reveal_closed_labels),
        _ => Ok(()),
    }
}

/// Up to 0.9.0, a cached node record lists feature names, which only releases up to 0.8.0 act on.
fn remove_capabilities(stored: &mut Value) {
    let Some(nodes) = stored.get_mut("nodes").and_then(Value::as_object_mut) else { return };
    for cached in nodes.values_mut() {
        if let Some(record) = cached.get_mut("node").and_then(Value::as_object_mut) {
            record.remove("capabilities");
        }
    }
}

/// Removes the fields that describe the file instead of its content.
fn remove_envelope(stored: &mut Value) {
    if let Some(fields) = stored.as_object_mut() {
        fields.remove("version");
        fields.remove("checksum");
    }
}

fn compare(path: &str, stored: &Value, decoded: &Value, losses: &mut Vec<String>) {
    match stored {
        Value::Object(fields) => {
            for (key, field) in fields {
                compare(&format!("{path}.{key}"), field, &decoded[key], losses);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                compare(&format!("{path}[{index}]"), item, &decoded[index], losses);
            }
        }
        _ if stored == decoded => {}
        _ => losses.push(format!("{path}: {stored} became {decoded}")),
    }
}

fn encode(value: impl Serialize) -> anyhow::Result<Value> {
    // Through text, because `to_value` rejects some map keys and large integers.
    Ok(serde_json::from_str(&serde_json::to_string(&value)?)?)
}

fn reencode<T: DeserializeOwned + Serialize>(stored: &Value) -> anyhow::Result<Value> {
    encode(serde_json::from_str::<T>(&stored.to_string())?)
}

/// Copies a state directory, because opening it may migrate it.
fn copy(source: &Path) -> anyhow::Result<TempDir> {
    let copy = tempfile::tempdir()?;
    ensure!(Command::new("cp").arg("-rT").arg(source).arg(copy.path()).status()?.success());
    Ok(copy)
}
