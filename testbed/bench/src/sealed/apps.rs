//! Benchmark of nginx and Redis behind encrypted networks and other tunnels, with all cores loaded.

use std::{fmt, time::Duration};

use anyhow::Context as _;
use clap::ValueEnum;
use comfy_table::{CellAlignment, Table, presets};
use weft_testbed::{Daemon, Load, Place, Pressure, Requests, WebServer, Wire, eventually};

use super::{
    chosen,
    contender::{Contender, Underlay},
    ends::{Ends, versions},
};
use crate::report::{Figure, Target, percentile};

/// Compare nginx and Redis behind encrypted networks, other tunnels and a plain network
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Duration of each measurement in seconds
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=50))]
    seconds: u32,
    /// Compare encrypted networks only with these data paths
    #[arg(long, value_delimiter = ',', value_enum)]
    only: Vec<Contender>,
    /// Run only these workloads
    #[arg(long, value_delimiter = ',', value_enum)]
    load: Vec<Workload>,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, ValueEnum)]
enum Workload {
    LargePages,
    TcpFlow,
    Redis,
    NewConnections,
    SmallPages,
    FewConnections,
}

/// A running data path, with the servers at its far end.
struct Site {
    name: &'static str,
    contender: Contender,
    _web: WebServer,
    _redis: Daemon,
    ends: Ends,
    underlay: Underlay,
}

/// One workload's rates on one site, in round order.
type Rates = Vec<f64>;

#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let mut sites = Vec::new();
    for (name, contender) in SITES {
        if contender == Contender::Sealed || contender.is_chosen(&options.only) {
            sites.push(Site::start(name, contender)?);
        }
    }

    println!("{} rounds of {} s; {}", options.rounds, options.seconds, versions()?);
    let mut figures = Vec::new();
    for workload in chosen(&options.load) {
        let rates = measure(&sites, workload, options)?;
        println!("\n{}", table(workload, &sites, &rates));
        figures.extend(figure(workload, &sites, &rates));
    }

    sites.into_iter().for_each(Site::finish);
    crate::check(&figures)
}

/// Runs a workload on each site in turn, in every round.
fn measure(sites: &[Site], workload: Workload, options: &Options) -> anyhow::Result<Vec<Rates>> {
    let mut rates = vec![Rates::new(); sites.len()];
    for round in 0..usize::from(options.rounds) {
        for turn in 0..sites.len() {
            // Rotate the order, so that drift in the machine's speed favours no site.
            let index = (round + turn) % sites.len();
            let site = &sites[index];
            let rate = workload.run(&site.ends, options.seconds);
            rates[index].push(rate.with_context(|| format!("{workload} over {}", site.name))?);
        }
    }
    Ok(rates)
}

fn table(workload: Workload, sites: &[Site], rates: &[Rates]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header([&workload.to_string(), "median", "lowest", "highest", "encrypted / row"]);
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }

    for (site, own) in sites.iter().zip(rates) {
        let [median, lowest, highest] =
            [50.0, 0.0, 100.0].map(|percent| format!("{:.0}", percentile(own, percent)));
        let ratio = format!("{:.2}", median_ratio(&rates[0], own));
        table.add_row([site.name.to_owned(), median, lowest, highest, ratio]);
    }
    table
}

/// Returns the encrypted network's rate relative to the best rival's, if a rival was measured.
fn figure(workload: Workload, sites: &[Site], rates: &[Rates]) -> Option<Figure> {
    let rivals = sites.iter().zip(rates).filter(|(site, _)| RIVALS.contains(&site.contender));
    let value = rivals.map(|(_, rival)| median_ratio(&rates[0], rival)).min_by(f64::total_cmp)?;
    let (name, floor) = workload.floor();
    Some(Figure { name, value, unit: "x", target: Target::AtLeast(floor) })
}

/// Returns the median of the ratios within each round.
fn median_ratio(rates: &[f64], baseline: &[f64]) -> f64 {
    let ratios: Vec<f64> = rates.iter().zip(baseline).map(|(rate, base)| rate / base).collect();
    percentile(&ratios, 50.0)
}

