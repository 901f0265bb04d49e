//! Large TCP and UDP data crosses every kind of path, by address, VIP and published port.
//!
//! ```text
//!   visitor ── h1 (client, published port) ══ path under test ══ h2 (server)
//!                └───────────────── h3 (relay) ─────────────────┘
//! ```

mod mirror;

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Container, Family, Lab, Link, Oversize, eventually};

use self::mirror::Mirror;
use crate::paths::path_is;

#[test]
fn service_works_on_a_narrow_encrypted_path() -> anyhow::Result<()> {
    let path = Path::Narrow(Oversize::Dropped);
    Case { transport: Transport::Encrypted, family: Family::V4, path }.run()
}

#[test]
#[ignore = "builds 18 labs: run `make test-paths`"]
fn every_path_carries_large_packets() {
    let mut failures = Vec::new();
    for transport in [Transport::Plain, Transport::Encrypted] {
        for family in [Family::V4, Family::V6] {
            let cases = transport.paths().into_iter().map(|path| Case { transport, family, path });
            let runs: Vec<_> = cases.map(|case| thread::spawn(move || case.run())).collect();
            failures.extend(runs.into_iter().filter_map(|run| run.join().unwrap().err()));
        }
    }

    let failures: Vec<_> = failures.iter().map(|error| format!("{error:#}")).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

#[derive(Clone, Copy, Debug)]
struct Case {
    transport: Transport,
    /// The family of the underlay and the visitor. The containers use both.
    family: Family,
    path: Path,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Transport {
    Plain,
    Encrypted,
}

#[derive(Clone, Copy, Debug)]
enum Path {
    Wide,
    Narrow(Oversize),
    /// Silently becomes narrow under load.
    Shrinking,
    /// Leads through a relay, whose second leg is narrow.
    Relayed,
}

impl Transport {
    fn paths(self) -> Vec<Path> {
        let mut paths = vec![
            Path::Wide,
            Path::Narrow(Oversize::Reported),
            Path::Narrow(Oversize::Dropped),
            Path::Shrinking,
        ];
        if self == Self::Encrypted {
            paths.push(Path::Relayed);
        }
        paths
    }

    /// Returns a link at or near the transport's minimum. VXLAN needs room for IPv6's 1280 bytes.
    fn narrow_link(self, oversize: Oversize) -> Link {
        match self {
            Self::Plain => wide_link().mtu(1380, oversize),
            Self::Encrypted => wide_link().mtu(1280, oversize),
        }
    }
}

impl Case {
    fn run(self) -> anyhow::Result<()> {
        self.check().with_context(|| format!("{self:?}"))
    }

    fn check(self) -> anyhow::Result<()> {
        let lab = self.build_lab()?;
        let client = lab.host(1).container("client")?;
        let server = lab.host(2).container("server")?;
        self.deploy(&lab, &client, &server)?;
        let _mirror = Mirror::start(&server, PORT)?;

        let routes = routes(&lab, &client, &server)?;
        for route in &routes {
            eventually(TIMEOUT, &route.name, || mirror::datagram(&route.from, route.to, 10))?;
        }

        match self.path {
            Path::Wide | Path::Narrow(_) => {}
            Path::Shrinking => self.shrink_under_load(&lab, &routes)?,
            Path::Relayed => path_is(lab.host(1), "h2", "relay")?,
        }
        for route in &routes {
            self.send_large_data(route).with_context(|| route.name.clone())?;
        }

        if self.transport == Transport::Encrypted {
            let link = client.sh("ip link show eth0")?;
            let expected = format!("mtu {} ", self.mtu_on_wide_path());
            ensure!(link.contains(&expected), "the network's MTU has changed: {link}");
        }
        lab.finish();
        Ok(())
    }

    fn build_lab(self) -> anyhow::Result<Lab> {
        let builder = Lab::builder().hosts(if matches!(self.path, Path::Relayed) { 3 } else { 2 });
        let lab = match self.family {
            Family::V4 => builder.build()?,
            Family::V6 => builder.underlay_v6().build()?,
        };

        match self.path {
            Path::Wide | Path::Shrinking => lab.set_link(1, 2, wide_link())?,
            Path::Narrow(oversize) => lab.set_link(1, 2, self.transport.narrow_link(oversize))?,
            Path::Relayed => lab.set_link(2, 3, self.transport.narrow_link(Oversize::Dropped))?,
        }
        lab.form_cluster()?;

        if matches!(self.path, Path::Relayed) {
            lab.partition(&[1], &[2])?;
        }
        Ok(lab)
    }

    /// Attaches the containers under a default deny, and publishes the server's service.
    fn deploy(self, lab: &Lab, client: &Container, server: &Container) -> anyhow::Result<()> {
        lab.create_network(match self.transport {
            Transport::Plain => "app --ipv6",
            Transport::Encrypted => "app --ipv6 --encrypted",
        })?;
        client.attach("app", "")?;
        server.attach("app", "--service mirror")?;
        lab.host(1).sh(&format!(
            "weft policy deny app
             weft policy allow app --from client --to mirror --port {PORT} --port {PORT}/udp
             weft service create mirror --network app -p {PORT}:{PORT} -p {PORT}:{PORT}/udp"
        ))?;

        if self.transport == Transport::Encrypted {
            client.sh(DROP_MTU_ERRORS)?;
            server.sh(DROP_MTU_ERRORS)?;
            lab.underlay_sh(DROP_FRAGMENTS)?;
        }
        Ok(())
    }

    /// Narrows the path while a connection on each route has data in flight. All must recover.
    fn shrink_under_load(self, lab: &Lab, routes: &[Route]) -> anyhow::Result<()> {
        let mut streams = Vec::new();
        for route in routes {
            let stream = mirror::connect(&route.from, route.to)?;
            mirror::exchange(&stream, STREAM_BYTES)?;
            streams.push(stream);
        }

        let loads: Vec<_> = streams
            .into_iter()
            .map(|stream| {
                thread::spawn(move || {
                    (0..10).try_for_each(|_| mirror::exchange(&stream, STREAM_BYTES))
                })
            })
            .collect();
        lab.set_link(1, 2, self.transport.narrow_link(Oversize::Dropped))?;

        for (route, load) in routes.iter().zip(loads) {
            let result = load.join().expect("the load does not panic");
            result.with_context(|| format!("the open connection to {} failed", route.name))?;
        }
        ensure!(lab.link_counters(1, 2).oversized > 0, "no packet met the narrow path");
        Ok(())
    }

    fn send_large_data(self, route: &Route) -> anyhow::Result<()> {
        mirror::exchange(&mirror::connect(&route.from, route.to)?, STREAM_BYTES)?;

        let headers = if route.to.is_ipv4() { 20 + 8 } else { 40 + 8 };
        let mut lengths = vec![self.mtu_on_wide_path() - headers];
        if !route.is_visitor {
            // The sender fragments this one.
            lengths.push(5000);
        }
        for len in lengths {
            let what = format!("a datagram of {len} bytes returns");
            eventually(TIMEOUT, &what, || mirror::datagram(&route.from, route.to, len))?;
        }
        Ok(())
    }

    fn mtu_on_wide_path(self) -> usize {
        match (self.transport, self.family) {
            (Transport::Plain, Family::V4) => 1450,
            (Transport::Plain, Family::V6) => 1430,
            (Transport::Encrypted, Family::V4) => 1418,
            (Transport::Encrypted, Family::V6) => 1398,
        }
    }
}

/// A client's network namespace, and an address at which it reaches the server.
struct Route {
    name: String,
    from: PathBuf,
    to: SocketAddr,
    is_visitor: bool,
}

fn routes(lab: &Lab, client: &Container, server: &Container) -> anyhow::Result<Vec<Route>> {
    let service = lab.host(1).weft_json("service inspect mirror")?;
    let vips: Vec<IpAddr> = serde_json::from_value(service[0]["vips"].clone())?;
    let addresses: Vec<IpAddr> = server.on("app")?.ips().collect();

    let mut routes = vec![Route {
        name: "the published port".into(),
        from: lab.underlay_namespace(),
        to: SocketAddr::new(lab.host(1).address(), PORT),
        is_visitor: true,
    }];
    for (kind, ips) in [("address", addresses), ("VIP", vips)] {
        ensure!(ips.len() == 2, "expected one {kind} in each family: {ips:?}");
        for ip in ips {
            routes.push(Route {
                name: format!("the {kind} {ip}"),
                from: client.namespace()?,
                to: SocketAddr::new(ip, PORT),
                is_visitor: false,
            });
        }
    }
    Ok(routes)
}

fn wide_link() -> Link {
    Link::default().delay(Duration::from_millis(5))
}

const PORT: u16 = 7000;
const STREAM_BYTES: usize = 100_000;
const TIMEOUT: Duration = Duration::from_mins(1);

const DROP_MTU_ERRORS: &str = "nft 'table inet strict {
  chain input {
    type filter hook input priority 0
    icmp type destination-unreachable icmp code frag-needed drop
    icmpv6 type packet-too-big drop
  }
}'";

/// The chain runs before the kernel reassembles fragments.
const DROP_FRAGMENTS: &str = "nft 'table inet strict {
  chain arriving {
    type filter hook prerouting priority -450
    ip frag-off & 0x3fff != 0 drop
    exthdr frag exists drop
  }
}'";
