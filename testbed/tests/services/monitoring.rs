//! Follows the monitoring guide with real Prometheus and node-exporter, on three hosts with firewalls
//! and a narrow link.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Tutorial, eventually};

use super::{
    prometheus::{IN_GRAFANA, Prometheus},
    tutorial::{MONITORING, TIMEOUT, block_with, follow, merge, obstruct, provision, scrapes},
};

const SERVICES_DOWN: &str = "Services without a ready backend";
/// The panels that are empty while nothing is wrong.
const FAULT_PANELS: [&str; 2] = ["Findings", "Firing alerts"];

/// Shortens the intervals, and removes the alerts' waiting times, which rules_test.yml covers.
const HURRY: &str = "cd /usr/local/share/weft/monitoring
    sed -i 's/15s/10s/; s/- url:.*/&\\n        refresh_interval: 10s/' stack/prometheus.yml
    sed -i '/^ *for:/d' rules.yml";

/// A project whose service `web` has one metric, and crashes when its server is killed.
const APPLICATION: &str = "services:
  web:
    image: prom/node-exporter:v1.9.1
    entrypoint: [sh, -c, 'echo orders 1 >/metrics; httpd -f & echo $$! >/pid; wait $$!']
    ports: ['127.0.0.1::80']
networks:
  default: {name: appnet, external: true}";

