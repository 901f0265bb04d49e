//! Benchmark of the agent's CPU and memory use in an idle cluster.

pub(crate) mod churn;
pub(crate) mod scale;
mod fleet;
mod slow_clock;

use std::{
    fs,
    net::IpAddr,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_testbed::{Host, Lab, Stop, eventually, pace};

use super::call;
use crate::report::{Figure, Target, percentile};

/// Measure the CPU and memory use of idle agents in a small and a large cluster
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of hosts in the large cluster
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u8).range(2..=150))]
    hosts: u8,
    /// Number of networks in the large cluster
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u8).range(1..=100))]
    networks: u8,
    /// Number of containers in the large cluster; each host's containers are spread over as many
    /// networks as possible
    #[arg(long, default_value_t = 1100)]
    containers: usize,
    /// Also measure a restart of all agents in the large cluster (adds two minutes)
    #[arg(long)]
    restart: bool,
}

#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let small = populated(&Options { hosts: 3, networks: 3, containers: 9, restart: false })?;
    let Idle { percent, megabytes, file_megabytes } = idle(&small, 2 * RESYNC)?;
    println!(
        "idle in the small cluster: {percent:.2}% of a core, {megabytes:.0} MB, {file_megabytes:.0} MB file-backed"
    );
    small.finish();
    // Only the small cluster has bounds, because the options set the size of the large one.
    let figures = [
        Figure { name: "idle_cpu", value: percent, unit: "%", target: Target::AtMost(1.0) },
        Figure { name: "idle_memory", value: megabytes, unit: "MB", target: Target::AtMost(45.0) },
    ];

    let started = Instant::now();
    let large = populated(options)?;
    let (Options { hosts, networks, containers, .. }, took) =
        (options, started.elapsed().as_secs());
    println!("set up {hosts} hosts, {networks} networks and {containers} containers in {took} s");
    let ticks: Vec<_> = Usage::of_all(&large)?.iter().map(|usage| usage.ticks).collect();
    println!("median CPU time per agent during setup: {:.1} s", percentile(&ticks, 50.0) / 100.0);
    let Idle { percent, megabytes, file_megabytes } = idle(&large, 4 * RESYNC)?;
    println!("file-backed memory per agent (binary and libraries): {file_megabytes:.0} MB");
    println!("idle in the large cluster: {percent:.2}% of a core, {megabytes:.0} MB");
    if options.restart {
        println!("all agents were healthy {} s after the restart", restart_all(&large)?.as_secs());
    }
    large.finish();
    super::check(&figures)
}

/// Builds a cluster and waits until every host has the records of all containers.
fn populated(&Options { hosts, networks, containers, .. }: &Options) -> anyhow::Result<Lab> {
    let lab = Lab::cluster(hosts)?;
    for n in 0..networks {
        // These subnets avoid the underlay and the default `uplink_pool`.
        let subnet = format!("10.{}.0.0/20", 128 + n);
        lab.host(1 + n % hosts).weft(&format!("network create net{n} --subnet {subnet}"))?.ok()?;
    }
    wait_for_count(&lab, "networks", networks.into())?;
    let start = |n: usize| {
        let host = &lab.hosts()[n * usize::from(hosts) / containers];
        let network = n % usize::from(networks);
        let run = format!("run --network net{network} --name c{n} -d -- sleep 1d");
        host.weft(&run)?.ok().map(drop)
    };
    in_parallel(0..containers, start)?;
    wait_for_count(&lab, "endpoints", containers)?;
    Ok(lab)
}

/// Runs `work` for each item, on [`CONCURRENCY`] threads.
fn in_parallel<T>(
    items: impl Iterator<Item = T> + Clone + Send,
    work: impl Fn(T) -> anyhow::Result<()> + Sync,
) -> anyhow::Result<()> {
    thread::scope(|scope| {
        let share = |first| {
            let (mut items, work) = (items.clone().skip(first).step_by(CONCURRENCY), &work);
            scope.spawn(move || items.try_for_each(work))
        };
        let shares: Vec<_> = (0..CONCURRENCY).map(share).collect();
        shares.into_iter().try_for_each(|share| share.join().expect("a worker should not panic"))
    })
}

