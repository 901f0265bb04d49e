//! Probes whether a host is up while its agent is unresponsive.
//!
//! A running kernel rejects traffic to a closed port, with an ICMP port unreachable error for UDP
//! and a reset for TCP. The UDP probe also works through a firewall that allows only the gossip
//! port. Neither probe needs privileges or a running agent. The result feeds the failure detector,
//! so that an agent restart does not mark its node as suspect.
//!
//! Behind such a firewall only the UDP probe can work, and it fails if the kernel rate-limits its
//! ICMP errors or a stalled agent keeps the port open. Other parts of the agent therefore probe the
//! host as well, with a VXLAN path probe or a ping.

use std::{
    io::{self, ErrorKind},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::{
    net::{TcpStream, UdpSocket},
    time,
};

/// Returns whether the host at the agent address `address` responds to a UDP or TCP probe within
/// one second.
pub(crate) async fn is_up(address: SocketAddr) -> bool {
    let responded = async {
        tokio::select! {
            true = probe_udp(address) => true,
            true = probe_tcp(address) => true,
            else => false,
        }
    };
    time::timeout(TRIES * PAUSE, responded).await.unwrap_or(false)
}

/// Returns whether the host rejects a datagram with an ICMP port unreachable error.
async fn probe_udp(address: SocketAddr) -> bool {
    let any = match address {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let probe = async {
        let socket = UdpSocket::bind(any).await?;
        socket.connect(address).await?;
        for _ in 0..TRIES {
            socket.send(&[0]).await?;
            if let Ok(response) = time::timeout(PAUSE, socket.recv(&mut [0])).await {
                return response;
            }
        }
        Err(io::Error::from(ErrorKind::TimedOut))
    };
    probe.await.is_err_and(|error: io::Error| error.kind() == ErrorKind::ConnectionRefused)
}

/// Returns whether the host accepts or resets a TCP connection.
async fn probe_tcp(address: SocketAddr) -> bool {
    match TcpStream::connect(address).await {
        Ok(_) => true,
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    }
}

const TRIES: u32 = 4;
const PAUSE: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn probe_succeeds_with_and_without_agent() {
        let agent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = agent.local_addr().unwrap();
        assert!(
            is_up(address).await,
            "the TCP reset must count as a response while the UDP port is silent"
        );
        drop(agent);
        assert!(is_up(address).await);
        assert!(probe_udp(address).await);
    }
}