#[test]
#[ignore = "needs Prometheus, node-exporter and a systemd image: run `make test-tutorial`"]
fn stack_shows_the_cluster_and_alerts_on_failures() -> anyhow::Result<()> {
    let mut site = Tutorial::prepare()?;
    provision(&mut site)?;
    obstruct(&site)?;
    site.sh(1, "weft/weft install; weft up --open-firewall")?;
    site.sh(1, "weft node add --open-firewall root@h2 root@h3")?;
    start_applications(&site)?;
    follow_guide(&site)?;

    let panels = panels(&site)?;
    shows_a_healthy_cluster(&site, &panels)?;
    node_exporter_describes_the_host(&site)?;
    is_private(&site)?;
    reports_one_dead_service(&site, &panels)?;

    site.power_off(2)?;
    let prometheus = Prometheus::of_grafana(&site, 1)?;
    prometheus.wait_for(
        r#"ALERTS{alertname="WeftAgentDown"}"#,
        &["host", "alertstate"],
        "h2 firing 1",
    )?;
    prometheus.wait_for(r#"up{job="node"}"#, &["host"], "h1 1, h2 0, h3 1")?;
    prometheus.wait_for(&panels[SERVICES_DOWN], &[], "2")?;

    site.finish();
    Ok(())
}

/// Starts the projects shop on h2 and blog on h3, on a network that denies by default.
fn start_applications(site: &Tutorial) -> anyhow::Result<()> {
    site.sh(1, "weft network create appnet --docker --encrypted; weft policy deny appnet")?;
    site.sh(1, "weft policy deny appnet --to-cidr 0.0.0.0/0,::/0")?;

    let compose = merge(APPLICATION, &block_with(MONITORING, "prometheus.io/scrape")?.text);
    for (host, project) in [(2, "shop"), (3, "blog")] {
        eventually(TIMEOUT, "the network arrives", || {
            site.sh(host, "docker network inspect appnet")
        })?;
        site.sh(host, &format!("docker compose -p {project} -f - up -d <<'END'\n{compose}\nEND"))?;
    }
    Ok(())
}

fn follow_guide(site: &Tutorial) -> anyhow::Result<()> {
    site.sh(1, HURRY)?;
    let unset = site.sh(1, "cd /usr/local/share/weft/monitoring; ! docker compose config 2>&1")?;
    ensure!(unset.contains("GRAFANA_PASSWORD"), "{unset}");

    follow(site, &block_with(MONITORING, "--place node-exporter")?)?;
    follow(site, &block_with(MONITORING, "deny monitornet")?)?;

    let compose = site.sh(1, "cat monitoring/compose.yaml")?;
    let compose = merge(&compose, &block_with(MONITORING, "external: true")?.text);
    site.sh(1, &format!("cat >monitoring/compose.yaml <<'END'\n{compose}\nEND"))?;
    for text in ["allow appnet", "--to-cidr", "promtool"] {
        follow(site, &block_with(MONITORING, text)?)?;
    }

    // The guide's policy opens only the shop, so the blog needs its own.
    let prometheus = Prometheus::of_grafana(site, 1)?;
    prometheus.wait_for(r#"up{job="containers"}"#, &["project"], "blog 0, shop 1")?;
    site.sh(1, "weft policy allow appnet --from prometheus.monitoring --to web.blog --port 80")?;
    Ok(())
}

/// Returns the query of each panel by its title, from the dashboards that Grafana would load.
fn panels(site: &Tutorial) -> anyhow::Result<BTreeMap<String, String>> {
    let provider = "/etc/grafana/provisioning/dashboards/weft.yml";
    let directory = site.sh(1, &format!("{IN_GRAFANA} sed -n 's/^ *path: //p' {provider}"))?;
    let files = site.sh(1, &format!("{IN_GRAFANA} sh -c 'cat {directory}/*.json'"))?;

    let mut panels = BTreeMap::new();
    for dashboard in serde_json::Deserializer::from_str(&files).into_iter::<Value>() {
        for panel in dashboard?["panels"].as_array().context("no panels")? {
            let title = panel["title"].as_str().context("no title")?;
            ensure!(panel["targets"][1].is_null(), "{title} has a second query");

            let query = panel["targets"][0]["expr"].as_str().context("no query")?;
            let query = query.replace("$instance", ".*").replace("$network", ".*");
            panels.insert(title.to_owned(), query.replace("$__rate_interval", "1m"));
        }
    }
    Ok(panels)
}

fn shows_a_healthy_cluster(
    site: &Tutorial,
    panels: &BTreeMap<String, String>,
) -> anyhow::Result<()> {
    site.sh(1, "weft status --all --wait 2m")?;
    scrapes(site, [1, 2, 3])?;

    let prometheus = Prometheus::of_grafana(site, 1)?;
    prometheus.wait_for(
        "orders",
        &["host", "project", "service"],
        "h2 shop web 1, h3 blog web 1",
    )?;
    prometheus.wait_for(&panels[SERVICES_DOWN], &[], "0")?;
    prometheus.wait_for(r#"ALERTS{severity="critical"}"#, &["alertname", "id"], "")?;

    for (title, query) in panels {
        if !FAULT_PANELS.contains(&title.as_str()) {
            has_data(&prometheus, query)?;
        }
    }
    Ok(())
}

/// Checks the reference's table: only the host has docker0 and Docker's own file system.
fn node_exporter_describes_the_host(site: &Tutorial) -> anyhow::Result<()> {
    let prometheus = Prometheus::of_grafana(site, 1)?;
    prometheus.wait_for(r#"count(node_network_up{device="docker0"})"#, &[], "3")?;
    prometheus.wait_for(
        r#"count(node_filesystem_size_bytes{mountpoint="/var/lib/docker"})"#,
        &[],
        "3",
    )?;
    prometheus.wait_for(r#"count(node_network_receive_bytes_total{device="docker0"})"#, &[], "")
}

fn is_private(site: &Tutorial) -> anyhow::Result<()> {
    site.sh(1, "curl -fsS http://127.0.0.1:3000/dashboards/weft.json")?;
    for port in [3000, 9090, 9100, 9480] {
        // A host's firewall admits its own requests, so it cannot hide an open port from this one.
        site.sh(1, &format!("! curl -sm 3 http://{}:{port}/", site.lab.host(1).address()))?;
    }

    // Even where a policy allows the connection, Prometheus does not listen.
    site.sh(1, "weft policy allow appnet --to prometheus")?;
    let request = "docker exec shop-web-1 timeout 5 wget -qO-";
    eventually(TIMEOUT, "Prometheus refuses an application", || {
        site.sh(2, &format!("{request} prometheus:9090/-/ready 2>&1 | grep refused"))
    })?;
    site.sh(2, &format!("{request} metrics.weft.internal:9480/metrics 2>&1 | grep 'bad address'"))?;
    Ok(())
}

/// Crashes the blog's `web`, while the shop's keeps running.
fn reports_one_dead_service(
    site: &Tutorial,
    panels: &BTreeMap<String, String>,
) -> anyhow::Result<()> {
    site.sh(3, "docker exec -d blog-web-1 sh -c 'kill -KILL $(cat /pid)'")?;

    let prometheus = Prometheus::of_grafana(site, 1)?;
    let labels = ["alertname", "instance", "alertstate"];
    prometheus.wait_for(r#"ALERTS{id="service-down"}"#, &labels, "WeftError h3 firing 1")?;
    prometheus.wait_for(&panels[SERVICES_DOWN], &[], "1")?;
    FAULT_PANELS.into_iter().try_for_each(|title| has_data(&prometheus, &panels[title]))
}

fn has_data(prometheus: &Prometheus<'_>, query: &str) -> anyhow::Result<()> {
    prometheus.wait_for(&format!("group({query})"), &[], "1")
}
