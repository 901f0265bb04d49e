//! Opens the dashboard through an SSH tunnel, and interrupts each program behind the page in turn.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use weft_testbed::{Daemon, Host, Lab, Stop, eventually};

use super::{CHIPS, TIMEOUT, browser::Browser, commands::overview_agrees};

/// Collects every text that the page's summary has had in `window.summaries`.
const RECORD_SUMMARIES: &str = "window.summaries = new Set();
    new MutationObserver(() => summaries.add(document.querySelector('header [role=status]')?.textContent))
        .observe(document, {childList: true, characterData: true, subtree: true})";

#[test]
#[ignore = "needs Chromium: run `make test-dashboard`"]
fn outage_keeps_the_data_and_names_its_cause() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let server = lab.host(1);
    let laptop = lab.host(2);
    lab.create_network("shop --subnet 10.40.0.0/24")?;
    let web = laptop.container("web")?;
    web.attach("shop", "--service web --ip 10.40.0.9 -p 8000:80")?;
    server.weft("run -d --network none --name offline -- sleep 1000")?.ok()?;
    server.weft("status --all --wait 60s")?.ok()?;

    let _sshd = start_sshd(server)?;
    let (tunnel, address) = start_through_ssh(laptop, server)?;
    let mut browser = Browser::start(laptop)?;
    browser.run_at_each_load(RECORD_SUMMARIES)?;
    browser.open(&address)?;
    overview_agrees(server, &mut browser)?;
    browser.wait_until(
        "[...summaries].filter(Boolean).join() === 'Checking the hosts…,No problems found.'",
    )?;

    browser.activate(CHIPS, "web")?;
    is_current(&mut browser)?;

    // A peer that hangs does not make this host's data old.
    laptop.freeze_agent(true)?;
    browser.shows(".findings", &["h2"])?;
    laptop.freeze_agent(false)?;
    is_current(&mut browser)?;
    browser.wait_until("![...summaries].join().includes('This data is')")?;

    server.freeze_agent(true)?;
    is_old(&mut browser, "the agent did not respond")?;
    server.freeze_agent(false)?;
    is_current(&mut browser)?;

    server.stop_agent(Stop::Gracefully)?;
    is_old(&mut browser, "cannot connect to the agent")?;
    server.start_agent()?;
    is_current(&mut browser)?;

    signal_dashboard(server, "STOP")?;
    is_old(&mut browser, "weft dashboard does not respond")?;
    signal_dashboard(server, "CONT")?;
    is_current(&mut browser)?;

    signal_dashboard(server, "INT")?;
    is_old(&mut browser, "weft dashboard is not reachable")?;
    drop(tunnel);

    let (_tunnel, address) = start_through_ssh(laptop, server)?;
    is_old(&mut browser, "the session has expired")?;
    browser.open(&address)?;
    overview_agrees(server, &mut browser)?;
    drop(browser);
    lab.finish();
    Ok(())
}

/// Waits until the page blames `cause` for its age, and checks that it still has its rows.
fn is_old(browser: &mut Browser, cause: &str) -> anyhow::Result<()> {
    browser.shows("header", &["This data is", " old: ", cause])?;
    browser.wait_until("!document.querySelector('header').textContent.includes('`')")?;
    browser.lists(CHIPS, &["web", "offline none"])?;
    browser.shows("main.stale aside", &["8000->80/tcp", "Stateup", "DNS answer10.40.0.9"])
}

fn is_current(browser: &mut Browser) -> anyhow::Result<()> {
    browser.shows("header", &["No problems found"])?;
    browser.wait_until("!document.querySelector('.stale')")?;
    browser.shows("aside", &["8000->80/tcp", "Stateup", "DNS answer10.40.0.9"])
}

/// Starts an SSH server that accepts root with the host's own key.
fn start_sshd(host: &Arc<Host>) -> anyhow::Result<Daemon> {
    let script = r#"mkdir -p /run/sshd
        ssh-keygen -q -t ed25519 -N '' -f "$0/key"
        exec /usr/sbin/sshd -D -e -f /dev/null -h "$0/key" -o AuthorizedKeysFile="$0/key.pub" \
            -o StrictModes=no -o PasswordAuthentication=no"#;
    let sshd = Daemon::start(host, "sshd", &["sh", "-ec", script, &host.dir().to_string_lossy()])?;
    eventually(TIMEOUT, "sshd listens", || {
        ensure!(sshd.log().contains("Server listening"), "{}", sshd.log());
        Ok(())
    })?;
    Ok(sshd)
}

/// Runs the dashboard on `server` as its help suggests, and returns the client with the URL.
fn start_through_ssh(laptop: &Arc<Host>, server: &Host) -> anyhow::Result<(Daemon, String)> {
    let dir = server.dir().display();
    let script = format!(
        "exec ssh -F /dev/null -i {dir}/key -o IdentitiesOnly=yes -o IdentityAgent=none \
            -o UserKnownHostsFile={dir}/known_hosts -o StrictHostKeyChecking=accept-new \
            -tt -L 8480:127.0.0.1:8480 root@{} \
            'echo $$ >/run/dashboard.pid; exec {dir}/bin/weft dashboard --port 8480'",
        server.address()
    );
    let ssh = Daemon::start(laptop, "ssh", &["sh", "-c", &script])?;

    let address = eventually(TIMEOUT, "the dashboard prints its URL", || {
        let log = ssh.log();
        let url = log.split_whitespace().find(|word| word.starts_with("http://"));
        url.map(str::to_owned).with_context(|| log.clone())
    })?;
    Ok((ssh, address))
}

fn signal_dashboard(server: &Host, signal: &str) -> anyhow::Result<()> {
    server.sh(&format!("kill -{signal} $(cat /run/dashboard.pid)")).map(drop)
}
