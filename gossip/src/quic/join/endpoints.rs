//! The sockets of a join.
//!
//! A stateless firewall admits responses only to the agent's port. All seeds of an address family
//! therefore share one socket, so that every attempt can use that port.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use futures::future::join_all;
use quinn::{Endpoint, EndpointConfig, VarInt};
use socket2::{Domain, Socket, Type};

use crate::{
    identity::PrivateKey,
    quic::{open_endpoint, tls::endpoint_config},
};

const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The QUIC endpoints of a join, each opened on first use.
pub(super) struct Endpoints {
    bind: SocketAddr,
    config: EndpointConfig,
    by_address: BTreeMap<IpAddr, Endpoint>,
}

impl Endpoints {
    pub(super) fn new(bind: SocketAddr, key: &PrivateKey) -> Self {
        Self { bind, config: endpoint_config(key), by_address: BTreeMap::new() }
    }

    /// Returns the endpoint from which to contact `seed`.
    pub(super) fn towards(&mut self, seed: SocketAddr) -> io::Result<Endpoint> {
        let ip = match seed {
            _ if !self.bind.ip().is_unspecified() => self.bind.ip(),
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };

        match self.by_address.entry(ip) {
            Entry::Occupied(entry) => Ok(entry.get().clone()),
            Entry::Vacant(entry) => {
                let socket = bind(SocketAddr::new(ip, self.bind.port()))
                    .or_else(|_| bind(SocketAddr::new(ip, 0)))?;
                let endpoint = open_endpoint(self.config.clone(), None, socket, None)?;
                Ok(entry.insert(endpoint).clone())
            }
        }
    }

    /// Closes all connections, and waits briefly for the close packets to be sent. Their delivery
    /// is not required.
    pub(super) async fn close(self) {
        for endpoint in self.by_address.values() {
            endpoint.close(VarInt::from_u32(0), b"closed: join attempt finished");
        }
        let idle = join_all(self.by_address.values().map(Endpoint::wait_idle));
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, idle).await;
    }
}

fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    if address.is_ipv6() {
        // Leave the same port free for the IPv4 socket.
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}
