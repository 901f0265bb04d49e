//! The exit statuses and JSON of `weft compose deploy`, and the files that it leaves on each host.
//!
//! One scenario moves a service with every kind of data from h1 to h2, and fails twice on the way.
//! `make record-release` saves both hosts' files after each attempt. The other tests restore those
//! files in a new lab, and continue with the current binary.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::{
    HOST_FILE,
    site::{Fault, IDLE, Site},
};
use crate::{
    shapes,
    snapshot::{self, Lines},
};

const HOSTS: [usize; 2] = [1, 2];
const RECORDS: [&str; 3] = ["data.json", "deployment.json", "files.json"];

/// A named volume, an anonymous one, a directory and a file of the project, and an outside path.
const MOUNTS: &str =
    "data:/named, /anonymous, ./data:/bound, ./one.db:/one.db, /var/lib/keys:/keys";
/// A file in each of `MOUNTS`. Its content is its own path.
const DATA_FILES: &str = "/named/rows /anonymous/rows /bound/rows /one.db /keys/rows";
/// A deployment copies to a path outside the project only if that is empty.
const CLEAR_OUTSIDE_PATH: &str = "rm -r /var/lib/keys";

/// A state in which a failed step leaves the move.
struct Interruption {
    stage: &'static str,
    /// The step's name in `faults.py`.
    step: &'static str,
}

const INTERRUPTIONS: [Interruption; 2] = [
    Interruption {
        stage: "handed-over",
        step: "write_record data.json on the destination, handing over",
    },
    Interruption { stage: "parked", step: "attach on the destination" },
];
/// The stage after the move has succeeded.
const MOVED: &str = "moved";

#[test]
#[ignore = "needs current Compose and SSH: run `make test-upgrade`"]
fn deployment_is_kept() -> anyhow::Result<()> {
    let site = start_shop()?;
    let mut commands = Lines::new();
    let mut stored = Lines::new();

    for options in [
        "-f missing.yaml",
        "--place db",
        "--place db=h9",
        "--place db=h2 --dry-run",
        "--place db=h2",
        "--place db=h2 --force --ssh false",
    ] {
        observe_command(&site, options, &mut commands)?;
    }

    for Interruption { stage, step } in INTERRUPTIONS {
        let fault = Fault { kind: "fail", step, destination: 2 };
        let failed = site.deploy_with_fault("--place db=h2", fault)?;
        ensure!(site.disturbed_step()?.is_some(), "the move has no step {step:?}: {failed}");

        commands.insert(format!("weft compose deploy (failed step) exits {}", failed.code));
        observe_hosts(&site, stage, &mut stored)?;
    }

    observe_command(&site, "--place db=h2 --force", &mut commands)?;
    expect_data_on(&site, 2)?;
    observe_hosts(&site, MOVED, &mut stored)?;

    observe_command(&site, "--timeout 2m", &mut commands)?;
    site.sh(1, CLEAR_OUTSIDE_PATH)?;
    observe_command(&site, "--place db=h1 --force --host h2=admin@10.99.0.12", &mut commands)?;
    expect_data_on(&site, 1)?;

    snapshot::check("compose-deploy", &commands)?;
    snapshot::check("compose-deploy-files", &stored)?;
    site.lab.finish();
    Ok(())
}

