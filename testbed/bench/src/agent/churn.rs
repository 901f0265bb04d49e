//! Benchmark of an agent's resource use after thousands of short-lived containers.
//!
//! Each cycle uses new names for a container, a policy and a service, as jobs and Compose projects
//! do. The agent keeps a bounded history of them, so only the second half of a run is judged. The
//! recorded flows and remembered names reach their limits much later, and are only printed.

use std::{
    fs,
    net::{IpAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_testbed::{Host, Lab, Question, eventually, in_network_namespace, items, pace, query};

use super::{Usage, agent_process, attach, in_parallel};
use crate::{
    call,
    report::{Figure, Target},
};

/// Check that an agent's memory, descriptors, kernel entries and state stop growing
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of cycles of an attach, a policy, a service, lookups and a connection
    #[arg(long, default_value_t = 5000)]
    cycles: usize,
}

#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn run(&Options { cycles }: &Options) -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    for (network, options) in [("app", ""), ("vault", "--encrypted")] {
        lab.create_network(&format!("{network} {options}"))?;
        lab.host(1).weft(&format!("policy deny {network} --to role=db"))?.ok()?;
        for host in lab.hosts() {
            let name = client(host, network);
            host.sh(&add_namespace(&name))?;
            attach(host, &name, json!({"network": network}))?;
        }
    }
    let mut held = Vec::new();
    for quarter in 0..4 {
        let range = cycles * quarter / 4..cycles * (quarter + 1) / 4;
        in_parallel(range.clone(), |n| cycle(&lab, n).with_context(|| format!("cycle {n}")))?;
        pace(AFTERMATH);
        let now = holdings(lab.host(1))?;
        let text = now.map(|(name, value)| format!("{name} {value}")).join(", ");
        println!("after {} cycles: {text}", range.end);
        held.push(now);
    }
    lab.finish();

    let judged =
        std::iter::zip(held[1], held[3]).filter(|((name, _), _)| !name.starts_with("history"));
    let figures = judged.map(|((name, half), (_, end))| Figure {
        name,
        value: end / half,
        unit: "x",
        target: Target::AtMost(MAX_GROWTH),
    });
    let missed = figures.inspect(|figure| println!("{figure}")).filter(|it| !it.met()).count();
    ensure!(missed == 0, "the agent's use of {missed} resources keeps growing");
    Ok(())
}

fn cycle(lab: &Lab, n: usize) -> anyhow::Result<()> {
    let (host, other) = (&lab.hosts()[n % 2], &lab.hosts()[1 - n % 2]);
    let network = ["app", "vault"][n / 2 % 2];
    let (job, service, client) = (format!("job{n}"), format!("svc{n}"), client(other, network));
    let policies = format!("networks/{network}/policies");
    let allow =
        json!({"action": "allow", "from": {"name": client}, "to": {"labels": {"job": job}}});
    let policy = call(host, "POST", &policies, &allow)?;
    let policy = policy.as_str().context("the response is not the policy's name")?;
    call(host, "POST", "services", &json!({"name": service, "network": network}))?;
    host.sh(&add_namespace(&job))?;
    let labels = json!({"role": "db", "job": job});
    let ip = attach(host, &job, json!({"network": network, "service": service, "labels": labels}))?;

    let listener = inside(host, &job, || Ok(TcpListener::bind((ip, 80))?))?;
    inside(other, &client, || {
        eventually(TIMEOUT, &format!("{job} resolves"), || {
            ensure!(resolve(&job)? == [ip], "the name has another address, or none");
            Ok(())
        })?;
        resolve(&format!("missing{n}.{network}.weft.internal"))?;
        eventually(TIMEOUT, &format!("{service} accepts a connection"), || {
            let vip = *resolve(&service)?.first().context("the name has no address")?;
            anyhow::Ok(TcpStream::connect_timeout(&(vip, 80).into(), RETRY)?)
        })
    })?;
    drop(listener);

    call(host, "DELETE", &format!("endpoints/{job}"), &Value::Null)?;
    host.sh(&format!("ip netns delete {job}"))?;
    call(host, "DELETE", &format!("services/{service}?network={network}"), &Value::Null)?;
    call(host, "DELETE", &format!("{policies}/{policy}"), &Value::Null).map(drop)
}

fn client(host: &Host, network: &str) -> String {
    format!("{}-{network}", host.name())
}

/// Returns a script that creates a network namespace. Concurrent `ip netns add` commands can hide
/// each other's mounts.
fn add_namespace(name: &str) -> String {
    format!("flock /run/lock/netns ip netns add {name}")
}

fn inside<T: Send>(
    host: &Host,
    name: &str,
    work: impl FnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    in_network_namespace(&host.root()?.join("run/netns").join(name), work)
}

fn resolve(name: &str) -> anyhow::Result<Vec<IpAddr>> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect("127.0.0.11:53")?;
    Ok(query(&socket, name, Question::A, TIMEOUT)?.addresses)
}

/// Returns the amount of each resource that the agent holds on `host`.
fn holdings(host: &Host) -> anyhow::Result<[(&'static str, f64); 8]> {
    let entries = |name| anyhow::Ok(fs::read_dir(agent_process(host)?.join(name))?.count() as f64);
    let Usage { kibibytes, file_kibibytes, .. } = Usage::of(host)?;
    let size = |options| {
        let command = format!("du -sk --apparent-size {options} /var/lib/weft | cut -f1");
        anyhow::Ok(host.sh(&command)?.parse::<f64>()?)
    };
    let (all, state) = (size("")?, size("--exclude flows.json --exclude names.json")?);
    let (mut nft, mut flows, mut others) = (0, 0, 0);
    for line in host.sh(KERNEL_ENTRIES)?.lines() {
        if !line.starts_with('{') {
            others += 1;
            continue;
        }
        for object in items(&serde_json::from_str::<Value>(line)?["nftables"]) {
            let elements =
                items(&object["set"]["elem"]).len() + items(&object["map"]["elem"]).len();
            if object["set"]["name"].as_str().is_some_and(|name| name.starts_with("flows-")) {
                flows += elements;
            } else {
                nft += 1 + elements;
            }
        }
    }
    Ok([
        ("memory_kib", kibibytes - file_kibibytes),
        ("descriptors", entries("fd")?),
        ("threads", entries("task")?),
        ("nft_entries", nft as f64),
        ("other_kernel_entries", f64::from(others)),
        ("state_kib", state),
        ("history_flows", flows as f64),
        ("history_kib", all - state),
    ])
}

/// Prints the ruleset of the host and of each network in one line, and a line for each other entry.
const KERNEL_ENTRIES: &str = r#"
list='nft -j list ruleset; ip -o link; ip route show table all; ip neighbour show nud all; bridge fdb'
sh -ec "$list"
for namespace in /run/netns/weft-*; do nsenter --net="$namespace" sh -ec "$list"; done
cat /proc/mounts
"#;

const MAX_GROWTH: f64 = 1.3;
const TIMEOUT: Duration = Duration::from_mins(1);
const RETRY: Duration = Duration::from_millis(200);
/// The time in which the agents finish the work of the last cycles.
const AFTERMATH: Duration = Duration::from_secs(10);
