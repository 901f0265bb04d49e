//! The paths of the tutorial's setup: a default deny, several backends and pools of connections.

use std::net::{IpAddr, SocketAddr};

use anyhow::Context as _;
use weft_testbed::{Builder, Container, Docker, Lab, Upstream, Wire, eventually};

use super::{
    CONTAINER_PORT, CONTROL, Column, EGRESS_PORT, PUBLISHED_PORT, Report, Row, TIMEOUT,
    handmade::{Bridge, Overlay},
    serve,
};
use crate::path_cost::{Operation, Path, measure};

pub(super) const COLUMNS: [Column; 2] = [
    (Operation::Pooled, "pool", "Pooled requests"),
    (Operation::Connect, "connect", "New connections"),
];
pub(super) const NETWORK: &str = "app";
pub(super) const DOMAIN: &str = "outside.example";
const DOCKER_PORT: u16 = 8090;
const DOCKER: &str = "Docker's bridge beside weft";

/// Host 1 has the client and a replica of `web`. Host 2 has two more, `db`, and a container without a
/// VIP. Host 3 runs no agent, and is the external client and server.
pub(super) struct Setup {
    client: Container,
    db: Container,
    plain: Container,
    web: [Container; 3],
    db_vip: IpAddr,
    web_vip: IpAddr,
    _upstream: Upstream,
    lab: Lab,
}

#[derive(Clone, Copy)]
pub(super) enum Route {
    Direct,
    Vip,
    Backend,
    VipOfThree,
    RemotePort,
    LocalPort,
    Egress,
}

impl Route {
    pub(super) const ALL: [Self; 7] = [
        Self::Direct,
        Self::Vip,
        Self::Backend,
        Self::VipOfThree,
        Self::RemotePort,
        Self::LocalPort,
        Self::Egress,
    ];

    /// Returns the name of the route's results, and their lower bounds.
    fn floors(self) -> (&'static str, [f64; 2]) {
        match self {
            Self::Direct => ("deny_direct", [1.12, 1.05]),
            Self::Vip => ("deny_vip", [1.05, 0.77]),
            Self::Backend => ("deny_backend", [1.05, 0.77]),
            Self::VipOfThree => ("deny_vip3", [1.15, 0.80]),
            Self::RemotePort => ("deny_remote", [1.15, 0.78]),
            Self::LocalPort => ("deny_local", [0.66, 0.55]),
            Self::Egress => ("deny_egress", [0.66, 0.57]),
        }
    }
}

impl Setup {
    pub(super) fn build(lab: Builder) -> anyhow::Result<Self> {
        let lab = lab.hosts(3).build()?;
        let outside = lab.host(3).address();
        let upstream = Upstream::start(&lab, move |_| vec![outside])?;
        lab.form_cluster_of(2)?;
        let one = lab.host(1);
        one.weft(&format!("network create {NETWORK} --icc=false"))?.ok()?;

        let start = |host, name: &str, service: &str| {
            let container = lab.host(host).container(name)?;
            container.attach(NETWORK, &format!("--service {service}"))?;
            anyhow::Ok(container)
        };
        let client = start(1, "client", "proxy")?;
        let db = start(2, "db1", "db")?;
        let plain = start(2, "plain1", "plain")?;
        let web = [start(1, "web1", "web")?, start(2, "web2", "web")?, start(2, "web3", "web")?];

        for to in ["--to web", "--to db", "--to plain", &format!("--to-domain {DOMAIN}")] {
            one.weft(&format!("policy allow {NETWORK} --from proxy {to}"))?.ok()?;
        }
        one.weft(&format!("policy deny {NETWORK} --from proxy --to-cidr 0.0.0.0/0"))?.ok()?;

        let published = format!("--publish {PUBLISHED_PORT}:{CONTAINER_PORT}");
        let db_vip = serve(&client, NETWORK, "db", &published)?;
        let web_vip = serve(&client, NETWORK, "web", "")?;
        for server in web.iter().chain([&db, &plain]) {
            client.reaches(&address(server)?.to_string(), TIMEOUT)?;
        }
        Ok(Self { client, db, plain, web, db_vip, web_vip, _upstream: upstream, lab })
    }

