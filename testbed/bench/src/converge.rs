//! Benchmark of attach latency, and of the time until other hosts reach a new container.

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use serde_json::json;
use weft_testbed::{Container, Host, Lab, Pinger, Question, api_call, query};

use crate::report::{Figure, Target, percentile};

/// Measures the time from an attach until another host resolves and reaches the container.
#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn run() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    let mut scenario = AttachScenario::new(&lab)?;
    let samples = (0..ATTACHES).map(|_| scenario.measure()).collect::<anyhow::Result<Vec<_>>>()?;

    println!("{ATTACHES} attaches on h1 and h3, observed from a container on h2");
    println!("milliseconds after attach returned   p50       p99       slowest");
    for (what, values) in [
        ("name resolved", milliseconds(&samples, |sample| sample.resolved)),
        ("first ping reply", milliseconds(&samples, |sample| sample.reached)),
        ("duration of the attach", milliseconds(&samples, |sample| sample.attach)),
    ] {
        let [p50, p99, slowest] = [50.0, 99.0, 100.0].map(|rank| percentile(&values, rank));
        println!("{what:<36} {p50:<9.2} {p99:<9.2} {slowest:.2}");
    }
    let commands = scenario.commands()?;
    let _extra = scenario.attach_extra(EXTRA_CONTAINERS)?;
    let crowded = (0..ATTACHES).map(|_| scenario.measure()).collect::<anyhow::Result<Vec<_>>>()?;

    let attach = percentile(&milliseconds(&crowded, |sample| sample.attach), 50.0);
    println!("an attach beside {EXTRA_CONTAINERS} containers: {attach:.1} ms");
    for (command, time) in commands {
        println!("{command}: {time:.1} ms");
    }
    let reached = milliseconds(&samples, |sample| sample.reached);
    let figures = [("converge_p50", 50.0), ("converge_p99", 99.0)].map(|(name, rank)| Figure {
        name,
        value: percentile(&reached, rank),
        unit: "ms",
        target: Target::AtMost(50.0),
    });
    lab.finish();
    super::check(&figures)
}

/// The duration of one attach, and the delays until the container was resolvable and reachable.
#[derive(Clone, Copy, Debug)]
struct Sample {
    attach: Duration,
    resolved: Duration,
    reached: Duration,
}

/// A network with an observer container on host 2, and containers to attach on hosts 1 and 3.
#[derive(Debug)]
struct AttachScenario {
    observer: Container,
    resolver: UdpSocket,
    runners: Vec<(Arc<Host>, Container)>,
    turn: usize,
}

impl AttachScenario {
    fn new(lab: &Lab) -> anyhow::Result<Self> {
        lab.create_network(&format!("{NETWORK} --subnet 10.46.0.0/16"))?;
        let observer = lab.host(2).container("observer")?;
        let gateway = observer.attach(NETWORK, "")?.gateways;
        let gateway = *gateway.first().context("the network has no gateway")?;
        let resolver = observer.inside(|| {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.connect(SocketAddr::new(gateway, 53))?;
            Ok(socket)
        })?;
        let runners = [1, 3]
            .into_iter()
            .map(|index| Ok((Arc::clone(lab.host(index)), lab.host(index).container("runner")?)))
            .collect::<anyhow::Result<_>>()?;
        Ok(Self { observer, resolver, runners, turn: 0 })
    }

    /// Attaches `count` additional containers on each of hosts 1 and 3.
    fn attach_extra(&self, count: usize) -> anyhow::Result<Vec<Container>> {
        let hosts = self.runners.iter().flat_map(|(host, _)| (0..count).map(move |n| (host, n)));
        hosts
            .map(|(host, n)| {
                let container = host.container(&format!("crowd-{n}"))?;
                container.attach(NETWORK, "")?;
                Ok(container)
            })
            .collect()
    }

