use std::{fmt, sync::Arc};

use anyhow::Context as _;
use clap::ValueEnum;
use weft_testbed::{Lab, Place, Wire, baseline::Baseline};

use super::{
    ends::{Ends, program},
    nebula, wireguard,
};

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

/// The inner MTU of kernel VXLAN over a 1500-byte IPv4 underlay.
const VXLAN_MTU_BYTES: u16 = 1450;
