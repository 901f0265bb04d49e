//! Records the facts of real deployments, from which `cargo test` plans without any host.
//!
//! `make record-facts` replaces the recordings in agent/compose/src/deploy/plan/tests/recordings.

use std::{env, fs, path::PathBuf};

use anyhow::{Context as _, ensure};
use serde_json::{Map, Value, json};

use super::site::{COMMIT, IDLE, Site};

/// The width up to which a value stays on one line.
const WIDTH: usize = 200;
/// The long fields of Docker's inspections that no plan reads.
const NOISE: [&str; 8] = [
    "com.docker.compose.config-hash",
    "com.docker.compose.image",
    "com.docker.compose.project.config_files",
    "com.docker.compose.replace",
    "com.docker.compose.version",
    "DNSNames",
    "EndpointID",
    "NetworkID",
];

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn facts_of_deployments_are_recorded() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  web:
    build: app
    command: sleep 1000000
    stop_signal: KILL
    depends_on: [db]
    volumes: ['./web.conf:/etc/web.conf:ro']
  db: {{{IDLE}, volumes: ['data:/data', './uploads:/uploads']}}
volumes: {{data: }}
"
    ))?;
    site.sh(
        1,
        &format!(
            "mkdir app; printf 'FROM weft-test\\nCOPY code /\\n' >app/Dockerfile; echo one | tee app/code >web.conf
             echo uploads >.gitignore; git init -q; {COMMIT}
             docker compose up -d; docker exec shop-db-1 sh -c 'echo row | tee /data/rows >/uploads/photo'"
        ),
    )?;

    let first = observe(&site, "--place web=h1,h2")?;
    site.deploy("--place web=h1,h2")?.ok()?;
    let unchanged = observe(&site, "")?;
    let moved = observe(&site, "--place db=h2")?;
    site.sh(1, "echo two | tee app/code >web.conf")?;
    let edited = observe(&site, "")?;

    ensure!(moved["facts"]["options"]["place"][0]["service"] == "db", "{moved}");
    ensure!(edited["facts"]["recipes"] != unchanged["facts"]["recipes"], "{edited}");
    store("first", &first)?;
    store("unchanged", &unchanged)?;
    store("move.patch", &difference(&unchanged, &moved))?;
    store("edit.patch", &difference(&unchanged, &edited))?;

    site.lab.finish();
    Ok(())
}

/// Returns the `facts` of a dry run, with each node's ID written as `@NAME`. The result also has the
/// `ids`, because the override's checksum covers them.
fn observe(site: &Site, options: &str) -> anyhow::Result<Value> {
    site.deploy(&format!("--dry-run --record-facts ../facts.json {options}"))?.ok()?;
    let mut text = site.sh(1, "cat ../facts.json")?;

    let facts: Value = serde_json::from_str(&text)?;
    let mut ids = Map::new();
    for (id, name) in facts["fleet"]["members"].as_object().context("the facts have no members")? {
        let alias = format!("@{}", name.as_str().context("a member has no name")?);
        text = text.replace(id, &alias);
        ids.insert(alias, id.as_str().into());
    }

    let mut facts = serde_json::from_str(&text)?;
    tidy(&mut facts);
    // A plan prints the last release, whose commit and time differ in each run.
    for host in facts["fleet"]["hosts"].as_object_mut().into_iter().flat_map(Map::values_mut) {
        host["deployment"]["release"] = Value::Null;
    }
    let recording = json!({"ids": ids, "facts": facts});
    let lab = site.lab.dir().display().to_string();
    ensure!(!recording.to_string().contains(&lab), "the facts have the lab's path: {recording}");
    Ok(recording)
}

/// Removes the noise and this machine's users, and sorts the lists that Docker returns in any order.
fn tidy(value: &mut Value) {
    if let Some(items) = value.as_array_mut() {
        items.iter_mut().for_each(tidy);
    }
    let Some(fields) = value.as_object_mut() else { return };

    fields.retain(|key, _| !NOISE.contains(&key.as_str()));
    for (key, field) in fields {
        match (key.as_str(), field.as_array_mut()) {
            ("users", Some(users)) => {
                users.retain(|user| user["name"] == "root" || user["name"] == "admin");
            }
            ("containers" | "Mounts", Some(items)) => items.sort_by_key(|item| {
                ["Name", "name", "Destination"].map(|key| item[key].as_str().map(String::from))
            }),
            _ => {}
        }
        tidy(field);
    }
}

/// Returns the patch that turns `old` into `new`, in the format of the tests' edits.
fn difference(old: &Value, new: &Value) -> Value {
    let mut patch = Map::new();
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for key in old.keys().filter(|key| !new.contains_key(*key)) {
                patch.insert(key.clone(), "<removed>".into());
            }
            for (key, field) in new.iter().filter(|(key, field)| old.get(*key) != Some(field)) {
                patch.insert(key.clone(), difference(old.get(key).unwrap_or(&Value::Null), field));
            }
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            for index in (0..new.len()).filter(|index| old[*index] != new[*index]) {
                patch.insert(index.to_string(), difference(&old[index], &new[index]));
            }
        }
        _ => return new.clone(),
    }
    patch.into()
}

/// Writes a recording to the directory in `WEFT_RECORDINGS`, if that is set.
fn store(name: &str, recording: &Value) -> anyhow::Result<()> {
    let Some(directory) = env::var_os("WEFT_RECORDINGS") else { return Ok(()) };

    let mut text = String::new();
    print(recording, 0, &mut text);
    Ok(fs::write(PathBuf::from(directory).join(format!("{name}.json")), text + "\n")?)
}

/// Appends `value` as JSON, and breaks it into lines only where it is too wide.
fn print(value: &Value, depth: usize, text: &mut String) {
    let line = value.to_string();
    let (brackets, entries): (_, Vec<_>) = match value {
        Value::Array(items) if line.len() > WIDTH => {
            (['[', ']'], items.iter().map(|item| (String::new(), item)).collect())
        }
        Value::Object(fields) if line.len() > WIDTH => (
            ['{', '}'],
            fields.iter().map(|(key, field)| (format!("{}: ", json!(key)), field)).collect(),
        ),
        _ => return text.push_str(&line),
    };

    text.push(brackets[0]);
    for (index, (label, entry)) in entries.into_iter().enumerate() {
        let comma = if index == 0 { "" } else { "," };
        *text += &format!("{comma}\n{}{label}", " ".repeat(depth + 1));
        print(entry, depth + 1, text);
    }
    *text += &format!("\n{}{}", " ".repeat(depth), brackets[1]);
}
