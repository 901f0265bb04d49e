//! Follows docs/getting-started.md with real Docker, Compose, Traefik, Miniflux, PostgreSQL and
//! Prometheus, then replaces a lost host.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Block, Host, Site, eventually, pace};

/// Prometheus rereads its targets once a minute.
const TIMEOUT: Duration = Duration::from_secs(150);

#[test]
#[ignore = "needs Traefik, Miniflux and pebble; run `make test-recipes`"]
fn tutorial_deploys_the_application_and_survives_a_lost_host() -> anyhow::Result<()> {
    let site = Site::prepare_tutorial()?;
    // The CA connects to a host whose own Traefik is a standby.
    site.point_name_at(site.lab.host(2))?;
    let query = follow_tutorial(&site)?;
    eventually(TIMEOUT, "all replicas are ready", || {
        pace(Duration::from_secs(1));
        let services = site.run(1, "weft service ls")?;
        let is_ready = |line: &str| line.starts_with("app ") && line.contains(" 3/3 ");
        ensure!(services.lines().any(is_ready), "{}", site.run(2, "docker compose logs -n 5 app")?);
        Ok(())
    })?;
    site.hosts().iter().try_for_each(|host| sign_in(&site, host))?;
    scrapes(&site, &query, &["h1", "h2", "h3"])?;

    let connect =
        |from, to| site.run(2, &format!("docker exec news-{from}-1 nc -w 2 {to} </dev/null"));
    connect("app", "db 5432")?;
    for (from, to) in [("traefik", "db 5432"), ("app", "traefik 8080")] {
        let error = connect(from, to).err().with_context(|| format!("{from} reaches {to}"))?;
        ensure!(format!("{error:#}").contains("timed out"), "{error:#}");
    }

    site.lab.host(3).power_off()?;
    site.hosts()[..2].iter().try_for_each(|host| sign_in(&site, host))?;
    site.run(1, "weft node rm h3")?;
    site.lab.join(5)?;
    site.run(5, "docker compose up -d")?;
    site.run(1, "weft status --all --wait 50s")?;
    sign_in(&site, site.lab.host(5))?;
    scrapes(&site, &query, &["h1", "h2", "h5"])?;

    // The new host takes over. The standby stops first, because a Traefik can miss its certificate
    // after two failovers in quick succession.
    for service in ["traefik", "app"] {
        for index in [2, 1] {
            site.run(index, &format!("docker compose stop {service}"))?;
        }
        sign_in(&site, site.lab.host(1))?;
    }
    site.finish();
    Ok(())
}

/// Runs each printed command once, and returns the last, which queries Prometheus.
///
/// Lab hosts have neither systemd nor SSH, so the lab starts and joins the agents. `make
/// test-install` runs those two steps with both.
fn follow_tutorial(site: &Site) -> anyhow::Result<String> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/getting-started.md");
    let (scripts, files): (Vec<_>, Vec<_>) =
        Block::read(&page)?.into_iter().partition(|block| block.language == "sh");
    let file = files.first().context("the tutorial has no Compose file")?;
    fs::write(site.lab.dir().join("work/compose.yaml"), &file.text)?;
    let mut last = String::new();
    for (index, command) in scripts.iter().flat_map(Block::commands) {
        if command.starts_with("weft node add ") {
            (2..=3).try_for_each(|index| site.lab.join(index))?;
            site.run(1, "weft status --all --wait 50s")?;
            continue;
        }
        if command.starts_with("weft up") {
            site.lab.form_cluster_of(1)?;
        }
        let output = site.run(index, &command)?;
        #[expect(clippy::print_stdout, reason = "a transcript for authors, with --nocapture")]
        {
            println!("h{index}# {command}\n{output}");
        }
        last = command;
    }
    Ok(last)
}

/// Authenticates over HTTPS through `host`, which needs the proxy, the application and its database.
fn sign_in(site: &Site, host: &Host) -> anyhow::Result<()> {
    let user = site.wait_for_body(host, "-u admin:admin-secret https://news.example.com/v1/me")?;
    ensure!(serde_json::from_str::<Value>(&user)?["username"] == "admin", "{user}");
    Ok(())
}

/// Waits until the agents that Prometheus scrapes successfully are exactly those of `nodes`.
fn scrapes(site: &Site, query: &str, nodes: &[&str]) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("Prometheus scrapes {nodes:?}"), || {
        pace(Duration::from_secs(1));
        let response: Value = serde_json::from_str(&site.run(1, query)?)?;
        let series = response["data"]["result"].as_array().context("no result")?;
        let up: BTreeMap<_, _> = series
            .iter()
            .map(|it| (it["metric"]["instance"].as_str(), it["value"][1].as_str()))
            .collect();
        ensure!(up == nodes.iter().map(|&node| (Some(node), Some("1"))).collect(), "{up:?}");
        Ok(())
    })
}
