use std::sync::Arc;

use anyhow::ensure;

use crate::{Container, Host};

/// A machine without weft on a host's LAN, connected to the host's interface `lan0`. It is the
/// gateway of 10.70.0.0/24 and fd00:70::/64, and also owns the off-link address 198.51.100.7.
#[derive(Debug)]
pub struct Lan(Arc<Host>);

impl Lan {
    /// The `weft` arguments that create the macvlan network `lan` on this link.
    pub const CREATE: &str = "network create -d macvlan -o parent=lan0 --subnet 10.70.0.0/24 \
        --subnet fd00:70::/64 --gateway 10.70.0.1 --gateway fd00:70::1 --ip-range 10.70.0.64/26 \
        --aux-address nas=10.70.0.65 lan";

    /// Creates the machine and links it to `host`.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off or already has a `lan0`.
    pub fn beside(host: &Arc<Host>) -> anyhow::Result<Self> {
        host.sh("ip netns add machine
             ip link add lan0 type veth peer name eth0 netns machine
             ip link set lan0 up
             ip -n machine link set lo up
             ip -n machine addr add 10.70.0.1/24 dev eth0
             ip -n machine addr add fd00:70::1/64 dev eth0 nodad
             ip -n machine addr add 198.51.100.7/32 dev lo
             ip -n machine link set eth0 up")?;
        Ok(Self(Arc::clone(host)))
    }

    /// Runs a command on the LAN machine and returns its stdout.
    ///
    /// # Errors
    ///
    /// Fails if the command fails.
    pub fn machine(&self, command: &str) -> anyhow::Result<String> {
        self.0.sh(&format!("ip netns exec machine {command}"))
    }

    /// Lists the host's namespaces and its links other than the underlay, for leak checks.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn belongings(&self) -> anyhow::Result<String> {
        self.0.sh("ip -o link | sed 's/ state .*//' | grep -v ' eth0@'; ls /run/netns")
    }

    /// Starts the containers `one` and `two` and attaches them to `network`.
    ///
    /// # Errors
    ///
    /// Fails if an attach fails.
    pub fn pair(&self, network: &str) -> anyhow::Result<[Container; 2]> {
        let pair = [self.0.container("one")?, self.0.container("two")?];
        for container in &pair {
            container.attach(network, "")?;
        }
        Ok(pair)
    }

    /// Checks that two containers can ping each other at all their addresses on `network`.
    ///
    /// # Errors
    ///
    /// Fails if a ping gets no reply.
    pub fn meet(one: &Container, two: &Container, network: &str) -> anyhow::Result<()> {
        for (from, to) in [(one, two), (two, one)] {
            let attachment = to.on(network)?;
            ensure!(attachment.ips().count() > 0, "{} has no address on {network}", to.name());
            attachment.ips().try_for_each(|ip| from.ping(&ip.to_string()).map(drop))?;
        }
        Ok(())
    }
}