    /// Times CLI commands that run back to back from a shell. Returns each command's result name,
    /// mean duration and target, in milliseconds.
    fn commands(&self) -> anyhow::Result<[(&'static str, f64); 3]> {
        let (host, _) = &self.runners[0];
        let containers = (0..COMMANDS).map(|n| host.container(&format!("shell-{n}")));
        let containers = containers.collect::<anyhow::Result<Vec<_>>>()?;
        let each = |command: &dyn Fn(usize, u32) -> String| -> anyhow::Result<f64> {
            let lines = containers.iter().enumerate().map(|(n, one)| command(n, one.pid()) + "\n");
            let script: String = lines.collect();
            let before = Instant::now();
            host.sh(&format!("exec >/dev/null\n{script}"))?;
            Ok(before.elapsed().as_secs_f64() * 1e3 / COMMANDS as f64)
        };
        let attach =
            each(&|n, pid| format!("weft attach {pid} --network {NETWORK} --name shell-{n}"))?;
        let detach = each(&|n, _| format!("weft detach shell-{n} --network {NETWORK}"))?;
        let run = each(&|n, _| format!("weft run --network {NETWORK} --name job-{n} -- true"))?;
        Ok([("weft attach", attach), ("weft detach", detach), ("weft run", run)])
    }

    /// Attaches a container through the API, then polls DNS and pings from host 2 until both
    /// succeed.
    fn measure(&mut self) -> anyhow::Result<Sample> {
        let (host, runner) = &self.runners[self.turn % self.runners.len()];
        let name = format!("runner-{}", self.turn);
        self.turn += 1;
        let body = json!({"network": NETWORK, "name": name, "sandbox": {"pid": runner.pid()}});

        let before = Instant::now();
        let answer = api_call(host, "POST", "/v1/endpoints", &body.to_string())?;
        let attached = Instant::now();
        ensure!(answer.status < 300, "the attach request failed: {answer:?}");
        let address = self.resolve(&name, attached)?;
        let resolved = attached.elapsed();
        self.reach(address, attached)?;
        let reached = attached.elapsed();

        let path = format!("/v1/endpoints/{name}?network={NETWORK}");
        let answer = api_call(host, "DELETE", &path, "")?;
        ensure!(answer.status < 300, "the detach request failed: {answer:?}");
        // The kernel keeps deleting links after it has replied, under a lock that all lab hosts
        // share. Wait for that lock here, so that the next attach is not charged for the delay.
        host.exec(&["ip", "link", "set", "lo", "up"])?.ok()?;
        Ok(Sample { attach: attached - before, resolved, reached })
    }

    fn resolve(&self, name: &str, start: Instant) -> anyhow::Result<IpAddr> {
        while start.elapsed() < TIMEOUT {
            let reply = query(&self.resolver, name, Question::A, TIMEOUT)?;
            if let Some(address) = reply.addresses.first() {
                return Ok(*address);
            }
        }
        anyhow::bail!("{name} did not resolve on h2 within {TIMEOUT:?}")
    }

    fn reach(&self, address: IpAddr, start: Instant) -> anyhow::Result<()> {
        let pinger = Pinger::open(&self.observer, address)?;
        for sequence in 1..u16::MAX {
            if pinger.echo(sequence, Duration::from_millis(2))?.is_some() {
                return Ok(());
            }
            if start.elapsed() > TIMEOUT {
                break;
            }
        }
        anyhow::bail!("{address} was not reachable from h2 within {TIMEOUT:?}")
    }
}

fn milliseconds(samples: &[Sample], of: impl Fn(&Sample) -> Duration) -> Vec<f64> {
    samples.iter().map(|sample| of(sample).as_secs_f64() * 1e3).collect()
}

const ATTACHES: usize = 200;
/// Number of runs of each CLI command.
const COMMANDS: usize = 60;
/// Number of containers already attached on each host in the second half of the benchmark.
const EXTRA_CONTAINERS: usize = 50;
const NETWORK: &str = "course";
const TIMEOUT: Duration = Duration::from_mins(1);
