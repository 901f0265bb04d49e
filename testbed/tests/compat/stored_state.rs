//! Starts agents on the state and the backups that each release has recorded.
//!
//! A recording has the state directory of h1, and may have that of h2 and a backup. Its
//! `meaning.txt` has the definitions that h1 must derive from its state. Comparing those catches a
//! stored label that survives, but is no longer understood.

use std::{
    fs,
    path::PathBuf,
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{By, Echo, Host, Lab, eventually, pace, set_clock};

use crate::snapshot::recorded_states;

const TIMEOUT: Duration = Duration::from_mins(1);

/// The time after a recorded agent's start at which its state is opened, in seconds. Certificates,
/// tombstones and learning policies expire, so the real time would change the meaning.
const AGE: i64 = 600;

/// Prints what the agent has made of its state, without anything that depends on running containers.
const DESCRIBE: &str = r#"
weft export | sed '/^owner = /,+1d'

echo; echo '# Networks: ID, name and VNI'
weft network ls | awk '$1 ~ /^[0-9a-f]+$/ { print $1, $2, $5 }'

echo; echo '# Policies: name, network, action, source, destination, ports and mode'
weft policy ls 2>/dev/null | awk 'NR > 1 { print $1, $2, $3, $4, $5, $6, $8 }'

echo; echo '# This node, and the issuers'
weft nodes | awk '$3 == "*" { print $1, $2, $5 }'
weft issuer ls | awk 'NR > 1 { print $1, $2, $3 }'

echo; echo '# Findings that follow from stored data'
weft status | sed -n 's/^! [a-z]* on [^:]*: //p' |
  grep -E '\[(change-lost|host-drained|policy-learning)\]$' | LC_ALL=C sort -u

echo; echo '# NAT aliases'
grep -o '"range":[^,}]*' /var/lib/weft/aliases.json
"#;

/// Writes `meaning.txt` for the state that `release` has just recorded.
pub(crate) fn record_meaning(release: &str) -> anyhow::Result<()> {
    let recording = Recording::of(release);
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    recording.restore(host)?;
    host.start_agent()?;

    // Lets the agent finish its warm-up.
    pace(Duration::from_secs(12));
    fs::write(recording.meaning(), describe(host)?)?;
    lab.finish();
    Ok(())
}

#[test]
fn recorded_state_keeps_its_meaning() -> anyhow::Result<()> {
    for recording in Recording::all()? {
        let lab = Lab::builder().hosts(1).build()?;
        let host = lab.host(1);
        recording.restore(host)?;
        host.start_agent()?;

        recording.expect_meaning(host)?;
        host.weft("token create")?.ok()?;

        // A policy's name is a hash of its stored form. If a request were now stored differently,
        // applying the same definitions would add a second policy.
        host.sh("weft export >/run/export.toml; weft apply -f /run/export.toml")?;
        recording.expect_meaning(host)?;

        let log = host.log_tail(usize::MAX);
        ensure!(!log.contains("ignoring a state file"), "{}: {log}", recording.name());
        lab.finish();
    }
    Ok(())
}

/// Docker created the network `shop`, which has had host access since 0.6.0.
#[test]
fn recorded_network_keeps_its_host_access() -> anyhow::Result<()> {
    for (release, has_access) in [("0.5.0", false), ("0.6.0", true), ("0.8.0", true)] {
        let lab = Lab::builder().hosts(1).build()?;
        let host = lab.host(1);
        Recording::of(release).restore(host)?;
        host.start_agent()?;

        let (server, neighbour) = (host.container("server")?, host.container("neighbour")?);
        let address = server.attach("shop", "")?.ip4.context("the server has no address")?;
        neighbour.attach("shop", "")?;
        let _echo = Echo::start(&server, 80)?;
        By::Tcp.request(&neighbour.namespace()?, (address, 80).into())?;

        if has_access {
            By::Tcp.request(&host.namespace()?, (address, 80).into()).context(release)?;
        } else {
            let reply = By::Tcp.ask(&host.namespace()?, (address, 80).into());
            ensure!(reply.is_err(), "the network of {release} has gained host access");
        }
        lab.finish();
    }
    Ok(())
}

/// Each agent starts with its peer's outdated records in its cache.
#[test]
fn recorded_cluster_works_when_all_hosts_upgrade_at_once() -> anyhow::Result<()> {
    let mut clusters = Recording::all()?;
    clusters.retain(|recording| recording.directory.join("h2").exists());
    ensure!(clusters.len() >= 2, "only {} recordings have two hosts", clusters.len());

    for recording in clusters {
        let lab = Lab::builder().hosts(2).build()?;
        let (one, two) = (lab.host(1), lab.host(2));
        recording.restore(one)?;
        recording.restore(two)?;
        thread::scope(|scope| {
            let second = scope.spawn(|| two.start_agent());
            one.start_agent()?;
            second.join().expect("the thread does not panic")
        })?;

        expect_working_cluster(&lab, &recording).with_context(|| recording.name())?;
        lab.finish();
    }
    Ok(())
}

#[test]
fn recorded_backup_restores_cluster() -> anyhow::Result<()> {
    let mut backups = Recording::all()?;
    backups.retain(|recording| recording.backup().exists());
    ensure!(backups.len() >= 8, "only {} backups are recorded", backups.len());

    for recording in backups {
        let lab = Lab::builder().hosts(2).build()?;
        let (host, path) = (lab.host(1), recording.backup());
        host.weft_args(&["init", "--name", "h9", "--restore", &path.to_string_lossy()])?.ok()?;
        host.start_agent()?;

        let backup: Value = serde_json::from_slice(&fs::read(&path)?)?;
        ensure!(host.status()?["cluster"] == backup["cluster"], "the cluster id changed");
        // The agent lists this issuer only if the recorded statement's signature still verifies.
        let issuers = host.weft("issuer ls")?.ok()?;
        ensure!(issuers.contains("h2"), "the issuer h2 was lost: {issuers}");

        // Only the recorded CA key can admit a node.
        let token = host.weft("token create")?.ok()?;
        lab.host(2).weft(&format!("join {token} --name h8"))?.ok()?;
        lab.finish();
    }
    Ok(())
}

/// Checks that both hosts find each other, carry traffic, and enforce stored and new policies.
fn expect_working_cluster(lab: &Lab, recording: &Recording) -> anyhow::Result<()> {
    let (one, two) = (lab.host(1), lab.host(2));
    let client = one.container("client")?;
    let (server, db) = (two.container("server")?, two.container("db")?);
    for container in [&client, &server, &db] {
        eventually(TIMEOUT, "the container attaches", || container.attach("app", ""))?;
    }
    for container in [&client, &server] {
        container.attach("secret", "")?;
    }

    client.reaches("server.app", TIMEOUT)?;
    client.reaches("server.secret", TIMEOUT)?;
    let db_address = db.on("app")?.ip4.context("db has no address")?.to_string();
    eventually(TIMEOUT, "db resolves", || {
        ensure!(!client.resolve("db.app")?.is_empty());
        Ok(())
    })?;
    ensure!(client.ping(&db_address).is_err(), "the stored deny policy does not apply");

    for host in [one, two] {
        eventually(TIMEOUT, "no node is outdated", || {
            ensure!(host.findings("node-outdated")?.is_empty());
            Ok(())
        })?;
    }
    recording.expect_meaning(one)?;

    one.weft("policy deny app --to server")?.ok()?;
    eventually(TIMEOUT, "the new policy applies on the other host", || {
        client.ping("server.app").err().context("the server still answers")
    })?;
    Ok(())
}

struct Recording {
    directory: PathBuf,
}

impl Recording {
    fn all() -> anyhow::Result<Vec<Self>> {
        let mut recordings = Vec::new();
        for entry in fs::read_dir(recorded_states())? {
            recordings.push(Self { directory: entry?.path() });
        }
        ensure!(recordings.len() >= 10, "only {} states are recorded", recordings.len());
        Ok(recordings)
    }

    fn of(release: &str) -> Self {
        Self { directory: recorded_states().join(release) }
    }

    fn name(&self) -> String {
        self.directory.display().to_string()
    }

    fn backup(&self) -> PathBuf {
        self.directory.join("backup.json")
    }

    fn meaning(&self) -> PathBuf {
        self.directory.join("meaning.txt")
    }

    /// Gives `host` the state, the address and the time of the recorded host with the same name.
    fn restore(&self, host: &Host) -> anyhow::Result<()> {
        let state = self.directory.join(host.name());
        host.sh(&format!("cp -r '{}/.' /var/lib/weft", state.display()))?;

        let advertised: Value = serde_json::from_slice(&fs::read(state.join("advertise.json"))?)?;
        let address = advertised["ip"].as_str().context("no address is recorded")?;
        host.sh(&format!("ip address replace {address}/24 dev eth0"))?;

        // An agent's generation is the Unix time of its start.
        let generation = fs::read_to_string(self.directory.join("h1/identity/generation"))?;
        let started: i64 = generation.trim().parse()?;
        let now = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
        set_clock(host, &format!("{}s", started + AGE - now))
    }

    fn expect_meaning(&self, host: &Host) -> anyhow::Result<()> {
        let path = self.meaning();
        let expected = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        eventually(TIMEOUT, &format!("the agent agrees with {}", path.display()), || {
            let meaning = describe(host)?;
            ensure!(meaning == expected, "it has instead:\n{meaning}");
            Ok(())
        })
    }
}

fn describe(host: &Host) -> anyhow::Result<String> {
    let description = host.sh(DESCRIBE)?;
    Ok(description.lines().flat_map(|line| [line.trim_end(), "\n"]).collect())
}
