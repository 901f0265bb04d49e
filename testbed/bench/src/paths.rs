//! Benchmark of the cost per packet and per connection on weft's paths.

mod dual_stack;
mod encrypted;
mod docker;
mod previous;
mod tutorial;
mod handmade;

use std::{
    array,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::Context as _;
use comfy_table::{Table, presets};
use weft_testbed::{Container, Engine as _, Lab, Wire, eventually};

use self::handmade::{Bridge, Overlay};
use super::{
    docker::{Daemons, running},
    path_cost::{Operation, Path, Ratio, measure},
};
use crate::report::{Figure, Target};

/// Compare the cost of packets and connections with hand-made networks and Swarm's overlay
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of rounds; each round measures every path for a millisecond
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Compare only with the release whose binary WEFT_PREVIOUS names
    #[arg(long)]
    previous: bool,
}

/// A path that is compared with a baseline.
struct Row<const N: usize> {
    path: Path,
    /// The name of the results and their lower bounds, in the order of the columns. A ratio depends
    /// on the processor, so a bound needs a margin of about 5% below the lowest measured result.
    floors: Option<(&'static str, [f64; N])>,
}

/// A network with a client on host 1 and a server on host 2.
struct Pair {
    network: &'static str,
    client: Container,
    server: Container,
    /// The server's address.
    address: IpAddr,
}

/// The ratios of all comparisons so far.
struct Report<const N: usize> {
    columns: [Column; N],
    rounds: usize,
    table: Table,
    figures: Vec<Figure>,
}

/// An operation, with the suffix of its results and its title.
type Column = (Operation, &'static str, &'static str);

const COLUMNS: [Column; 3] = [
    (Operation::Datagram, "udp64", "64-byte UDP"),
    (Operation::Bulk, "bulk", "Bulk TCP"),
    (Operation::Connect, "connect", "New connections"),
];
const PLAIN_FLOORS: [f64; 3] = [1.17, 1.15, 1.20];
const CONTAINER_PORT: u16 = 80;
const PUBLISHED_PORT: u16 = 8080;
const EGRESS_PORT: u16 = 81;
const CONTROL: &str = "control";
const TIMEOUT: Duration = Duration::from_secs(30);

#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    if options.previous {
        let mut report = Report::new(tutorial::COLUMNS, options.rounds.into());
        previous::compare(&mut report)?;
        println!("Medians of {} rounds, 95% intervals:\n{}", options.rounds, report.table);
        return Ok(());
    }

    let mut encrypted = Report::new(encrypted::COLUMNS, options.rounds.into());
    encrypted::compare(&mut encrypted)?;
    let mut real = Report::new(tutorial::COLUMNS, options.rounds.into());
    docker::compare(&mut real)?;
    let mut dual_stack = Report::new(dual_stack::COLUMNS, options.rounds.into());
    dual_stack::compare(&mut dual_stack)?;
    let mut pools = Report::new(tutorial::COLUMNS, options.rounds.into());
    tutorial::compare(&mut pools)?;
    let mut report = Report::new(COLUMNS, options.rounds.into());
    against_handmade(&mut report)?;
    on_segmenting_underlay(&mut report)?;
    against_swarm(&mut report)?;
    println!("Speed relative to the baseline: medians of {} rounds, 95% intervals", options.rounds);
    println!("Docker containers:\n{}\n{}", real.table, encrypted.table);
    println!("IPv6 first, to a server that listens only on IPv4:\n{}", dual_stack.table);
    println!("With a default deny:\n{}\nOne busy client:\n{}", pools.table, report.table);
    super::check(
        &[real.figures, encrypted.figures, dual_stack.figures, pools.figures, report.figures]
            .concat(),
    )
}

