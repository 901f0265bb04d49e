//! Records the state that this release stores, for `make record-release`.
//!
//! The recording adds to the [`Scenario`] whatever would raise a warning or change the snapshots.

use std::{fs, sync::Arc, time::Duration};

use anyhow::ensure;
use weft_testbed::{Container, Host, Lab, Stop, eventually, pace};

use crate::{scenario::Scenario, snapshot::recorded_states, stored_state};

const TIMEOUT: Duration = Duration::from_mins(1);

/// Commands on h1 that store the rarer kinds of record, and a tombstone of each kind.
const RARE_RECORDS: &[&str] = &[
    "policy allow locked --from api.shop --to db.shop --port 10000-20000",
    "policy learn locked --project wiki --for 7d",
    "network create clear --subnet 10.46.0.0/24 --encrypted=false",
    "network update monitored --encrypted=false",
    "network create gone",
    "network rm gone",
    "service create gone --network app --port 80 -p 8099:80",
    "service rm gone",
];

/// Saves both hosts' state directories, a backup of h1, and the meaning of h1's state.
pub(crate) fn record(release: &str) -> anyhow::Result<()> {
    let scenario = Scenario::start(|host, command| Ok(host.weft(command)?.code))?;
    let lab = &scenario.lab;
    let host = lab.host(1);

    for command in RARE_RECORDS {
        host.weft(command)?.ok()?;
    }
    host.sh("weft policy rm app $(weft policy deny app --to gone --force --format json | grep -om1 'deny-[0-9a-f]*')")?;
    let _overridden = override_label_port(host)?;
    let _kept = keep_transient_network(host)?;
    let _checked = attach_checked_site(host)?;
    lose_a_change(lab)?;
    ensure!(!scenario.local.resolve("www.example.com")?.is_empty(), "no lookup is stored");

    let backup = host.weft("backup")?.ok()?;
    withdraw_backends(host)?;
    // Lets health checks and the peer caches settle.
    pace(Duration::from_secs(15));

    let target = recorded_states().join(release);
    fs::create_dir_all(&target)?;
    fs::write(target.join("backup.json"), backup + "\n")?;
    for host in lab.hosts() {
        // An agent saves its flows and lookups when it stops.
        host.stop_agent(Stop::Gracefully)?;
        let copy = target.join(host.name());
        let script = r#"cp -r /var/lib/weft "$0"; rm "$0/lock""#;
        host.exec(&["sh", "-ec", script, &copy.to_string_lossy()])?.ok()?;
    }
    for file in ["flows.json", "lookups.json"] {
        ensure!(target.join("h1").join(file).exists(), "h1 did not store {file}");
    }

    scenario.finish();
    stored_state::record_meaning(release)
}

/// Declares a project's service, which closes the port in its backend's label.
fn override_label_port(host: &Arc<Host>) -> anyhow::Result<Container> {
    let container = host.container("shop-admin-1")?;
    container.attach(
        "app",
        "--service admin --label com.docker.compose.project=shop --label weft.publish=9005:80",
    )?;
    host.weft("service create admin.shop --network app --port 80 --force")?.ok()?;
    Ok(container)
}

/// Encrypts a transient network, which then outlives its containers.
fn keep_transient_network(host: &Arc<Host>) -> anyhow::Result<Container> {
    host.weft("network create batch --subnet 10.45.0.0/24 --opt transient=true")?.ok()?;
    let container = host.container("worker")?;
    container.attach("batch", "")?;
    host.weft("network update batch --encrypted")?.ok()?;
    Ok(container)
}

/// Attaches a container that has a check in its labels, and a public name as an alias.
fn attach_checked_site(host: &Arc<Host>) -> anyhow::Result<Container> {
    let container = host.container("site")?;
    container.attach("app", "--alias shop.example.org --label weft.check=tcp:80")?;
    Ok(container)
}

/// Changes one port on both sides of a partition. The restriction from h1 wins.
fn lose_a_change(lab: &Lab) -> anyhow::Result<()> {
    let (one, two) = (lab.host(1), lab.host(2));
    one.weft("service create contested --network app --port 80 -p 8083:80")?.ok()?;
    eventually(TIMEOUT, "h2 has the service", || two.weft("service inspect contested")?.ok())?;

    lab.cut(2)?;
    one.weft("publish contested 80 --port 8083 --allow-from 198.51.100.0/24")?.ok()?;
    two.weft("publish contested 80 --port 8083")?.ok()?;
    lab.mend(2)?;

    for host in lab.hosts() {
        eventually(TIMEOUT, "the change is lost", || host.finding("change-lost", &["contested"]))?;
    }
    lab.wait_all_alive(TIMEOUT)
}

/// Drains the host, and waits until it has withdrawn its backend of the service `web`.
fn withdraw_backends(host: &Host) -> anyhow::Result<()> {
    // Ignore the exit status: the drain applies even if the wait for connections times out.
    host.weft("drain h1 --timeout 1s")?;
    eventually(TIMEOUT, "the backend is withdrawn", || {
        host.sh("weft service inspect web --format json | grep 'took over'").map(drop)
    })
}
