//! The `make demo` walkthrough: follows one container's record to another of three simulated hosts.
//! It then deploys a site, balances its visitors through a host's failure, and scrapes it. It runs the
//! commands as a user would, and checks their results.

pub(crate) mod ingress;
mod mechanism;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Capture, Host, Lab, eventually};

/// Runs the demo, printing the main commands and their results. With `keep`, the lab stays up afterwards.
pub(crate) fn run(keep: bool) -> anyhow::Result<()> {
    let start = Instant::now();
    let lab = Lab::builder().hosts(3).build()?;

    make_cluster(&lab)?;
    mechanism::run(&lab)?;
    deploy_site(&lab)?;
    publish_site(&lab)?;
    show_monitoring(lab.host(1))?;
    fail_host(&lab)?;

    if keep { keep_running(lab) } else { take_down(lab, start) }
}

fn make_cluster(lab: &Lab) -> anyhow::Result<()> {
    title("Join three simulated hosts into a cluster");
    let first = lab.host(1);
    weft(first, &format!("init --name h1 --advertise {}", first.address()))?;
    first.start_agent()?;

    for host in &lab.hosts()[1..] {
        let token = first.weft("token create")?.ok()?;
        weft(host, &format!("join {token} --name {} --advertise {}", host.name(), host.address()))?;
        host.start_agent()?;
    }

    lab.wait_all_alive(TIMEOUT)?;
    show(weft(first, "nodes")?.lines());
    Ok(())
}

fn deploy_site(lab: &Lab) -> anyhow::Result<()> {
    title("Deployment: run a site on two hosts, on an encrypted network");
    let first = lab.host(1);
    weft(first, "network create shop --encrypted")?;
    for host in &lab.hosts()[1..] {
        start_replica(host)?;
    }

    let file = lab.dir().join("demo.pcap");
    let capture = Capture::start(&lab.underlay_namespace(), "p1", "udp or tcp", file)?;
    let fetch = "weft run --network shop --name client -- curl -sm 5 http://web-h2";
    show(until_it_prints(first, fetch, "Hello from h2")?.lines());

    let recording = capture.record()?;
    let readable = recording.holding(b"Hello from");
    let captured = recording.packets().len();
    line(&format!("On the wire, that page is readable in {readable} of {captured} packets."));
    ensure!(captured > 0 && readable == 0, "the capture does not show encryption");
    Ok(())
}

/// Starts a web server whose page names its host.
fn start_replica(host: &Host) -> anyhow::Result<()> {
    let name = host.name();
    host.sh(&format!(
        "mkdir -p /run/site && cd /run/site && echo Hello from {name} >index.html && \
         echo shop_orders_total 0 >metrics"
    ))?;
    eventually(TIMEOUT, "the host lists the network", || host.weft("network inspect shop")?.ok())?;

    let options =
        format!("--network shop --name web-{name} --service web --label weft.scrape=true");
    weft(host, &format!("run -d {options} -- busybox httpd -fh /run/site"))?;
    Ok(())
}

fn publish_site(lab: &Lab) -> anyhow::Result<()> {
    title("Load balancing: publish it on every host");
    let first = lab.host(1);
    weft(first, "service create web --network shop --port 80 --check http:80/")?;
    weft(first, "publish web 8080:80")?;

    show(until_it_prints(first, "weft service ls", "2/2")?.lines());
    visit(lab, &["h2", "h3"])
}

fn show_monitoring(host: &Host) -> anyhow::Result<()> {
    title("Scraping: every agent serves its metrics, and the cluster's targets for Prometheus");
    show_ready_backends(host, 2)?;

    let discovery = until_it_prints(
        host,
        &format!("curl -s '{METRICS}/v1/sd/prometheus?role=container'"),
        "web-h3",
    )?;
    let groups: Vec<Value> = serde_json::from_str(&discovery)?;
    ensure!(groups.len() == 2, "expected both replicas as targets: {discovery}");
    for group in groups {
        let address = group["targets"][0].as_str().context("a target has no address")?;
        let labels = &group["labels"];
        line(&format!(
            "   {address} container={} host={}",
            labels["__meta_weft_container"], labels["__meta_weft_host"]
        ));
    }
    Ok(())
}