fn against_handmade(report: &mut Report<3>) -> anyhow::Result<()> {
    // The third host runs no agent, and is the external client and server.
    let lab = Lab::builder().hosts(3).build()?;
    lab.form_cluster_of(2)?;
    let slow = Lab::builder().hosts(2).build()?;
    slow.hosts().iter().try_for_each(|host| host.configure("fast_path = false"))?;
    slow.form_cluster()?;
    let [plain, off] = [&lab, &slow].map(|lab| Pair::on(lab, "plain", ""));
    let (plain, off, guarded) = (plain?, off?, Pair::on(&lab, "guarded", "")?);
    guarded.add_policies(&lab)?;
    let [served, backed] = ["served", "backed"].map(|it| Pair::on(&lab, it, "--service web"));
    let (served, backed) = (served?, backed?);
    let port = format!("--publish {PUBLISHED_PORT}:{CONTAINER_PORT}");
    let vip = serve(&served.client, served.network, "web", &format!("{port} {port}/udp"))?;
    serve(&backed.client, backed.network, "web", "")?;
    eventually(TIMEOUT, "the port is published", || {
        lab.host(2).sh(&format!("nft list table inet weft-publish | grep -q {PUBLISHED_PORT}"))
    })?;
    let outside = lab.host(3);

    let mtu_bytes = plain.client.on("plain")?.mtu_bytes;
    let [overlay, copy] = [(); 2].map(|()| Overlay::build(mtu_bytes, Wire::Plain));
    let (overlay, copy) = (overlay?, copy?);
    let vip = Path::to("VIP", served.client.namespace()?, [&served.server], (vip, CONTAINER_PORT))?;
    let rows = vec![
        Row::reference(copy.vxlan(CONTROL)?),
        Row::reference(overlay.routed()?),
        Row { path: plain.path("plain network")?, floors: Some(("plain", PLAIN_FLOORS)) },
        Row {
            path: guarded.path("with policies")?,
            floors: Some(("policies", [1.15, 1.15, 1.10])),
        },
        Row { path: vip, floors: Some(("vip", [1.12, 1.10, 0.80])) },
        Row {
            path: backed.path("directly to a backend")?,
            floors: Some(("backend", [1.12, 1.10, 0.84])),
        },
        Row::reference(off.path("fast path off")?),
    ];
    report.compare(overlay.vxlan("hand-made VXLAN")?, rows)?;
    [overlay, copy].into_iter().for_each(Overlay::finish);
    slow.finish();

    let (bridge, copy) = (Bridge::build()?, Bridge::build()?);
    let target = (lab.host(2).address(), PUBLISHED_PORT);
    let path = Path::to("published port", outside.namespace()?, [&served.server], target)?;
    let published = Row { path, floors: Some(("published", [0.71, 0.75, 0.60])) };
    let rows = vec![Row::reference(copy.published(CONTROL)?), published];
    report.compare(bridge.published("bridge with DNAT")?, rows)?;

    let (from, to) = (plain.client.namespace()?, outside.namespace()?);
    let target = SocketAddr::new(outside.address(), EGRESS_PORT);
    let path = Path::plain("egress", from, to, target);
    let egress = Row { path, floors: Some(("egress", [0.71, 0.73, 0.63])) };
    let rows = vec![Row::reference(copy.egress(CONTROL)?), egress];
    report.compare(bridge.egress("bridge with masquerading")?, rows)?;
    [bridge, copy].into_iter().for_each(Bridge::finish);
    lab.finish();
    Ok(())
}

/// Compares on an underlay whose interfaces cannot segment packets, like most virtual ones for
/// tunnels.
fn on_segmenting_underlay(report: &mut Report<3>) -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).wire(Wire::Segmenting).build()?;
    lab.form_cluster()?;
    let plain = Pair::on(&lab, "plain", "")?;
    let mtu_bytes = plain.client.on("plain")?.mtu_bytes;
    let [overlay, copy] = [(); 2].map(|()| Overlay::build(mtu_bytes, Wire::Segmenting));
    let (overlay, copy) = (overlay?, copy?);
    let rows = [copy.vxlan(CONTROL)?, plain.path("plain network")?].map(Row::reference);
    report.compare(overlay.vxlan("hand-made, no segmentation")?, rows.into())?;
    [overlay, copy].into_iter().for_each(Overlay::finish);
    lab.finish();
    Ok(())
}

fn against_swarm(report: &mut Report<3>) -> anyhow::Result<()> {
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
    let floors = Some(("docker", [1.35, 1.30, 1.25]));
    let weft = Row { path: path("Docker containers", "weft", "weft")?, floors };
    report.compare(baseline, vec![control, weft])?;
    lab.finish();
    Ok(())
}

