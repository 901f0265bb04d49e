//! Benchmark of the kernel's cost per packet and per connection on weft's unencrypted paths.

mod handmade;

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::Context as _;
use comfy_table::{Table, presets};
use weft_testbed::{
    Container, Engine as _, Lab, eventually,
    report::{Figure, Target},
};

use self::handmade::{Bridge, Overlay};
use super::{
    docker::{Daemons, running},
    path_cost::{Operation, Path, measure},
};

/// Compare the cost of packets and connections with hand-made networks and Swarm's overlay
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of rounds; each round measures every path for a millisecond
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
}

/// A path that is compared with a baseline.
struct Row {
    path: Path,
    /// The name of the results and their lower bounds, in the order of [`OPERATIONS`].
    floors: Option<(&'static str, [f64; 3])>,
}

/// The ratios of all comparisons so far.
struct Report {
    rounds: usize,
    table: Table,
    lines: Vec<String>,
}

const OPERATIONS: [(Operation, &str, &str); 3] = [
    (Operation::Datagram, "udp64", "64-byte UDP"),
    (Operation::Bulk, "bulk", "Bulk TCP"),
    (Operation::Connect, "connect", "New connections"),
];
const CONTAINER_PORT: u16 = 80;
const PUBLISHED_PORT: u16 = 8080;
const EGRESS_PORT: u16 = 81;
const CONTROL: &str = "control";
const TIMEOUT: Duration = Duration::from_secs(30);

#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let mut report = Report::new(options.rounds.into());
    against_handmade(&mut report)?;
    against_swarm(&mut report)?;
    println!("Speed relative to the baseline: medians of {} rounds, 95% intervals", options.rounds);
    println!("{}\n{}", report.table, report.lines.join("\n"));
    Ok(())
}

fn against_handmade(report: &mut Report) -> anyhow::Result<()> {
    // The third host runs no agent, and is the external client and server.
    let lab = Lab::builder().hosts(3).build()?;
    lab.form_cluster_of(2)?;
    let (client, server, address) = pair(&lab, "plain", "")?;
    let (service_client, backend, _) = pair(&lab, "served", "--service web")?;
    let mtu_bytes = client.on("plain")?.mtu_bytes;
    let vip = serve(&lab, &service_client)?;
    let (outside, any) = (lab.host(3), SocketAddr::from(([0, 0, 0, 0], CONTAINER_PORT)));

    let (overlay, copy) = (Overlay::build(mtu_bytes)?, Overlay::build(mtu_bytes)?);
    let plain = Path::between("plain network", &client, &server, (address, CONTAINER_PORT).into())?;
    let vip = Path::between("VIP", &service_client, &backend, (vip, CONTAINER_PORT).into())?;
    let rows = vec![
        Row::reference(copy.vxlan(CONTROL)?),
        Row::reference(overlay.routed()?),
        Row { path: plain, floors: Some(("plain", [0.93, 0.94, 0.93])) },
        Row { path: Path { listen: any, ..vip }, floors: Some(("vip", [0.90, 0.89, 0.61])) },
    ];
    report.compare(overlay.vxlan("hand-made VXLAN")?, rows)?;
    [overlay, copy].into_iter().for_each(Overlay::finish);

    let (bridge, copy) = (Bridge::build()?, Bridge::build()?);
    let path = Path {
        name: "published port",
        client: outside.namespace()?,
        server: backend.namespace()?,
        target: (lab.host(2).address(), PUBLISHED_PORT).into(),
        listen: any,
    };
    let published = Row { path, floors: Some(("published", [0.75, 0.79, 0.63])) };
    let rows = vec![Row::reference(copy.published(CONTROL)?), published];
    report.compare(bridge.published("bridge with DNAT")?, rows)?;

    let (from, to) = (client.namespace()?, outside.namespace()?);
    let target = SocketAddr::new(outside.address(), EGRESS_PORT);
    let path = Path { name: "egress", client: from, server: to, target, listen: target };
    let egress = Row { path, floors: Some(("egress", [0.77, 0.76, 0.72])) };
    let rows = vec![Row::reference(copy.egress(CONTROL)?), egress];
    report.compare(bridge.egress("bridge with masquerading")?, rows)?;
    [bridge, copy].into_iter().for_each(Bridge::finish);
    lab.finish();
    Ok(())
}

