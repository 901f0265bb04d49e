//! Service health checks that run the container's own Podman health check.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Engine as _, Host, Lab, Podman, eventually};

const PLAIN: &str = include_str!("../../../deploy/cni/weft.conflist");
const TIMEOUT: Duration = Duration::from_mins(1);
/// Without systemd, Podman has no timer for health checks, so weft runs them at its own interval.
const CHECK: &str = "--health-interval disable --health-cmd";

/// Uses the locally installed Podman, and attaches its containers with the labels that weft's
/// netavark plugin would set.
#[test]
fn podman_health_check_sets_backend_state() -> anyhow::Result<()> {
    let lab = lab()?;
    lab.create_network("db --subnet 10.41.0.0/24")?;
    let db = PLAIN.replace("\"app\"", "\"db\"");
    let podman = Podman::start(&lab, 1, &[("db.conflist", &db)])?;
    podman.install()?;
    for (name, options) in [("bare", String::new()), ("web", format!("{CHECK} /check"))] {
        podman.container(name, &format!("--network db {options}"))?;
        let found = podman.run(&format!("inspect -f {{{{.Id}}}}/{{{{.State.Pid}}}} {name}"))?;
        let (id, pid) =
            found.trim().split_once('/').context("unexpected `podman inspect` output")?;
        let labels = format!("--label weft.engine=podman --label weft.engine.container={id}");
        let options = format!("--network app --name {name} --service web {labels}");
        lab.host(1).weft(&format!("attach {pid} {options}"))?.ok()?;
    }
    check_health_is_followed(&lab, &podman)
}

#[test]
fn crash_is_an_outage_and_a_stop_is_not() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let (podman, host) = (Podman::start(&lab, 1, &[("app.conflist", PLAIN)])?, lab.host(1));
    podman.install()?;
    podman.container("web", "--network app --label weft.service=web")?;
    podman.run("stop -t 0 web")?;
    for (name, end) in [("stopped", "stop"), ("removed", "rm -f")] {
        let options = format!("--rm --network app --label weft.service={name} --stop-signal HUP");
        podman.try_container(name, &options, "timeout 1d sleep 1d")?.ok()?;
        podman.run(&format!("{end} {name}"))?;
    }
    podman.try_container("db", "--network app --label weft.service=db", "false")?.ok()?;
    let words = ["db exited with status 1", "podman logs db"];
    eventually(TIMEOUT, "the crash is reported", || host.finding("service-down", &words))?;
    ensure!(host.findings("service-down")?.len() == 1, "{}", host.status()?);
    host.weft("detach db")?.ok()?;
    podman
        .try_container(
            "cache",
            "--rm --network app --label weft.service=cache",
            "timeout --preserve-status -s ABRT 2 sleep 9",
        )?
        .ok()?;
    eventually(TIMEOUT, "the removed container is reported", || {
        host.finding("service-down", &["cache exited"])
    })?;
    host.weft("detach cache")?.ok()?;
    host.weft("status --wait 60s")?.ok()?;
    lab.finish();
    Ok(())
}

/// Uses Podman 5 from a Debian 13 root file system. Run with `make test-engines-next`.
#[test]
#[ignore = "needs WEFT_ENGINES_TREE: run `make test-engines-next`"]
fn netavark_health_check_sets_backend_state() -> anyhow::Result<()> {
    let tree = std::env::var_os("WEFT_ENGINES_TREE").context("WEFT_ENGINES_TREE is not set")?;
    let lab = lab()?;
    let podman = Podman::start_in(&PathBuf::from(tree), &lab, 1)?;
    podman.install()?;
    podman.run("network create -d weft app")?;
    podman.container("web", &format!("--network app {CHECK} /check"))?;
    podman.container("bare", "--network app --network-alias web")?;
    check_health_is_followed(&lab, &podman)
}

fn lab() -> anyhow::Result<Lab> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let check =
        "--check engine --check-interval 1s --check-timeout 30s --check-rise 1 --check-fall 1";
    lab.host(2).weft(&format!("service create web --network app --vip none {check}"))?.ok()?;
    Ok(lab)
}

/// Checks that both hosts follow the health check of `web`. `bare` has no health check and is
/// unhealthy.
fn check_health_is_followed(lab: &Lab, podman: &Podman) -> anyhow::Result<()> {
    for host in lab.hosts() {
        wait_for_state(host, "web", "unhealthy", "failed with")?;
        wait_for_state(host, "bare", "unhealthy", "no defined healthcheck")?;
    }
    let script =
        |status| format!("printf '#!/bin/sh\\nexit {status}\\n' >/check; chmod 755 /check");
    for (status, state) in [(0, "ready"), (1, "unhealthy"), (0, "ready")] {
        podman.sh("web", &script(status))?;
        for host in lab.hosts() {
            wait_for_state(host, "web", state, "")?;
        }
    }
    podman.run("pause web")?;
    wait_for_state(lab.host(2), "web", "unhealthy", "")?;
    podman.run("unpause web")?;
    wait_for_state(lab.host(2), "web", "ready", "")
}

/// Waits until `host` reports the backend `name` in `state`, with `words` in its reason.
fn wait_for_state(host: &Host, name: &str, state: &str, words: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{} reports {name} as {state}", host.name()), || {
        let found = host.weft_json("service inspect web")?;
        let backends =
            found[0]["backends"].as_array().context("the service has no `backends` array")?;
        let backend = backends.iter().find(|backend| backend["name"] == name);
        let backend = backend.with_context(|| format!("no backend {name} in {found}"))?;
        let reason = backend.get("reason").and_then(Value::as_str).unwrap_or_default();
        ensure!(backend["state"] == state && reason.contains(words), "{backend}");
        Ok::<_, anyhow::Error>(())
    })
}