impl Site {
    /// Starts a data path on its own pair of hosts, because all of them run at once.
    fn start(name: &'static str, contender: Contender) -> anyhow::Result<Self> {
        let underlay = Underlay::build(Wire::Plain, &[contender])?;
        let ends = underlay.start(contender)?;
        let Place::Container(server) = &ends.to else {
            anyhow::bail!("{name} does not connect containers");
        };

        let web = WebServer::start(server)?;
        let namespace = format!("--net=/proc/{}/ns/net", server.pid());
        let argv = ["nsenter", &namespace, "redis-server", "--save", "", "--protected-mode", "no"];
        let redis = Daemon::start(server.host(), "redis", &argv)?;
        eventually(Duration::from_secs(10), "Redis responds", || {
            ends.from.exec(&["redis-cli", "-e", "-h", &ends.address.to_string(), "ping"])?.ok()
        })?;
        Ok(Self { name, contender, _web: web, _redis: redis, ends, underlay })
    }

    fn finish(self) {
        drop((self._web, self._redis, self.ends));
        self.underlay.finish();
    }
}

impl Workload {
    /// Returns the rate in requests per second, or in Mbit/s for the TCP flow.
    fn run(self, ends: &Ends, seconds: u32) -> anyhow::Result<f64> {
        let web = |requests: Requests, page_bytes: usize, connections: u16| {
            let page = format!("{}/pages/{page_bytes}", ends.address);
            let pressure = Pressure { connections, threads: 1 };
            let served = requests.run(&ends.from, &page, pressure, seconds)?;
            anyhow::ensure!(served.failed == 0, "{} requests failed", served.failed);
            Ok(served.per_second)
        };
        let [small, large] = WebServer::PAGE_BYTES;

        match self {
            Self::LargePages => web(Requests::Kept, large, 64),
            Self::NewConnections => web(Requests::Single, small, 64),
            Self::SmallPages => web(Requests::Kept, small, 64),
            Self::FewConnections => web(Requests::Kept, small, 4),
            Self::Redis => redis_requests(ends, seconds),
            Self::TcpFlow => {
                let flow = Load::Tcp { flows: 1 };
                let carried = flow.run(&ends.from, &ends.to, ends.address, seconds, 0.0)?;
                Ok(carried.gigabits_per_second * 1e3)
            }
        }
    }

    /// Returns the result's name, and its lowest acceptable ratio to the best rival.
    fn floor(self) -> (&'static str, f64) {
        match self {
            Self::LargePages => ("apps_large_pages_of_best_rival", 2.0),
            Self::TcpFlow => ("apps_tcp_flow_of_best_rival", 1.6),
            Self::Redis => ("apps_redis_of_best_rival", 1.1),
            Self::NewConnections => ("apps_new_connections_of_best_rival", 1.1),
            Self::SmallPages => ("apps_small_pages_of_best_rival", 1.15),
            Self::FewConnections => ("apps_few_connections_of_best_rival", 0.95),
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::LargePages => "30 kB pages/s, 64 connections",
            Self::TcpFlow => "Mbit/s of one TCP flow",
            Self::Redis => "Redis requests/s, 50 connections",
            Self::NewConnections => "new connections/s, 64 at a time",
            Self::SmallPages => "600-byte pages/s, 64 connections",
            Self::FewConnections => "600-byte pages/s, 4 connections",
        })
    }
}

/// Runs redis-benchmark. It has no time limit, so it gets about as many requests as take `seconds`.
fn redis_requests(ends: &Ends, seconds: u32) -> anyhow::Result<f64> {
    let address = ends.address.to_string();
    let requests = (seconds * 25_000).to_string();
    let argv =
        ["redis-benchmark", "-h", &address, "-t", "get", "-c", "50", "-n", &requests, "--csv"];
    let report = ends.from.exec(&argv)?.ok()?;

    let row = report.lines().find_map(|line| line.strip_prefix(r#""GET",""#));
    let rate = row.and_then(|row| row.split('"').next()?.parse().ok());
    rate.with_context(|| format!("unusable report of redis-benchmark: {report}"))
}

/// The measured data paths. All ratios are those of the first.
const SITES: [(&str, Contender); 7] = [
    ("weft encrypted", Contender::Sealed),
    ("weft encrypted (control)", Contender::Sealed),
    ("weft previous", Contender::Previous),
    ("weft plain", Contender::Plain),
    ("boringtun", Contender::Boringtun),
    ("wireguard-go", Contender::WireguardGo),
    ("nebula", Contender::Nebula),
];

const RIVALS: [Contender; 3] = [Contender::Boringtun, Contender::WireguardGo, Contender::Nebula];