/// Attaches the network namespace `name` under that name, and returns its address.
fn attach(host: &Host, name: &str, mut request: Value) -> anyhow::Result<IpAddr> {
    request["name"] = name.into();
    request["sandbox"] = json!({"path": format!("/run/netns/{name}")});
    let endpoint = call(host, "POST", "endpoints", &request)?;
    let address = endpoint["addresses"][0].as_str().and_then(|it| it.split('/').next());
    Ok(address.with_context(|| format!("no address in {endpoint}"))?.parse()?)
}

fn wait_for_count(lab: &Lab, what: &str, count: usize) -> anyhow::Result<()> {
    lab.hosts().iter().try_for_each(|host| {
        eventually(Duration::from_mins(1), &format!("{} lists all {what}", host.name()), || {
            let known = &host.status()?[what];
            ensure!(*known == count, "{known} of {count}");
            Ok(())
        })
    })
}

/// Kills and restarts all agents. Returns the time until `weft status` succeeds on every host.
fn restart_all(lab: &Lab) -> anyhow::Result<Duration> {
    lab.hosts().iter().try_for_each(|host| host.stop_agent(Stop::Killed))?;
    let started = Instant::now();
    lab.hosts().iter().try_for_each(|host| host.start_agent())?;
    for host in lab.hosts() {
        let what = format!("`weft status` succeeds on {}", host.name());
        eventually(Duration::from_mins(3), &what, || host.weft("status")?.ok().map(drop))?;
    }
    Ok(started.elapsed())
}

/// Idle resource use, as medians over the agents of a cluster.
struct Idle {
    /// CPU use as a percentage of one core.
    percent: f64,
    /// Resident memory, including the mapped binary.
    megabytes: f64,
    file_megabytes: f64,
}

fn idle(lab: &Lab, span: Duration) -> anyhow::Result<Idle> {
    pace(RESYNC);
    let before = Usage::of_all(lab)?;
    pace(span);
    let after = Usage::of_all(lab)?;
    let median = |of: fn((&Usage, &Usage)) -> f64| {
        percentile(&std::iter::zip(&before, &after).map(of).collect::<Vec<_>>(), 50.0)
    };
    Ok(Idle {
        percent: median(|(from, to)| (to.ticks - from.ticks) / (to.at - from.at).as_secs_f64()),
        megabytes: median(|(_, to)| to.kibibytes / 1024.0),
        file_megabytes: median(|(_, to)| to.file_kibibytes / 1024.0),
    })
}

pub(super) struct Usage {
    at: Instant,
    /// CPU time in hundredths of a second, including exited threads and children
    /// (proc_pid_stat(5)).
    ticks: f64,
    /// The part of `ticks` that children used.
    child_ticks: f64,
    pub(super) kibibytes: f64,
    file_kibibytes: f64,
}

impl Usage {
    fn of_all(lab: &Lab) -> anyhow::Result<Vec<Self>> {
        lab.hosts().iter().map(|host| Self::of(host)).collect()
    }

    pub(super) fn of(host: &Host) -> anyhow::Result<Self> {
        let read = |file| anyhow::Ok(fs::read_to_string(agent_process(host)?.join(file))?);
        let (stat, status) = (read("stat").context("the agent has exited")?, read("status")?);
        let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        let times = fields.skip(11).take(4).map(str::parse).collect::<Result<Vec<f64>, _>>()?;
        let memory = |key| {
            let value = status.lines().find_map(|line| line.strip_circumfix(key, "kB"));
            anyhow::Ok(value.with_context(|| format!("the agent has no {key}"))?.trim().parse()?)
        };
        Ok(Self {
            at: Instant::now(),
            ticks: times.iter().sum(),
            child_ticks: times.iter().skip(2).sum(),
            kibibytes: memory("VmRSS:")?,
            file_kibibytes: memory("RssFile:")?,
        })
    }
}

/// Returns the agent's directory in the host's `/proc`.
fn agent_process(host: &Host) -> anyhow::Result<PathBuf> {
    let pid = fs::read_to_string(host.dir().join("agent.pid"))?;
    Ok(host.root()?.join("proc").join(pid.trim()))
}

/// Interval of the agent's full kernel resync. It is four times as long with many networks.
const RESYNC: Duration = Duration::from_secs(30);
const CONCURRENCY: usize = 12;
