//! What the agent itself costs: its processor time and memory while nothing happens.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Host, Lab, Stop, eventually, pace,
    report::{Figure, Target, percentile},
};

/// Idle agents of a small cluster and of a large one
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Of the large cluster
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u8).range(2..=150))]
    hosts: u8,
    /// Of the large cluster
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u8).range(1..=100))]
    networks: u8,
    /// Of the large cluster; those of one host are in as many networks as they can be
    #[arg(long, default_value_t = 1100)]
    containers: usize,
    /// At the end, start all agents of the large cluster anew: two minutes more
    #[arg(long)]
    restart: bool,
}

#[expect(clippy::print_stdout, reason = "a benchmark reports")]
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let report = |name, value, unit, most| {
        println!("{}", Figure { name, value, unit, target: Target::AtMost(most) });
    };
    let small = populated(&Options { hosts: 3, networks: 3, containers: 9, restart: false })?;
    report("idle_cpu", idle(&small, 2 * RESYNC)?.percent, "% of a core", 0.2);
    small.finish();

    let started = Instant::now();
    let large = populated(options)?;
    let (Options { hosts, networks, containers, .. }, took) =
        (options, started.elapsed().as_secs());
    println!("{hosts} hosts, {networks} networks and {containers} containers in {took} s");
    let ticks: Vec<_> = Usage::of_all(&large)?.iter().map(|usage| usage.ticks).collect();
    println!("each agent has computed for {:.1} s until then", percentile(&ticks, 50.0) / 100.0);
    let Idle { percent, megabytes, file_megabytes } = idle(&large, 4 * RESYNC)?;
    println!("{file_megabytes:.0} MB of its memory are the files of program and libraries");
    report("idle_cpu_at_scale", percent, "% of a core", 0.5);
    report("idle_memory_at_scale", megabytes, "MB", 45.0);
    if options.restart {
        println!("all agents started anew: all is well after {} s", restart_all(&large)?.as_secs());
    }
    large.finish();
    Ok(())
}

/// A cluster in which every host knows of all containers.
fn populated(&Options { hosts, networks, containers, .. }: &Options) -> anyhow::Result<Lab> {
    let lab = Lab::cluster(hosts)?;
    for n in 0..networks {
        let subnet = format!("10.{}.0.0/20", 100 + n);
        lab.host(1 + n % hosts).weft(&format!("network create net{n} --subnet {subnet}"))?.ok()?;
    }
    all_know(&lab, "networks", networks.into())?;
    let start = |n: usize| {
        let host = &lab.hosts()[n * usize::from(hosts) / containers];
        let network = n % usize::from(networks);
        let run = format!("run --network net{network} --name c{n} -d -- sleep 1d");
        // With all hosts on a few processors, a lender of addresses may answer too late.
        eventually(Duration::from_secs(60), &run, || host.weft(&run)?.ok().map(drop))
    };
    thread::scope(|scope| {
        let share =
            |first| scope.spawn(move || (first..containers).step_by(AT_ONCE).try_for_each(start));
        let shares: Vec<_> = (0..AT_ONCE).map(share).collect();
        shares.into_iter().try_for_each(|share| share.join().expect("it does not panic"))
    })?;
    all_know(&lab, "endpoints", containers)?;
    Ok(lab)
}

fn all_know(lab: &Lab, what: &str, count: usize) -> anyhow::Result<()> {
    lab.hosts().iter().try_for_each(|host| {
        eventually(Duration::from_secs(60), &format!("{} knows all {what}", host.name()), || {
            let known = &host.status()?[what];
            ensure!(*known == count, "{known} of {count}");
            Ok(())
        })
    })
}

/// Kills all agents and starts them again; tells how long it takes until none has anything to report.
fn restart_all(lab: &Lab) -> anyhow::Result<Duration> {
    lab.hosts().iter().try_for_each(|host| host.stop_agent(Stop::Killed))?;
    let started = Instant::now();
    lab.hosts().iter().try_for_each(|host| host.start_agent())?;
    for host in lab.hosts() {
        let what = format!("all is well on {}", host.name());
        eventually(Duration::from_secs(180), &what, || host.weft("status")?.ok().map(drop))?;
    }
    Ok(started.elapsed())
}

/// Medians over the agents of a cluster.
struct Idle {
    /// Of one core.
    percent: f64,
    /// Resident, the program's file included.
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

struct Usage {
    at: Instant,
    /// Hundredths of a second, also of threads and children that have ended (proc_pid_stat(5)).
    ticks: f64,
    kibibytes: f64,
    file_kibibytes: f64,
}

impl Usage {
    fn of_all(lab: &Lab) -> anyhow::Result<Vec<Self>> {
        lab.hosts().iter().map(|host| Self::of(host)).collect()
    }

    fn of(host: &Host) -> anyhow::Result<Self> {
        let text = host.sh("cd /proc/$(pgrep -f '^weft agent')
             awk '{ print $14 + $15 + $16 + $17 }' stat
             awk '/^(VmRSS|RssFile)/ { print $2 }' status")?;
        let numbers = text.lines().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
        let &[ticks, kibibytes, file_kibibytes] =
            numbers.first_chunk().context("the agent has ended")?;
        Ok(Self { at: Instant::now(), ticks, kibibytes, file_kibibytes })
    }
}

/// So often an agent compares everything with the kernel; with many networks a quarter as often.
const RESYNC: Duration = Duration::from_secs(30);
/// Containers that start at a time.
const AT_ONCE: usize = 12;
