//! Signals, bad paths and damaged state: the agent stays healthy, or exits with the reason.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn agent_survives_sighup_and_a_fifo() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("app")?;
    let host = lab.host(1);
    host.sh(&format!("kill -HUP $(cat {})", host.dir().join("agent.pid").display()))?;
    eventually(TIMEOUT, "the agent logs the signal", || {
        ensure!(host.log_tail(20).contains("ignoring SIGHUP"), "{}", host.log_tail(20));
        Ok(())
    })?;

    host.sh("mkfifo /run/pipe")?;
    let attach = ["timeout", "20", "weft", "attach", "/run/pipe", "--network=app", "--name=c"];
    host.exec(&attach)?.refused(1, &["/run/pipe is not a network namespace"])?;
    host.container("c1")?.attach("app", "")?;
    lab.finish();
    Ok(())
}

#[test]
fn agent_rejects_corrupt_state() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let host = lab.host(1);
    let web = host.container("web")?;
    web.attach("app", "")?;
    host.stop_agent(Stop::Killed)?;
    host.sh(r#"sed -i 's/"web"/"wec"/' /var/lib/weft/state.json"#)?;
    let ended = host.exec(&["timeout", "20", "weft", "agent"])?;
    ensure!(ended.code == 1 && ended.stderr.contains("state.json is corrupt"), "{ended:?}");
    lab.finish();
    Ok(())
}

#[test]
fn old_state_copy_leaves_no_duplicate_address() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (host, copy) = (lab.host(2), lab.dir().join("copy"));
    let copy = copy.display();
    host.weft("network create app --subnet 10.40.0.0/24")?.ok()?;
    let old = host.container("old")?;
    let ip = old.attach("app", "")?.ip4.context("no IPv4 address")?;
    host.stop_agent(Stop::Gracefully)?;
    host.sh(&format!("cp -a /var/lib/weft {copy}"))?;
    host.start_agent()?;
    old.detach("app")?;
    let new = lab.host(1).container("new")?;
    eventually(TIMEOUT, "h1 gets the address", || new.attach("app", &format!("--ip {ip}")))?;

    host.stop_agent(Stop::Killed)?;
    host.sh(&format!("rm -rf /var/lib/weft/*; cp -a {copy}/. /var/lib/weft/"))?;
    lab.cut(2)?;
    host.start_agent()?;
    let has_address = || anyhow::Ok(old.sh("ip -4 addr")?.contains(&format!("{ip}/")));
    eventually(TIMEOUT, "the isolated agent reconnects the container", || {
        has_address()?.then_some(()).context("no address")
    })?;
    lab.mend(2)?;
    eventually(TIMEOUT, "the agent exits", || host.weft("status")?.refused(3, &[]))?;
    ensure!(!has_address()?, "{ip} is in use on both hosts:\n{}", host.log_tail(20));
    lab.finish();
    Ok(())
}

#[test]
fn up_suggests_redundancy_until_it_exists() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let suggests = |index| anyhow::Ok(lab.host(index).weft("up")?.ok()?.contains("weft backup"));
    ensure!(suggests(1)? && !suggests(2)?, "only the issuer can act on the suggestion");
    for secret in ["backup", "token create"] {
        let save = format!(
            "umask 022; weft {secret} >/run/secret; stat -c %a /run/secret; rm /run/secret"
        );
        ensure!(lab.host(1).sh(&save)? == "600", "other users can read `weft {secret}`");
    }
    ensure!(!suggests(1)?, "a backup exists");
    lab.host(1).weft("authority replace")?.ok()?;
    eventually(TIMEOUT, "the backup is outdated", || {
        suggests(1)?.then_some(()).context("no hint")
    })?;
    lab.host(1).weft("issuer add h2")?.ok()?;
    ensure!(!suggests(1)?, "a second issuer exists");
    lab.finish();
    Ok(())
}
