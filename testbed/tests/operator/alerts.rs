//! Evaluates the shipped alerts in Prometheus, against real agents. Run with `make test-alerts`.

use std::{collections::BTreeSet, fs, net::UdpSocket, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Daemon, Host, Lab, Stop, eventually, holds_for, pace};

const RULES: &str = include_str!("../../../deploy/monitoring/rules.yml");
const SCRAPE: &str = include_str!("../../../deploy/monitoring/prometheus.yml");
const TIMEOUT: Duration = Duration::from_secs(90);

#[test]
#[ignore = "takes about a minute: run `make test-alerts`"]
fn every_alert_fires_for_its_fault_and_not_before() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let [one, two, three] = [1, 2, 3].map(|index| lab.host(index));
    for host in lab.hosts() {
        host.configure("dns_upstream = ['127.0.0.9']")?;
    }
    lab.form_cluster_of(2)?;
    // The lab's own parent of an agent would stay suspended after the agent gets SIGSTOP.
    two.stop_agent(Stop::Gracefully)?;
    let start =
        format!("weft agent --config {}/weft.toml & echo $! >/run/pid; wait", two.dir().display());
    let _second_agent = Daemon::start(two, "second", &["sh", "-c", &start])?;
    eventually(TIMEOUT, "the agent on h2 responds", || two.weft("nodes")?.ok())?;
    one.weft("network create roomy --subnet 10.40.0.0/24")?.ok()?;
    one.weft("network create small --subnet 10.41.0.0/29")?.ok()?;
    let run = |host: &Host, network: &str, count: usize| {
        host.sh(&format!(
            "for n in $(seq {count}); do
               weft run --network {network} --name {}-$n -d -- sleep 600
             done",
            host.name()
        ))
    };
    // This fills h2's address block, but not the subnet.
    run(two, "roomy", 8)?;
    let client = one.container("client")?;
    client.attach("roomy", "")?;

    // rules_test.yml covers the waiting times, so remove them here.
    let rules = RULES.lines().filter(|line| !line.trim_start().starts_with("for:"));
    let dir = one.dir().display();
    fs::write(one.dir().join("rules.yml"), rules.collect::<Vec<_>>().join("\n"))?;
    // The files add h3, which will be in another cluster, and a node-exporter.
    let configuration = format!(
        "global: {{evaluation_interval: 1s}}\nrule_files: [rules.yml]\n\
         {}        refresh_interval: 1s\n    file_sd_configs: [{{files: [targets.json]}}]\n  \
         - {{job_name: node, scrape_interval: 1s, file_sd_configs: [{{files: [nodes.json]}}]}}\n",
        SCRAPE.replace("15s", "1s")
    );
    fs::write(one.dir().join("prometheus.yml"), configuration)?;
    fs::write(one.dir().join("targets.json"), "[]")?;
    fs::write(one.dir().join("nodes.json"), "[]")?;
    let command = format!(
        "cd {dir}; exec prometheus --config.file=prometheus.yml \
                           --storage.tsdb.path=tsdb --web.listen-address=127.0.0.1:9090"
    );
    let prometheus = Daemon::start(one, "prometheus", &["sh", "-c", &command])?;
    eventually(TIMEOUT, "both agents are scraped and no alert fires", || {
        ensure!(query(one, "weft_ipam_subnet_addresses{network='roomy'}")?.len() == 2);
        is_quiet(one)
    })?;
    holds_for(Duration::from_secs(3), "no alert fires", || is_quiet(one))?;

    let mut tested = BTreeSet::new();
    // Repeats `provoke` until the alert `name` fires with `labels`.
    let mut expect =
        |name: &'static str, labels: &str, provoke: &dyn Fn() -> anyhow::Result<()>| {
            tested.insert(name);
            eventually(TIMEOUT, &format!("{name} fires"), || {
                provoke()?;
                pace(Duration::from_millis(200));
                let firing = query(one, &format!("ALERTS{{alertname='{name}',{labels}}}"))?;
                ensure!(firing.len() == 1, "{:?}", query(one, "ALERTS")?);
                Ok(())
            })
        };
    let wait = || Ok(());
    let (first, second) = ("instance='h1'", "instance='h2'");

    run(one, "small", 5)?;
    expect("WeftAddressesRunOut", "network='small'", &wait)?;
    let others = query(one, "ALERTS{network!='small'}")?;
    ensure!(others.is_empty(), "a full subnet also raised {others:?}");

    two.weft("drain h2")?.ok()?;
    expect("WeftWarning", "id='host-drained'", &wait)?;

    let server = one.container("server")?;
    let address = server.attach("roomy", "")?.ips().next().context("the server has no address")?;
    one.weft("policy deny roomy --to server")?.ok()?;
    let denied = client.inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    let send = || Ok(denied.send_to(b"x", (address, 8125)).map(drop)?);
    // A flow that began before the policy applied would stay allowed.
    eventually(TIMEOUT, "the denied packets are counted", || {
        client.inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?.send_to(b"x", (address, 8125))?))?;
        ensure!(query(one, "weft_policy_denied_packets_total{network='roomy'} > 0")?.len() == 1);
        Ok(())
    })?;
    expect("WeftConnectionsDenied", first, &send)?;

    // The upstream server never responds, so the client's queries pile up.
    let _upstream = one.inside(|| Ok(UdpSocket::bind("127.0.0.9:53")?))?;
    let socket = client.inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    let question = b"\x00\x01\x01\0\0\x01\0\0\0\0\0\0\x03www\x07example\0\0\x01\0\x01";
    expect("WeftNamesRefused", first, &|| {
        for _ in 0..20 {
            (0..50).try_for_each(|_| socket.send_to(question, "127.0.0.11:53").map(drop))?;
            pace(Duration::from_millis(10));
        }
        Ok(())
    })?;

    let stall = "kill -STOP $(cat /run/pid); sleep 2.5; kill -CONT $(cat /run/pid); sleep 1";
    expect("WeftAgentStalls", second, &|| two.sh(stall).map(drop))?;

    two.sh("kill -KILL $(cat /run/pid)")?;
    expect("WeftAgentDown", second, &wait)?;
    expect("WeftError", "id='agent-unreachable'", &wait)?;

    // h3 forms its own cluster with a clock that is 25 days behind.
    let past = "export LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1)
        export FAKETIME=-25d FAKETIME_DONT_FAKE_MONOTONIC=1
        weft init; exec weft agent --metrics 0.0.0.0:9480";
    let _agent = Daemon::start(three, "agent", &["sh", "-c", past])?;
    let third = format!("{}:9480", three.address());
    fs::write(one.dir().join("targets.json"), format!("[{{\"targets\": [\"{third}\"]}}]"))?;
    expect("WeftCertificateEnds", &format!("instance='{third}'"), &wait)?;
    ensure!(query(one, "ALERTS{alertname='WeftCertificateEnds'}")?.len() == 1);

    // Give node-exporter a small disk of its own, so that the build machine's do not matter.
    one.sh(&format!(
        "cd {dir}; truncate -s 16M disk.img; mkfs.ext4 -q disk.img
         mount --mkdir -o loop disk.img /run/disk"
    ))?;
    let exporter = "exec prometheus-node-exporter --web.listen-address=127.0.0.1:9100 \
        --collector.disable-defaults --collector.filesystem \
        --collector.filesystem.mount-points-exclude='^/($|[^r]|r[^u])'";
    let _exporter = Daemon::start(one, "node-exporter", &["sh", "-c", exporter])?;
    fs::write(one.dir().join("nodes.json"), r#"[{"targets": ["127.0.0.1:9100"]}]"#)?;
    eventually(TIMEOUT, "the empty disk raises no alert", || {
        ensure!(query(one, "node_filesystem_avail_bytes{mountpoint='/run/disk'}")?.len() == 1);
        ensure!(query(one, "ALERTS{alertname=~'WeftDiskFillsUp|WeftNoTargets'}")?.is_empty());
        Ok(())
    })?;
    one.sh("! cat /dev/zero >/run/disk/filler")?;
    expect("WeftDiskFillsUp", "instance='127.0.0.1:9100'", &wait)?;

    // Prometheus restarts while the agent that lists its targets is down.
    drop(prometheus);
    one.stop_agent(Stop::Gracefully)?;
    fs::write(one.dir().join("targets.json"), "[]")?;
    let command = command.replace("=tsdb", "=second-tsdb");
    let _prometheus = Daemon::start(one, "second-prometheus", &["sh", "-c", &command])?;
    expect("WeftNoTargets", "job='weft'", &wait)?;

    let shipped = RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    ensure!(tested == shipped.collect(), "rules.yml has other alerts than {tested:?}");
    lab.finish();
    Ok(())
}

fn is_quiet(prometheus: &Host) -> anyhow::Result<()> {
    let firing = query(prometheus, "ALERTS")?;
    ensure!(firing.is_empty(), "{firing:?}");
    Ok(())
}

fn query(prometheus: &Host, expression: &str) -> anyhow::Result<Vec<Value>> {
    let (url, query) = ("http://127.0.0.1:9090/api/v1/query", format!("query={expression}"));
    let text = prometheus.exec(&["curl", "-fsS", url, "--data-urlencode", &query])?.ok()?;
    let response: Value = serde_json::from_str(&text)?;
    response["data"]["result"].as_array().cloned().with_context(|| text)
}
