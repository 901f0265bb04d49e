//! What the agent itself costs: its processor time and memory while nothing happens.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Host, Lab, eventually, pace,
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
}

#[expect(clippy::print_stdout, reason = "a benchmark reports")]
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let report = |name, value, unit, most| {
        println!("{}", Figure { name, value, unit, target: Target::AtMost(most) });
    };
    let small = populated(&Options { hosts: 3, networks: 3, containers: 9 })?;
    report("idle_cpu", idle(&small, 2 * RESYNC)?.percent, "% of a core", 0.2);
    small.finish();

    let started = Instant::now();
    let large = populated(options)?;
    let (Options { hosts, networks, containers }, took) = (options, started.elapsed().as_secs());
    println!("{hosts} hosts, {networks} networks and {containers} containers in {took} s");
    let Idle { percent, megabytes } = idle(&large, 4 * RESYNC)?;
    report("idle_cpu_at_scale", percent, "% of a core", 0.5);
    report("idle_memory_at_scale", megabytes, "MB", 45.0);
    large.finish();
    Ok(())
}

/// A cluster in which every host knows of all containers.
fn populated(&Options { hosts, networks, containers }: &Options) -> anyhow::Result<Lab> {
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

/// Medians over the agents of a cluster.
struct Idle {
    /// Of one core.
    percent: f64,
    /// Resident, the program's file included.
    megabytes: f64,
}

fn idle(lab: &Lab, span: Duration) -> anyhow::Result<Idle> {
    let read = || lab.hosts().iter().map(|host| Usage::of(host)).collect::<Result<Vec<_>, _>>();
    pace(RESYNC);
    let before = read()?;
    pace(span);
    let (percent, megabytes): (Vec<_>, Vec<_>) = std::iter::zip(before, read()?)
        .map(|(before, after)| {
            let seconds = (after.at - before.at).as_secs_f64();
            ((after.ticks - before.ticks) / seconds, after.kibibytes / 1024.0)
        })
        .unzip();
    Ok(Idle { percent: percentile(&percent, 50.0), megabytes: percentile(&megabytes, 50.0) })
}

struct Usage {
    at: Instant,
    /// Hundredths of a second, also of threads and children that have ended (proc_pid_stat(5)).
    ticks: f64,
    kibibytes: f64,
}

impl Usage {
    fn of(host: &Host) -> anyhow::Result<Self> {
        let text = host.sh("cd /proc/$(pgrep -f '^weft agent')
             awk '{ print $14 + $15 + $16 + $17 }' stat
             awk '/^VmRSS/ { print $2 }' status")?;
        let (ticks, kibibytes) = text.split_once('\n').context("the agent has ended")?;
        Ok(Self { at: Instant::now(), ticks: ticks.parse()?, kibibytes: kibibytes.parse()? })
    }
}

/// So often an agent compares everything with the kernel; with many networks a quarter as often.
const RESYNC: Duration = Duration::from_secs(30);
/// Containers that start at a time.
const AT_ONCE: usize = 12;