    /// Returns a route's path once it carries connections. A server listens for one path at a time.
    pub(super) fn path(&self, route: Route) -> anyhow::Result<Path> {
        let Self { client, db, plain, web, lab, .. } = self;
        let inside = client.namespace()?;
        let outside = lab.host(3).namespace()?;
        let published_on = |host| (lab.host(host).address(), PUBLISHED_PORT);

        let path = match route {
            Route::Direct => Path::to("direct", inside, [plain], (address(plain)?, CONTAINER_PORT)),
            Route::Vip => {
                Path::to("VIP with one backend", inside, [db], (self.db_vip, CONTAINER_PORT))
            }
            Route::Backend => {
                Path::to("directly to that backend", inside, [db], (address(db)?, CONTAINER_PORT))
            }
            Route::VipOfThree => {
                Path::to("VIP with three backends", inside, web, (self.web_vip, CONTAINER_PORT))
            }
            Route::RemotePort => {
                Path::to("published port, remote backend", outside, [db], published_on(1))
            }
            Route::LocalPort => {
                Path::to("published port, local backend", outside, [db], published_on(2))
            }
            Route::Egress => {
                client.resolve(DOMAIN)?;
                let target = SocketAddr::new(lab.host(3).address(), EGRESS_PORT);
                Ok(Path::plain("egress by domain", inside, outside, target))
            }
        }?;
        wait_for_connections(&path)?;
        Ok(path)
    }

    fn row(&self, route: Route) -> anyhow::Result<Row<2>> {
        Ok(Row { path: self.path(route)?, floors: Some(route.floors()) })
    }

    pub(super) fn finish(self) {
        self.lab.finish();
    }
}

pub(super) fn compare(report: &mut Report<2>) -> anyhow::Result<()> {
    let setup = Setup::build(Lab::builder())?;
    against_overlay(&setup, report)?;
    against_bridge(&setup, report)?;
    setup.finish();
    Ok(())
}

fn against_overlay(setup: &Setup, report: &mut Report<2>) -> anyhow::Result<()> {
    let mtu_bytes = setup.client.on(NETWORK)?.mtu_bytes;
    let overlay = Overlay::build(mtu_bytes, Wire::Plain)?;
    let copy = Overlay::build(mtu_bytes, Wire::Plain)?;
    for route in [Route::Direct, Route::Vip, Route::Backend] {
        let rows = vec![Row::reference(copy.vxlan(CONTROL)?), setup.row(route)?];
        report.compare(overlay.vxlan("hand-made VXLAN")?, rows)?;
    }

    let site = overlay.site()?;
    let copied_site = copy.site()?;
    let rows = vec![Row::reference(copied_site.spread(CONTROL)?), setup.row(Route::VipOfThree)?];
    report.compare(site.spread("hand-made VXLAN, three servers")?, rows)?;
    let rows = vec![Row::reference(copied_site.mesh(CONTROL)?), setup.row(Route::RemotePort)?];
    report.compare(site.mesh("hand-made mesh")?, rows)?;

    drop((site, copied_site));
    [overlay, copy].into_iter().for_each(Overlay::finish);
    Ok(())
}

fn against_bridge(setup: &Setup, report: &mut Report<2>) -> anyhow::Result<()> {
    let lab = &setup.lab;
    let outside = lab.host(3).namespace()?;
    let docker = Docker::start(lab, 2)?;
    docker.container("bridged", &format!("-p {DOCKER_PORT}:{CONTAINER_PORT}"))?;
    let bridged = docker.process("bridged")?;
    let bridge = Bridge::build()?;
    let copy = Bridge::build()?;

    let target = (lab.host(2).address(), DOCKER_PORT);
    let rows = vec![
        Row::reference(copy.published(CONTROL)?),
        Row::reference(Path::to(DOCKER, outside.clone(), [&bridged], target)?),
        setup.row(Route::LocalPort)?,
    ];
    report.compare(bridge.published("bridge with DNAT")?, rows)?;

    let target = SocketAddr::new(lab.host(3).address(), DOCKER_PORT);
    let rows = vec![
        Row::reference(copy.egress(CONTROL)?),
        Row::reference(Path::plain(DOCKER, bridged.namespace()?, outside, target)),
        setup.row(Route::Egress)?,
    ];
    report.compare(bridge.egress("bridge with masquerading")?, rows)?;
    [bridge, copy].into_iter().for_each(Bridge::finish);
    Ok(())
}

fn address(container: &Container) -> anyhow::Result<IpAddr> {
    container.on(NETWORK)?.ips().next().context("the container has no address")
}

/// Waits until `path` carries connections, and returns its row.
pub(super) fn ready(path: Path, floors: (&'static str, [f64; 2])) -> anyhow::Result<Row<2>> {
    wait_for_connections(&path)?;
    Ok(Row { path, floors: Some(floors) })
}

fn wait_for_connections(path: &Path) -> anyhow::Result<()> {
    eventually(TIMEOUT, path.name, || measure(std::slice::from_ref(path), Operation::Connect, 1))?;
    Ok(())
}