/// The records describe images and containers, which a recording cannot hold. A unit test of the
/// records therefore reads the saved files.
#[test]
#[ignore = "needs current Compose and SSH: run `make test-upgrade`"]
fn records_of_builds_and_mounts_are_kept() -> anyhow::Result<()> {
    let site = Site::start(1, "shop")?;
    site.write_project(
        "services:
  web:
    build: web
    command: sleep 1d
    stop_signal: KILL
    volumes: ['./site.conf:/etc/site.conf:ro']
    configs: [motd]
configs: {motd: {content: hello}}",
    )?;
    site.sh(1, "mkdir web; echo FROM weft-test >web/Dockerfile; echo listen >site.conf")?;
    site.deploy("")?.ok()?;

    let mut lines = Lines::new();
    for name in ["images.json", "mounts.json"] {
        let stored = fs::read(site.lab.host(1).dir().join("lib/weft-deploy/shop").join(name))?;
        shapes::json(&format!("{name} "), &serde_json::from_slice(&stored)?, &mut lines);

        if let Some(release) = snapshot::recording() {
            let directory = recordings().with_file_name("built").join(release);
            fs::create_dir_all(&directory)?;
            fs::write(directory.join(name), stored)?;
        }
    }

    snapshot::check("compose-deploy-builds", &lines)?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-upgrade`"]
fn recorded_moves_are_finished() -> anyhow::Result<()> {
    for release in recorded_releases()? {
        for Interruption { stage, .. } in INTERRUPTIONS {
            let recording = release.join(stage);
            let site = restore(&recording)?;

            // Pass no `--place`, because only the records know where the move leads.
            site.deploy("")?.ok().with_context(|| recording.display().to_string())?;

            expect_data_on(&site, 2)?;
            site.lab.finish();
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-upgrade`"]
fn recorded_deployments_open_whole() -> anyhow::Result<()> {
    for release in recorded_releases()? {
        let site = restore(&release.join(MOVED))?;
        let (data_records, other_records): (Vec<_>, Vec<_>) =
            read_records(&site)?.into_iter().partition(|record| record.name == "data.json");

        // The command writes a record only if it changes, so add a file to the project.
        site.sh(1, "echo new >notes.txt")?;
        site.deploy("")?.ok()?;
        expect_data_on(&site, 2)?;
        other_records.into_iter().try_for_each(expect_rewritten_whole)?;

        // Then add a volume on each host.
        site.write_project(&project("cache:/cache", &format!("{MOUNTS}, log:/log")))?;
        site.deploy("")?.ok()?;
        data_records.into_iter().try_for_each(expect_rewritten_whole)?;

        // The way back needs the recorded placeholders.
        site.sh(1, CLEAR_OUTSIDE_PATH)?;
        site.deploy("--place db=h1")?.ok()?;
        expect_data_on(&site, 1)?;
        site.lab.finish();
    }
    Ok(())
}

fn project(app_mounts: &str, db_mounts: &str) -> String {
    format!(
        "services:
  app: {{{IDLE}, depends_on: [db], volumes: [{app_mounts}]}}
  db: {{{IDLE}, volumes: [{db_mounts}]}}
volumes: {{cache: , data: , log: }}
"
    )
}

/// Starts the project on h1's bridge, and writes its data.
fn start_shop() -> anyhow::Result<Site> {
    let site = Site::start(2, "shop")?;
    site.write_project(&project("", MOUNTS))?;
    site.sh(1, "touch one.db; docker compose up -d")?;

    let fill = format!("for file in {DATA_FILES}; do echo $file >$file; done");
    site.sh(1, &format!("docker exec shop-db-1 sh -ec '{fill}'"))?;
    call(&site, 1, "reset_times data one.db ../keys ../docker/volumes/*/_data")?;
    Ok(site)
}

/// Checks that `db` runs only on `host`, with all of its data.
fn expect_data_on(site: &Site, host: usize) -> anyhow::Result<()> {
    site.expect_running(if host == 1 { &["app db", ""] } else { &["app", "db"] })?;

    let content = site.sh(host, &format!("docker exec shop-db-1 cat {DATA_FILES} | xargs"))?;
    ensure!(content == DATA_FILES, "db on h{host} has only {content:?}");
    Ok(())
}

/// Adds a deployment's exit status and the shape of its JSON to `lines`.
fn observe_command(site: &Site, options: &str, lines: &mut Lines) -> anyhow::Result<()> {
    let command = format!("weft compose deploy {options}");
    let ran = site.try_sh(1, &format!("{command} --format json"))?;

    lines.insert(format!("{command} exits {}", ran.code));
    if ran.code == 0 {
        shapes::json(&format!("{command} "), &serde_json::from_str(&ran.stdout)?, lines);
    }
    Ok(())
}

/// Adds the records' shapes, the stored copies and the placeholders to `lines`. While a release is
/// being recorded, also saves the hosts' files.
fn observe_hosts(site: &Site, stage: &str, lines: &mut Lines) -> anyhow::Result<()> {
    for record in read_records(site)? {
        shapes::json(&format!("{} ", record.name), &record.content, lines);
    }

    for host in HOSTS {
        let description = call(site, host, "describe")?;
        lines.extend(description.lines().map(|line| format!("{stage}: h{host} has {line}")));

        if let Some(release) = snapshot::recording() {
            let directory = recordings().join(format!("{release}/{stage}/h{host}"));
            call(site, host, &format!("save '{}'", directory.display()))?;
        }
    }
    Ok(())
}

/// Starts a new lab whose hosts have the files of `recording`, as after `docker compose down`.
fn restore(recording: &Path) -> anyhow::Result<Site> {
    let site = Site::start(2, "shop")?;

    // The variables in host.env are named after the IDs of the node and of the cluster.
    let mut edits = String::new();
    for host in HOSTS {
        let recorded = fs::read_to_string(recording.join(format!("h{host}/host.env")))?;
        let current = site.sh(host, &format!("cat {HOST_FILE}"))?;
        for prefix in ["WEFT_NODE_", "WEFT_FIRST_ID_IN_"] {
            edits += &format!("s/{}/{}/g;", id_in(&recorded, prefix)?, id_in(&current, prefix)?);
        }
    }

    for host in HOSTS {
        call(&site, host, &format!("restore '{}/h{host}' '{edits}'", recording.display()))?;
    }
    Ok(site)
}

fn id_in<'a>(variables: &'a str, prefix: &str) -> anyhow::Result<&'a str> {
    let id = variables.lines().find_map(|line| line.strip_prefix(prefix)?.split('=').next());
    id.with_context(|| format!("no variable {prefix}* in {variables}"))
}

