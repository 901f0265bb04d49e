//! The lab of one contender: a client on h1, a server on h2, and the link between them.

use std::{fmt, net::SocketAddr, time::Duration};

use anyhow::{Context as _, ensure};
use clap::ValueEnum;
use weft_testbed::{Container, Daemon, Lab, Link, Oversize, SealingView, eventually};

use super::upload::Upload;
use crate::sealed::wireguard::{self, WIREGUARD_GO};

pub(super) const MEGABITS_PER_SECOND: f64 = 40.0;

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub(super) enum Path {
    /// The path's MTU equals that of the interfaces
    Wide,
    /// A router on the path has an MTU of 1400 bytes
    Narrow,
    /// weft's hosts reach each other only through a third one
    Relayed,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Contender {
    Bare,
    /// A second bare link, which shows the noise.
    Control,
    WireguardGo,
    Weft,
}

impl Contender {
    /// In the order of their declaration, so that a contender indexes the results.
    pub(super) const ALL: [Self; 4] = [Self::Bare, Self::Control, Self::WireguardGo, Self::Weft];
}

pub(super) struct Site {
    path: Path,
    pub(super) upload: Upload,
    containers: Vec<Container>,
    daemons: Vec<Daemon>,
    lab: Lab,
}

impl Site {
    pub(super) fn build(contender: Contender, path: Path) -> anyhow::Result<Self> {
        // The others have no relays, so they get a direct link with the same round-trip time.
        let path = match path {
            Path::Relayed if contender != Contender::Weft => Path::Wide,
            path => path,
        };
        let lab = Lab::builder().hosts(if path == Path::Relayed { 3 } else { 2 }).build()?;
        let upload = Upload {
            client: lab.host(1).namespace()?,
            server: lab.host(2).namespace()?,
            target: SocketAddr::new(lab.host(2).address(), PORT),
        };

        let mut site = Self { path, upload, containers: Vec::new(), daemons: Vec::new(), lab };
        site.set_rtt(SETUP_RTT)?;
        match contender {
            Contender::Bare | Contender::Control => {}
            Contender::WireguardGo => site.start_wireguard()?,
            Contender::Weft => site.start_weft()?,
        }
        Ok(site)
    }

    /// Sets the round-trip time between the client and the server, and a queue of that length.
    pub(super) fn set_rtt(&self, rtt: Duration) -> anyhow::Result<()> {
        let link = Link::default().rate(MEGABITS_PER_SECOND, rtt).delay(rtt / 2);
        match self.path {
            Path::Wide => self.lab.set_link(1, 2, link),
            Path::Narrow => self.lab.set_link(1, 2, link.mtu(NARROW_MTU_BYTES, Oversize::Reported)),
            Path::Relayed => self.lab.set_links_of(3, link.delay(rtt / 4)),
        }
    }

    pub(super) fn finish(self) {
        drop(self.containers);
        drop(self.daemons);
        self.lab.finish();
    }

    fn start_wireguard(&mut self) -> anyhow::Result<()> {
        self.daemons = WIREGUARD_GO.connect_hosts(&self.lab)?;
        self.upload.target.set_ip(wireguard::address(2));

        // WireGuard does not discover the path's MTU, so set it as an operator would.
        if self.path == Path::Narrow {
            let mtu_bytes = NARROW_MTU_BYTES - WIREGUARD_OVERHEAD_BYTES;
            for host in self.lab.hosts() {
                host.sh(&format!("ip link set wg0 mtu {mtu_bytes}"))?;
            }
        }
        Ok(())
    }

    fn start_weft(&mut self) -> anyhow::Result<()> {
        let lab = &self.lab;
        lab.form_cluster()?;
        lab.create_network("app --encrypted")?;
        lab.host(1).weft(&format!("service create store --network app --port {PORT}"))?.ok()?;

        let client = lab.host(1).container("client")?;
        let server = lab.host(2).container("server")?;
        client.attach("app", "")?;
        server.attach("app", "--service store")?;
        if self.path == Path::Relayed {
            lab.partition(&[1], &[2])?;
        }

        eventually(TIMEOUT, "the tunnel has measured its path", || {
            let peer = SealingView::read(lab.host(1))?.peer("h2")?;
            ensure!(peer.via.is_some() == (self.path == Path::Relayed), "{peer:?}");
            peer.path_mtu.context("the path's MTU is unknown")
        })?;
        client.reaches("server", TIMEOUT)?;

        let addresses = eventually(TIMEOUT, "the service resolves", || client.resolve("store"))?;
        ensure!(addresses != client.resolve("server")?, "the service has no VIP");
        self.upload = Upload {
            client: client.namespace()?,
            server: server.namespace()?,
            target: SocketAddr::new(*addresses.first().context("no address")?, PORT),
        };
        self.containers = vec![client, server];
        Ok(())
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Wide => "wide",
            Self::Narrow => "narrow",
            Self::Relayed => "relayed",
        })
    }
}

const NARROW_MTU_BYTES: u16 = 1400;
/// The room that wg-quick(8) leaves for WireGuard's headers.
const WIREGUARD_OVERHEAD_BYTES: u16 = 80;
const PORT: u16 = 5000;
const SETUP_RTT: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_mins(1);