impl Pair {
    /// Creates the network and its containers. `options` are for the server's attach.
    fn on(lab: &Lab, network: &'static str, options: &str) -> anyhow::Result<Self> {
        lab.host(1).weft(&format!("network create {network}"))?.ok()?;
        let client = lab.host(1).container(&format!("{network}-client"))?;
        let server = lab.host(2).container(&format!("{network}-server"))?;
        client.attach(network, "")?;
        let address = server.attach(network, options)?.ips().next().context("no address")?;
        client.reaches(&address.to_string(), TIMEOUT)?;
        Ok(Self { network, client, server, address })
    }

    fn path(&self, name: &'static str) -> anyhow::Result<Path> {
        Path::between(name, &self.client, &self.server, (self.address, CONTAINER_PORT).into())
    }

    /// Admits only the client to the server, and waits until the server's host enforces that.
    fn add_policies(&self, lab: &Lab) -> anyhow::Result<()> {
        let (network, from, to) = (self.network, self.client.name(), self.server.name());
        let stranger = lab.host(1).container("stranger")?;
        stranger.attach(network, "")?;
        stranger.reaches(&self.address.to_string(), TIMEOUT)?;
        lab.host(2).weft(&format!("policy allow {network} --from {from} --to {to}"))?.ok()?;
        lab.host(2).weft(&format!("policy deny {network} --to {to}"))?.ok()?;
        eventually(TIMEOUT, "the policies apply", || {
            let is_denied = stranger.sh(&format!("ping -c 1 -W 1 {}", self.address)).is_err();
            is_denied.then_some(()).context("the stranger still reaches the server")
        })
    }
}

/// Creates a service. Returns its VIP once the host of `client` serves it.
fn serve(client: &Container, network: &str, name: &str, options: &str) -> anyhow::Result<IpAddr> {
    let host = client.host();
    host.weft(&format!("service create {name} --network {network} {options}"))?.ok()?;
    let service = host.weft_json(&format!("service inspect {name} --network {network}"))?;
    let vip = service[0]["vips"][0].as_str().context("the service has no VIP")?.parse()?;
    eventually(TIMEOUT, "the service is ready", || {
        anyhow::ensure!(client.resolve(name)? == [vip], "{name} does not resolve to {vip}");
        Ok(vip)
    })
}

impl<const N: usize> Row<N> {
    /// Creates a row without floors.
    fn reference(path: Path) -> Self {
        Self { path, floors: None }
    }
}

impl<const N: usize> Report<N> {
    fn new(columns: [Column; N], rounds: usize) -> Self {
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED);
        table.set_header(["Baseline", "Path"].into_iter().chain(columns.map(|(.., title)| title)));
        Self { columns, rounds, table, figures: Vec::new() }
    }

    fn compare(&mut self, baseline: Path, rows: Vec<Row<N>>) -> anyhow::Result<()> {
        let (others, floors): (Vec<_>, Vec<_>) =
            rows.into_iter().map(|row| (row.path, row.floors)).unzip();
        let paths: Vec<_> = [baseline].into_iter().chain(others).collect();
        let columns =
            self.columns.iter().map(|(operation, ..)| measure(&paths, *operation, self.rounds));
        let columns = columns.collect::<anyhow::Result<Vec<_>>>()?;
        for (own, floors) in (1..).zip(floors) {
            let ratios = array::from_fn(|at| columns[at][own].relative_to(&columns[at][0]));
            self.add([paths[0].name, paths[own].name], ratios, floors);
        }
        Ok(())
    }

    /// Adds a row. `names` are those of the baseline and the path.
    fn add(&mut self, names: [&str; 2], ratios: [Ratio; N], floors: Option<(&str, [f64; N])>) {
        let cells = ratios.iter().map(Ratio::to_string);
        self.table.add_row(names.map(str::to_owned).into_iter().chain(cells));
        let Some((prefix, floors)) = floors else { return };
        for (((_, suffix, _), ratio), floor) in self.columns.iter().zip(ratios).zip(floors) {
            let (name, target) = (format!("path_{prefix}_{suffix}").leak(), Target::AtLeast(floor));
            self.figures.push(Figure { name, value: ratio.median, unit: "x", target });
        }
    }
}
