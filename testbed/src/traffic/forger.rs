use std::net::{IpAddr, SocketAddr};

use anyhow::Context as _;
use etherparse::PacketBuilder;
use socket2::{Domain, Protocol, Socket, Type};

use crate::{Datagram, Lab};

/// A raw socket that sends IPv4 UDP datagrams with arbitrary source addresses on the lab's
/// underlay.
#[derive(Debug)]
pub struct Forger {
    socket: Socket,
}

impl Forger {
    /// Opens the socket in the underlay's namespace, outside all hosts.
    ///
    /// # Errors
    ///
    /// Fails if a raw socket cannot be created.
    pub fn open(lab: &Lab) -> anyhow::Result<Self> {
        let raw = Protocol::from(RAW);
        let open = || Ok(Socket::new(Domain::IPV4, Type::RAW, Some(raw))?);
        Ok(Self { socket: crate::in_network_namespace(&lab.underlay_namespace(), open)? })
    }

    /// Sends one datagram.
    ///
    /// # Errors
    ///
    /// Fails if an address is not IPv4 or the send fails.
    pub fn send(&self, datagram: &Datagram) -> anyhow::Result<()> {
        let Datagram { source, destination, payload } = datagram;
        let (IpAddr::V4(from), IpAddr::V4(to)) = (source.ip(), destination.ip()) else {
            anyhow::bail!("cannot send from {source} to {destination}: only IPv4 is supported")
        };
        let mut packet = Vec::new();
        PacketBuilder::ipv4(from.octets(), to.octets(), 64)
            .udp(source.port(), destination.port())
            .write(&mut packet, payload)?;
        let target: SocketAddr = SocketAddr::new(to.into(), 0);
        self.socket
            .send_to(&packet, &target.into())
            .with_context(|| format!("cannot send {} bytes to {destination}", packet.len()))?;
        Ok(())
    }
}

/// IPPROTO_RAW: the socket sends complete IP packets (raw(7)).
const RAW: i32 = 255;
