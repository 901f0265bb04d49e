//! Runs `docs/getting-started.md` as printed, on hosts with systemd, SSH, Docker and a firewall, and
//! with real nginx, Prometheus and node-exporter.

use std::collections::BTreeSet;

use anyhow::ensure;
use weft_testbed::{Tutorial, eventually};

use super::tutorial::{TIMEOUT, follow, obstruct, page, provision};

#[test]
#[ignore = "needs nginx, Prometheus and a systemd image: run `make test-tutorial`"]
fn tutorial_balances_scrapes_and_restricts() -> anyhow::Result<()> {
    let mut site = Tutorial::prepare()?;
    provision(&mut site)?;
    obstruct(&site)?;
    site.sh(1, "weft/weft install")?;

    for block in page("getting-started.md")? {
        if block.language == "yaml" {
            site.sh(1, &format!("cat >prometheus.yml <<'END'\n{}\nEND", block.text))?;
            continue;
        }

        ensure!(!block.text.contains("--force"), "line {} needs --force", block.line);
        follow(&site, &block)?;

        if let Some(arguments) = block.text.strip_prefix("h1# weft network create ") {
            wait_for_network(&site, arguments)?;
        }
        if block.text.contains("weft policy deny") {
            both_replicas_serve_visitors(&site)?;
        }
    }

    site.sh(1, "weft status --all --wait 2m")?;
    site.finish();
    Ok(())
}

/// Waits until every Docker has the network that `weft network create` got as its first argument.
/// That happens while a reader moves to the next host.
fn wait_for_network(site: &Tutorial, arguments: &str) -> anyhow::Result<()> {
    let (network, _options) = arguments.split_once(' ').unwrap_or((arguments, ""));
    for index in 1..=3 {
        eventually(TIMEOUT, "the network arrives", || {
            site.sh(index, &format!("docker network inspect {network}"))
        })?;
    }
    Ok(())
}

/// Checks that every host's published port spreads an outside client's connections over two backends.
fn both_replicas_serve_visitors(site: &Tutorial) -> anyhow::Result<()> {
    for index in 1..=3 {
        let address = site.lab.host(index).address();
        let responses = site.lab.underlay_sh(&format!(
            "for request in $(seq 30); do curl -fsSI -m 10 --noproxy '*' {address}:8080; done"
        ))?;

        let backends: BTreeSet<_> =
            responses.lines().filter_map(|line| line.strip_prefix("X-Backend: ")).collect();
        ensure!(backends.len() == 2, "h{index} uses the backends {backends:?}");
    }
    Ok(())
}
