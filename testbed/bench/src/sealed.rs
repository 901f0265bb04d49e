//! Benchmark of encrypted networks against other tunnels, interleaved in one run on one topology.

pub(crate) mod apps;
pub(crate) mod latency;
mod summary;
mod contender;
mod nebula;
pub(super) mod wireguard;
mod ends;

use std::{collections::BTreeMap, fmt, fs, path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use weft_testbed::{CONGESTION_CONTROL, Capture, CpuTime, Lab, Load, Wire, pace};

use contender::{Contender, Underlay};
use ends::{Ends, versions};
use summary::{Sample, Series, Summary};

/// Compare TCP and UDP performance between two hosts over encrypted networks and other tunnels
#[derive(Args, Debug)]
#[command(after_help = NOTES)]
pub(crate) struct Options {
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=99))]
    rounds: u32,
    /// Duration of each measurement in seconds; TCP runs for one extra second, which is not counted
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=50))]
    seconds: u32,
    /// Measure only these data paths; a ratio is reported only if both of its data paths are
    /// measured
    #[arg(long, value_delimiter = ',', value_enum)]
    only: Vec<Contender>,
    /// Use only these link types
    #[arg(long, value_delimiter = ',', value_enum)]
    wire: Vec<LinkType>,
    /// Run only these workloads
    #[arg(long, value_delimiter = ',', value_enum)]
    load: Vec<Workload>,
    /// Run a single round of one-second measurements on the segmenting link
    #[arg(long, conflicts_with_all = ["rounds", "seconds", "wire"])]
    quick: bool,
    /// Also write the charts to this file as SVG
    #[arg(long, value_name = "FILE")]
    picture: Option<PathBuf>,
}

const NOTES: &str = "\
The two hosts are linked directly, without a switch. Each data path connects a container on one
host to a container on the other, using its default MTU for a 1500-byte underlay.

The segmenting link splits GSO packets before they cross it, as happens with most network cards
for protocols that they cannot offload. The benchmark checks this for every data path.

CPU s/GB is the machine's busy time during a measurement (user, system and interrupt time from
/proc/stat) per 10^9 bytes of delivered payload. Processes of other sessions and the idle load
are subtracted. The figure covers both hosts, iperf3 and the kernel.

To work on one data path: --only sealed,vxlan --wire segmenting --load tcp1 --rounds 3";

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, ValueEnum)]
pub(crate) enum LinkType {
    Segmenting,
    Veth,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, ValueEnum)]
pub(crate) enum Workload {
    Tcp1,
    Tcp4,
    Udp64,
    Udp1300,
}

impl fmt::Display for LinkType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Segmenting => "segmenting link",
            Self::Veth => "plain veth",
        })
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Tcp1 => "1 TCP flow",
            Self::Tcp4 => "4 TCP flows",
            Self::Udp64 => "UDP, 64-byte payload",
            Self::Udp1300 => "UDP, 1300-byte packets",
        })
    }
}

impl Workload {
    fn load(self) -> Load {
        match self {
            Self::Tcp1 => Load::Tcp { flows: 1 },
            Self::Tcp4 => Load::Tcp { flows: 4 },
            Self::Udp64 => Load::Udp { payload_bytes: 64 },
            // 1300 bytes with the UDP and IPv4 headers, which fits the smallest MTU of all data
            // paths.
            Self::Udp1300 => Load::Udp { payload_bytes: 1272 },
        }
    }

    fn is_tcp(self) -> bool {
        matches!(self, Self::Tcp1 | Self::Tcp4)
    }
}

#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let _priority = Priority::raise();
    let (rounds, seconds) = if options.quick { (1, 1) } else { (options.rounds, options.seconds) };
    let mut rows = Contender::value_variants().to_vec();
    rows.retain(|row| row.is_chosen(&options.only));
    let loads = chosen(&options.load);
    let wires = if options.quick { vec![LinkType::Segmenting] } else { chosen(&options.wire) };

    let mut summary = Summary::default();
    for &wire in &wires {
        println!(
            "\n{wire}: {rounds} rounds of {seconds} s, congestion control {CONGESTION_CONTROL}"
        );
        println!("compared with: {}", versions()?);
        let field = LinkBench { wire, seconds, loads: &loads };
        summary.add(wire, field.measure(rounds, &rows)?);
        print!("{}", summary.table(wire));
    }
    print!("{}", summary.bars());
    if let Some(file) = &options.picture {
        let drawn = summary.svg();
        fs::write(file, drawn).with_context(|| format!("cannot write {}", file.display()))?;
        println!("wrote the charts to {}", file.display());
    }
    let missing = summary.missing();
    ensure!(!missing.contains(&Contender::Sealed), "encrypted networks were not measured");
    super::check(&summary.figures())
}

/// Returns the selected values sorted and deduplicated, or all values if none was selected.
fn chosen<T: ValueEnum + Copy + Ord>(selected: &[T]) -> Vec<T> {
    let mut chosen =
        if selected.is_empty() { T::value_variants().to_vec() } else { selected.to_vec() };
    chosen.sort_unstable();
    chosen.dedup();
    chosen
}

