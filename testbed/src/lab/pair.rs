use std::{net::IpAddr, time::Duration};

use anyhow::Context as _;

use crate::{Attachment, Container, Lab, eventually};

/// Two containers on different hosts that are attached to the same network and can reach each
/// other.
#[derive(Debug)]
pub struct Pair {
    pub one: Container,
    pub two: Container,
    /// The IPv4 address of `one`.
    pub near: IpAddr,
    /// The IPv4 address of `two`.
    pub far: IpAddr,
}

impl Pair {
    /// Attaches `NAME-one` on host 1 and `NAME-two` on host 2, and waits for connectivity.
    ///
    /// # Errors
    ///
    /// Fails if an attach fails or the containers cannot reach each other within 60 s.
    pub fn attach(lab: &Lab, network: &str, name: &str) -> anyhow::Result<Self> {
        let one = lab.host(1).container(&format!("{name}-one"))?;
        let two = lab.host(2).container(&format!("{name}-two"))?;
        let [near, far] = [&one, &two].map(|container| address(container, network));
        let pair = Self { near: near?, far: far?, one, two };
        pair.reach_each_other()?;
        Ok(pair)
    }

    /// Waits until each container resolves the other's name and can ping all its addresses.
    ///
    /// # Errors
    ///
    /// Fails if a step takes more than 60 s.
    pub fn reach_each_other(&self) -> anyhow::Result<()> {
        for (from, to) in [(&self.one, &self.two), (&self.two, &self.one)] {
            // Ping by address first. A name can resolve before the data path is ready, and a slow
            // lookup would hide that.
            for ip in to.attachments().iter().flat_map(Attachment::ips) {
                from.reaches(&ip.to_string(), TIMEOUT)?;
            }
            let what = format!("{} resolves {}", from.name(), to.name());
            eventually(TIMEOUT, &what, || from.resolve(to.name()).map(drop))?;
        }
        Ok(())
    }
}

fn address(container: &Container, network: &str) -> anyhow::Result<IpAddr> {
    Ok(container.attach(network, "")?.ip4.context("no IPv4 address")?.into())
}

const TIMEOUT: Duration = Duration::from_mins(1);