/// Runs a function of `deployed.sh`.
fn call(site: &Site, host: usize, function: &str) -> anyhow::Result<String> {
    site.sh(host, &format!("{}\n{function}", include_str!("deployed.sh")))
}

fn recordings() -> PathBuf {
    snapshot::workspace().join("testbed/released/compose/deployed")
}

fn recorded_releases() -> anyhow::Result<Vec<PathBuf>> {
    let mut releases = Vec::new();
    for entry in fs::read_dir(recordings())? {
        releases.push(entry?.path());
    }
    ensure!(!releases.is_empty(), "no deployment is recorded");
    Ok(releases)
}

/// One of a host's `RECORDS`.
struct Record {
    name: &'static str,
    path: PathBuf,
    content: Value,
}

fn read_records(site: &Site) -> anyhow::Result<Vec<Record>> {
    let mut records = Vec::new();
    for host in site.lab.hosts() {
        for name in RECORDS {
            let path = host.dir().join("lib/weft-deploy/shop").join(name);
            if path.exists() {
                let content = serde_json::from_slice(&fs::read(&path)?)?;
                records.push(Record { name, path, content });
            }
        }
    }

    for name in RECORDS {
        ensure!(records.iter().any(|record| record.name == name), "no host has {name}");
    }
    Ok(records)
}

/// Checks that a deployment has written a record again, and has lost none of its values.
fn expect_rewritten_whole(record: Record) -> anyhow::Result<()> {
    let Record { path, content: mut stored, .. } = record;
    let current: Value = serde_json::from_slice(&fs::read(&path)?)?;
    ensure!(current != stored, "{} was not written again", path.display());

    // Each deployment raises the revision and has its own time.
    if let Some(revision) = stored["revision"].as_u64() {
        stored["revision"] = (revision + 1).into();
    }
    if let Some(time) = stored.pointer_mut("/release/time") {
        *time = Value::Null;
    }

    // A new container has a new anonymous volume.
    for item in stored.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten() {
        if item["copies"]["current"] == true {
            item["copies"]["volume"] = Value::Null;
        }
    }

    ensure!(is_part_of(&stored, &current), "{}: {stored}\nbecame {current}", path.display());
    Ok(())
}

/// Returns whether `current` has every value of `stored`. It may have more fields and items.
fn is_part_of(stored: &Value, current: &Value) -> bool {
    match stored {
        Value::Null => true,
        Value::Object(fields) => fields.iter().all(|(key, field)| is_part_of(field, &current[key])),
        Value::Array(items) => items.iter().all(|item| {
            current.as_array().into_iter().flatten().any(|other| is_part_of(item, other))
        }),
        _ => stored == current,
    }
}