/// The benchmark settings for one link type.
struct LinkBench<'a> {
    wire: LinkType,
    seconds: u32,
    loads: &'a [Workload],
}

impl LinkBench<'_> {
    fn measure(&self, rounds: u32, rows: &[Contender]) -> anyhow::Result<Series> {
        let wire = match self.wire {
            LinkType::Segmenting => Wire::Segmenting,
            LinkType::Veth => Wire::Plain,
        };
        let underlay = Underlay::build(wire, rows)?;
        let mut series = Series::default();
        let mut standing = BTreeMap::new();
        for &row in rows.iter().filter(|row| row.stays_up()) {
            match underlay.start(row) {
                Ok(ends) => drop(standing.insert(row, ends)),
                Err(error) => series.mark_failed(row, &error),
            }
        }
        for round in 0..rounds {
            let before = CpuTime::now()?;
            pace(Duration::from_secs(1));
            let spent = CpuTime::now()?.since(before);
            let idle = spent.ours / spent.wall;
            series.idle.push(idle);
            series.others.push(spent.others / spent.wall);
            // Rotate the order, so that drift in machine speed favours no data path.
            let first = round as usize % rows.len();
            for &row in rows[first..].iter().chain(&rows[..first]) {
                if series.missing.contains_key(&row) {
                    continue;
                }
                let mut turns = || -> anyhow::Result<()> {
                    let started = match standing.get(&row) {
                        Some(_) => None,
                        None => Some(underlay.start(row)?),
                    };
                    let ends = started.as_ref().or_else(|| standing.get(&row));
                    let ends = ends.with_context(|| format!("{row} is not running"))?;
                    if round == 0 && self.wire == LinkType::Segmenting {
                        check_segmentation(underlay.lab(row), row, ends)?;
                    }
                    for &load in self.loads {
                        let sample = self.measure_once(row, ends, load, idle)?;
                        series.add(row, load, ends.mtu_bytes, sample);
                    }
                    Ok(())
                };
                // A data path that fails loses its row, and the benchmark continues.
                if let Err(error) = turns() {
                    series.mark_failed(row, &error);
                }
            }
        }
        underlay.finish();
        Ok(series)
    }

    #[expect(clippy::print_stdout, reason = "benchmarks print their results")]
    fn measure_once(
        &self,
        row: Contender,
        ends: &Ends,
        load: Workload,
        idle: f64,
    ) -> anyhow::Result<Sample> {
        let carried = load
            .load()
            .run(&ends.from, &ends.to, ends.address, self.seconds, idle)
            .with_context(|| format!("{row}, {load}, over {}", self.wire))?;
        let figures = if load.is_tcp() {
            format!(
                "{:>8.2} Gbit/s {:>7} retransmits",
                carried.gigabits_per_second, carried.retransmits
            )
        } else {
            format!(
                "{:>8.1} kpps   {:>7.1} % lost",
                carried.packets_per_second / 1e3,
                carried.loss * 1e2
            )
        };
        let cost = carried.cpu_seconds_per_gigabyte();
        println!("  {row:<14} {load:<27} {figures}   {cost:>7.3} CPU s/GB");
        Ok(Sample::new(load, &carried))
    }
}

/// Checks that no packet larger than the MTU crosses the link while `row` carries TCP.
///
/// A capture on the sender's interface sees the packets as the kernel passes them to the link.
fn check_segmentation(lab: &Lab, row: Contender, ends: &Ends) -> anyhow::Result<()> {
    let host = lab.host(1);
    let link = host.sh("cat /sys/class/net/eth0/address")?;
    let filter = format!("ether src {link} and greater {}", ETHERNET_HEADER_BYTES + MTU_BYTES + 1);
    let file = lab.dir().join("super-packets.pcap");
    let capture = Capture::start(&host.namespace()?, "eth0", &filter, file)?;
    Load::Tcp { flows: 1 }.run(&ends.from, &ends.to, ends.address, 1, 0.0)?;
    let large = capture.stop("")?;
    ensure!(
        large.is_empty(),
        "{row}: {} packets exceeded the link MTU, for example {:?}",
        large.len(),
        large.first(),
    );
    Ok(())
}

/// A guard that raises the session's scheduling priority while a benchmark runs.
///
/// With autogroup scheduling, nice(1) has no effect between sessions, so a build in another
/// terminal would get half of the CPU time.
struct Priority {
    before: Option<String>,
}

impl Priority {
    fn raise() -> Self {
        let group = fs::read_to_string(AUTOGROUP).unwrap_or_default();
        let before = group.rsplit_once("nice ").map(|(_, nice)| nice.trim().to_owned());
        // The file does not exist on kernels without autogroup scheduling.
        let raised = before.filter(|_| fs::write(AUTOGROUP, "-18").is_ok());
        Self { before: raised }
    }
}

impl Drop for Priority {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            let _ = fs::write(AUTOGROUP, before);
        }
    }
}

const AUTOGROUP: &str = "/proc/self/autogroup";
const ETHERNET_HEADER_BYTES: u16 = 14;
const MTU_BYTES: u16 = 1500;
