use std::{
    fmt, fs,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use clap::ValueEnum;
use weft_testbed::{Container, Daemon, Host, Lab, Place, Wire, baseline::Baseline, eventually};

use super::{nebula, wireguard};

/// A data path between two hosts, and one row of the result table.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, ValueEnum)]
pub(crate) enum Contender {
    /// Host to host without an overlay: the capacity of the link
    Raw,
    /// Unencrypted kernel VXLAN, configured by hand
    Vxlan,
    /// An unencrypted weft network
    Plain,
    /// An encrypted weft network
    Sealed,
    WireguardGo,
    Nebula,
    Boringtun,
}

impl Contender {
    /// Returns whether the data path stays up between measurements, because its idle cost is
    /// negligible.
    pub(crate) fn stays_up(self) -> bool {
        matches!(self, Self::Raw | Self::Vxlan | Self::Plain | Self::Sealed)
    }
}

impl fmt::Display for Contender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Raw => "raw veth",
            Self::Vxlan => "kernel VXLAN",
            Self::Plain => "weft plain",
            Self::Sealed => "weft encrypted",
            Self::WireguardGo => "wireguard-go",
            Self::Nebula => "nebula",
            Self::Boringtun => "boringtun",
        })
    }
}

/// The two endpoints of a running data path, and the daemons that it needs.
pub(crate) struct Ends {
    pub(crate) from: Place,
    pub(crate) to: Place,
    pub(crate) address: IpAddr,
    pub(crate) mtu_bytes: u16,
    _daemons: Vec<Daemon>,
}

impl Ends {
    pub(super) fn of_containers(
        one: Container,
        other: Container,
        address: IpAddr,
        mtu_bytes: u16,
        daemons: Vec<Daemon>,
    ) -> Self {
        let [from, to] = [one, other].map(Place::Container);
        Self { from, to, address, mtu_bytes, _daemons: daemons }
    }

    /// Waits until the receiver replies to a ping.
    fn reached(self) -> anyhow::Result<Self> {
        let target = self.address.to_string();
        eventually(Duration::from_secs(10), &format!("{target} replies to ping"), || {
            self.from.exec(&["ping", "-n", "-c", "1", "-W", "1", &target])?.ok()
        })?;
        Ok(self)
    }
}

/// Two identical pairs of hosts on which the data paths run. Only one pair runs weft agents.
pub(crate) struct Underlay {
    bare: Lab,
    weft: Option<Lab>,
}

impl Underlay {
    pub(crate) fn build(wire: Wire, contenders: &[Contender]) -> anyhow::Result<Self> {
        let build = || Lab::builder().hosts(2).wire(wire).direct().build();
        let agents = [Contender::Plain, Contender::Sealed];
        let weft = if contenders.iter().any(|contender| agents.contains(contender)) {
            let lab = build()?;
            lab.form_cluster()?;
            Some(lab)
        } else {
            None
        };
        Ok(Self { bare: build()?, weft })
    }

    /// Starts a data path that is not currently running.
    pub(crate) fn start(&self, contender: Contender) -> anyhow::Result<Ends> {
        let lab = &self.bare;
        let ends = match contender {
            Contender::Raw => {
                let [from, to] = [1, 2].map(|index| Place::Host(Arc::clone(lab.host(index))));
                let address = lab.host(2).address();
                Ok(Ends { from, to, address, mtu_bytes: 1500, _daemons: Vec::new() })
            }
            Contender::Vxlan => {
                let Baseline { one, other, address_of_other } =
                    Baseline::build(lab, VXLAN_MTU_BYTES)?;
                Ok(Ends::of_containers(one, other, address_of_other, VXLAN_MTU_BYTES, Vec::new()))
            }
            Contender::Plain => self.weft("plain", ""),
            Contender::Sealed => self.weft("sealed", "--encrypted"),
            Contender::WireguardGo => {
                let program = program("wireguard-go")?;
                let run = ["env", "WG_PROCESS_FOREGROUND=1", &program, "--foreground"];
                wireguard::start(lab, "wireguard-go", &run)
            }
            Contender::Nebula => nebula::start(lab),
            Contender::Boringtun => {
                let program = program("boringtun-cli")?;
                let run = [&program, "--foreground", "--disable-drop-privileges"];
                wireguard::start(lab, "boringtun", &run)
            }
        };
        ends.and_then(Ends::reached).with_context(|| format!("failed to start {contender}"))
    }

    fn weft(&self, network: &str, option: &str) -> anyhow::Result<Ends> {
        let lab = self.weft.as_ref().context("the lab with weft agents was not built")?;
        lab.create_network(&format!("{network} {option}"))?;
        let one = lab.host(1).container(&format!("{network}1"))?;
        let other = lab.host(2).container(&format!("{network}2"))?;
        one.attach(network, "")?;
        let attached = other.attach(network, "")?;
        let address = attached.ip4.context("no IPv4 address")?.into();
        Ok(Ends::of_containers(one, other, address, attached.mtu_bytes, Vec::new()))
    }

    /// Returns the lab on which `contender` runs.
    pub(crate) fn lab(&self, contender: Contender) -> &Lab {
        match (contender, &self.weft) {
            (Contender::Plain | Contender::Sealed, Some(lab)) => lab,
            _ => &self.bare,
        }
    }

    pub(crate) fn finish(self) {
        self.bare.finish();
        if let Some(lab) = self.weft {
            lab.finish();
        }
    }
}

/// Creates a container that is routed through its host, for tunnels that carry IP but not Ethernet.
pub(super) fn routed(host: &Arc<Host>, index: u8, mtu_bytes: u16) -> anyhow::Result<Container> {
    let container = host.container("routed")?;
    let pid = container.pid();
    host.sh(&format!(
        "echo 1 >/proc/sys/net/ipv4/ip_forward
         ip link del v0 2>/dev/null || true
         ip link add v0 mtu {mtu_bytes} type veth peer name eth0 mtu {mtu_bytes} netns {pid}
         ip address add 10.78.{index}.1/24 dev v0
         ip link set v0 up"
    ))?;
    container.sh(&format!(
        "ip link set eth0 up
         ip address add 10.78.{index}.2/24 dev eth0
         ip route add default via 10.78.{index}.1"
    ))?;
    Ok(container)
}

/// Returns the path of a third-party tunnel's binary.
pub(super) fn program(name: &str) -> anyhow::Result<String> {
    let path = peers()?.join("bin").join(name);
    anyhow::ensure!(path.is_file(), "{} is missing: run `make bench-deps`", path.display());
    path.into_os_string()
        .into_string()
        .map_err(|path| anyhow!("path {} is not valid UTF-8", path.display()))
}

/// Returns the names and versions of the tunnels that `make bench-deps` installed.
pub(crate) fn versions() -> anyhow::Result<String> {
    let lines = fs::read_to_string(peers()?.join("versions")).unwrap_or_default();
    Ok(lines.lines().collect::<Vec<_>>().join(", "))
}

/// Returns the directory that `make bench-deps` installs into, next to the build directories.
fn peers() -> anyhow::Result<PathBuf> {
    let program = std::env::current_exe()?;
    Ok(program.ancestors().nth(2).unwrap_or_else(|| Path::new(".")).join("peers"))
}

/// The inner MTU of kernel VXLAN over a 1500-byte IPv4 underlay.
const VXLAN_MTU_BYTES: u16 = 1450;