fn fail_host(lab: &Lab) -> anyhow::Result<()> {
    title("Failure: h3 loses power, and the site stays up");
    let first = lab.host(1);
    lab.host(3).power_off()?;

    show(until_it_prints(first, "weft service ls", "1/2")?.lines());
    visit(lab, &["h2"])?;
    show_ready_backends(first, 1)
}

/// Visits h1 from outside the cluster, until all of a series of requests succeed and exactly the
/// `expected` hosts serve them.
fn visit(lab: &Lab, expected: &[&str]) -> anyhow::Result<()> {
    let url = format!("http://{}:8080", lab.host(1).address());
    let script = format!("for n in $(seq 20); do curl -sm 5 {url} || exit; done");
    line(&format!("visitor$ {script}"));

    eventually(TIMEOUT, "the ready replicas share the visits", || {
        let pages = lab.underlay_sh(&script)?;
        let mut counts = BTreeMap::<&str, usize>::new();
        for page in pages.lines() {
            *counts.entry(page.trim_start_matches("Hello from ")).or_default() += 1;
        }
        ensure!(counts.keys().eq(expected), "{counts:?}");

        for (host, count) in counts {
            line(&format!("   {count} times: Hello from {host}"));
        }
        Ok(())
    })
}

fn show_ready_backends(host: &Host, count: usize) -> anyhow::Result<()> {
    let script = format!("curl -s {METRICS}/metrics | grep 'weft_service_backends.*\"ready\"'");
    show(until_it_prints(host, &script, &format!("}} {count}"))?.lines());
    Ok(())
}

/// Prints `script`, and repeats it on `host` until its output contains `expected`.
fn until_it_prints(host: &Host, script: &str, expected: &str) -> anyhow::Result<String> {
    line(&format!("{}# {script}", host.name()));
    eventually(TIMEOUT, &format!("the output contains `{expected}`"), || {
        let output = host.sh(script)?;
        ensure!(output.contains(expected), "{output}");
        Ok(output)
    })
}

fn keep_running(lab: Lab) -> anyhow::Result<()> {
    title("The lab is still running, and h3 is back");
    lab.power_on(3)?;
    lab.host(3).start_agent()?;
    start_replica(lab.host(3))?;

    for host in lab.hosts() {
        line(&format!("open a shell on {}:  {}", host.name(), host.enter_script().display()));
    }
    line("commands to try:     weft ps, weft nodes, weft service inspect web, ip netns");
    line("remove the lab:      make sweep");
    lab.keep()
}

fn take_down(lab: Lab, start: Instant) -> anyhow::Result<()> {
    let dir: PathBuf = lab.dir().to_owned();
    lab.finish();
    ensure!(!dir.exists(), "failed to remove {}", dir.display());
    title(&format!("Done in {:.1} s. The lab has been removed", start.elapsed().as_secs_f64()));
    Ok(())
}

/// Prints `weft ARGS`, runs it on a host, and returns its output.
fn weft(host: &Host, args: &str) -> anyhow::Result<String> {
    line(&format!("{}# weft {}", host.name(), shortened(args)));
    host.weft(args)?.ok()
}

fn show<'a>(output: impl Iterator<Item = &'a str>) {
    output.for_each(|text| line(&format!("   {text}")));
}

/// Truncates words longer than 30 characters, such as join tokens, for display.
fn shortened(text: &str) -> String {
    let shorten = |word: &str| match word.char_indices().nth(30) {
        Some((end, _)) => format!("{}…", &word[..end]),
        None => word.to_owned(),
    };
    text.split(' ').map(shorten).collect::<Vec<_>>().join(" ")
}

fn title(text: &str) {
    line("");
    line(&format!("== {text}"));
}

#[expect(clippy::print_stdout, reason = "the demo prints to the terminal")]
fn line(text: &str) {
    println!("{text}");
}

const TIMEOUT: Duration = Duration::from_mins(1);
const METRICS: &str = "127.0.0.1:9480";
