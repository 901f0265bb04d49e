//! The network option `--metrics`.

use std::{fs, net::TcpListener, time::Duration};

use anyhow::ensure;
use weft_testbed::{Container, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);
const LISTENER: &str = "10.40.0.1:9480";

#[test]
fn only_the_networks_containers_read_metrics_and_targets() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).behind_nat(2, Duration::from_secs(25)).build()?;
    lab.form_cluster()?;
    let host = lab.host(1);
    lab.create_network("monitornet --subnet 10.40.0.0/24 --encrypted --metrics")?;
    lab.create_network("appnet")?;
    host.weft("policy deny monitornet")?.ok()?;

    let scraper = host.container("scraper")?;
    scraper.attach("monitornet", "")?;
    let web = host.container("web")?;
    web.attach("appnet", "--label prometheus.io/scrape=true")?;

    reads(&scraper, "/metrics/h2", "weft_gossip_nodes")?;
    reads(&scraper, "/v1/sd/prometheus?role=agent&relay=true", "/metrics/h2")?;
    ensure!(scraper.sh("dig +short @127.0.0.11 metrics.weft.internal")? == "10.40.0.1");
    for path in ["/v1/status", "/v1/ready", "/v1/nodes/h2/status"] {
        let status =
            scraper.sh(&format!("curl -s --noproxy '*' -w '%{{http_code}}' {LISTENER}{path}"))?;
        ensure!(status == "404", "{path} returned {status}");
    }

    // The targets follow the scraper's networks.
    reads(&scraper, "/v1/sd/prometheus?role=container", "[]")?;
    scraper.attach("appnet", "")?;
    reads(&scraper, "/v1/sd/prometheus?role=container", "appnet")?;

    // The host's own route to the listener must not serve its other containers.
    host.weft("expose monitornet")?.ok()?;
    eventually(TIMEOUT, "the exposed host reads the metrics", || host.sh(&request("/metrics")))?;
    ensure!(web.sh(&request("/metrics")).is_err(), "another network reads the metrics");
    ensure!(web.sh("dig +short @127.0.0.11 metrics.weft.internal")?.is_empty());

    lab.finish();
    Ok(())
}

#[test]
fn listener_follows_the_setting() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("monitornet --subnet 10.40.0.0/24 --internal")?;
    let scraper = host.container("scraper")?;
    scraper.attach("monitornet", "")?;
    ensure!(scraper.sh(&request("/metrics")).is_err(), "the option is on by default");

    let namespace = host.sh("for name in $(ls /run/netns); do ip -n $name address | grep -q 10.40.0.1/ && echo $name; done; true")?;
    let namespace = host.root()?.join("run/netns").join(namespace);
    let occupant =
        weft_testbed::in_network_namespace(&namespace, || Ok(TcpListener::bind(LISTENER)?))?;
    host.weft("network update monitornet --metrics")?.ok()?;
    eventually(TIMEOUT, "the taken port is reported", || host.finding("port-taken", &[LISTENER]))?;
    drop(occupant);
    reads(&scraper, "/metrics", "weft_networks")?;
    ensure!(host.weft_json("network inspect monitornet")?[0]["Weft"]["metrics"] == true);

    let file = host.dir().join("cluster.toml");
    fs::write(&file, host.weft("export")?.ok()?)?;
    host.weft("network update monitornet --no-metrics")?.ok()?;
    eventually(TIMEOUT, "the listener closes", || {
        scraper.sh(&format!("! {}", request("/metrics")))
    })?;

    host.weft(&format!("apply -f {}", file.display()))?.ok()?;
    host.stop_agent(Stop::Gracefully)?;
    host.start_agent()?;
    reads(&scraper, "/metrics", "weft_networks")?;

    let refused = host.weft("network create lan -d macvlan --subnet 10.41.0.0/24 --metrics")?;
    ensure!(refused.stderr.contains("cannot serve metrics"), "{refused}");
    ensure!(host.weft("network inspect lan")?.code != 0, "the refused network exists");

    lab.finish();
    Ok(())
}

fn reads(container: &Container, path: &str, expected: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{path} has {expected}"), || {
        let body = container.sh(&request(path))?;
        ensure!(body.contains(expected), "{body}");
        Ok(())
    })
}

fn request(path: &str) -> String {
    format!("curl -fsS -m 3 --noproxy '*' '{LISTENER}{path}'")
}