fn against_swarm(report: &mut Report) -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let daemons = Daemons::new(&lab)?;
    let path = |name, prefix: &str, network| -> anyhow::Result<Path> {
        let client = running(&daemons.one, &format!("{prefix}-client"), network)?;
        let server = running(&daemons.two, &format!("{prefix}-server"), network)?;
        let address = daemons.two.address(server.name(), network)?;
        eventually(TIMEOUT, &format!("{prefix}-server replies to ping"), || {
            daemons.one.run(&format!("exec {prefix}-client ping -c 1 -W 1 {address}"))
        })?;
        Path::between(name, &client, &server, (address, CONTAINER_PORT).into())
    };
    let baseline = path("Swarm's overlay", "swarm", "swarm")?;
    let control = Row::reference(path(CONTROL, "control", "swarm")?);
    let floors = Some(("docker", [1.21, 1.08, 1.03]));
    let weft = Row { path: path("Docker containers", "weft", "weft")?, floors };
    report.compare(baseline, vec![control, weft])?;
    lab.finish();
    Ok(())
}

/// Creates a network with a client on host 1 and a server on host 2. Returns both containers, and
/// the server's address.
fn pair(lab: &Lab, network: &str, options: &str) -> anyhow::Result<(Container, Container, IpAddr)> {
    lab.host(1).weft(&format!("network create {network}"))?.ok()?;
    let client = lab.host(1).container(&format!("{network}-client"))?;
    let server = lab.host(2).container(&format!("{network}-server"))?;
    client.attach(network, "")?;
    let address = server.attach(network, options)?.ips().next().context("no address")?;
    client.reaches(&address.to_string(), TIMEOUT)?;
    Ok((client, server, address))
}

/// Creates the service `web` with published ports. Returns its VIP once both hosts serve it.
fn serve(lab: &Lab, client: &Container) -> anyhow::Result<IpAddr> {
    let port = format!("--publish {PUBLISHED_PORT}:{CONTAINER_PORT}");
    lab.host(1).weft(&format!("service create web --network served {port} {port}/udp"))?.ok()?;
    let service = lab.host(1).weft_json("service inspect web --network served")?;
    let vip = service[0]["vips"][0].as_str().context("the service has no VIP")?.parse()?;
    eventually(TIMEOUT, "the service is ready", || {
        anyhow::ensure!(client.resolve("web")? == [vip], "web does not resolve to {vip}");
        lab.host(2).sh(&format!("nft list table inet weft-publish | grep -q {PUBLISHED_PORT}"))
    })?;
    Ok(vip)
}

impl Row {
    /// Creates a row without floors.
    fn reference(path: Path) -> Self {
        Self { path, floors: None }
    }
}

impl Report {
    fn new(rounds: usize) -> Self {
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED);
        table.set_header(
            ["Baseline", "Path"].into_iter().chain(OPERATIONS.map(|(.., title)| title)),
        );
        Self { rounds, table, lines: Vec::new() }
    }

    fn compare(&mut self, baseline: Path, rows: Vec<Row>) -> anyhow::Result<()> {
        let (others, floors): (Vec<_>, Vec<_>) =
            rows.into_iter().map(|row| (row.path, row.floors)).unzip();
        let names = |path: &Path| vec![baseline.name.to_owned(), path.name.to_owned()];
        let mut cells: Vec<_> = others.iter().map(names).collect();
        let paths: Vec<_> = [baseline].into_iter().chain(others).collect();
        for (column, (operation, suffix, _)) in OPERATIONS.into_iter().enumerate() {
            let rates = measure(&paths, operation, self.rounds)?;
            for ((own, cells), floors) in rates[1..].iter().zip(&mut cells).zip(&floors) {
                let ratio = own.relative_to(&rates[0]);
                cells.push(ratio.to_string());
                let Some((prefix, floors)) = floors else { continue };
                let (name, target) =
                    (format!("path_{prefix}_{suffix}"), Target::AtLeast(floors[column]));
                self.lines.push(
                    Figure { name: name.leak(), value: ratio.median, unit: "x", target }
                        .to_string(),
                );
            }
        }
        self.table.add_rows(cells);
        Ok(())
    }
}
