//! Firewall rules that drop DNS queries, instead of rejecting them, while no agent is running.
//!
//! The C library retries a dropped query, so the restarted agent can answer it. The rules stay in
//! the kernel when the agent exits.

use std::{
    fmt::Write as _,
    net::IpAddr,
    path::{Path, PathBuf},
};

use tokio::task::{JoinHandle, spawn_blocking};
use weft_model::Chain;
use weft_vxlan::{DnsRedirect, Namespace, load_rules, refuse_dns};

/// Installs rules so that DNS queries to a network's gateways are dropped, not rejected, while the
/// agent is down. Blocks.
pub(super) fn prepare_gateways(network: &Namespace, gateways: &[IpAddr]) {
    if let Err(error) = load_rules(network, &[DELETE_TABLE, &gateway_rules(gateways)].concat()) {
        let network = network.path().display();
        let error = Chain(&error);
        tracing::debug!(%network, %error, "failed to install the rules that hold DNS queries during an agent restart");
    }
}

/// The pending removal of the DNS rules from a sandbox that is leaving its last network.
///
/// The rules are removed after the interface. Removing them locks the sandbox's nftables for about
/// 15 ms, which would delay the link deletion and every other link operation on the host.
pub(super) struct RuleRemoval {
    rules: Option<(DnsRedirect, PathBuf)>,
    removal: Option<JoinHandle<()>>,
}

impl RuleRemoval {
    pub(super) fn new(redirect: DnsRedirect, sandbox: PathBuf) -> Self {
        Self { rules: Some((redirect, sandbox)), removal: None }
    }

    /// Starts removing the rules, unless removal has already started.
    pub(super) fn begin(&mut self) {
        if let Some((redirect, sandbox)) = self.rules.take() {
            self.removal = Some(spawn_blocking(move || {
                end(&sandbox);
                redirect.end();
            }));
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.removal.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Waits until the rules are removed, so that new rules can be installed in the sandbox.
    pub(super) async fn finish(mut self) {
        self.begin();
        if let Some(removal) = self.removal {
            // Ignore a join error, because it only matters that the task has ended.
            let _ = removal.await;
        }
    }
}

/// Removes the rules that hold DNS queries from a sandbox that has left its last network. Blocks.
fn end(sandbox: &Path) {
    // A deleted namespace has no rules to remove.
    let Ok(namespace) = Namespace::open(sandbox) else { return };
    if let Err(error) = refuse_dns(&namespace) {
        let sandbox = sandbox.display();
        let error = Chain(&error);
        tracing::debug!(%sandbox, %error, "failed to remove the rules that hold DNS queries");
    }
}

/// An nft script that deletes the table. It adds the table first, because deleting a missing table
/// fails.
const DELETE_TABLE: &str = "add table inet weft_dns_pause\ndelete table inet weft_dns_pause\n";

/// Returns nft rules that drop the kernel's replies for a closed port 53 on the gateways: the ICMP
/// unreachable error for UDP, and the reset for a TCP SYN. Other packets are unaffected.
fn gateway_rules(gateways: &[IpAddr]) -> String {
    let mut rules = "table inet weft_dns_pause {\n  chain output {\n".to_owned();
    rules.push_str("    type filter hook output priority filter\n");
    for gateway in gateways {
        // An ICMP error quotes the packet that caused it: the 8-byte ICMP header is followed by the
        // query's IP header and then its ports. `@th,OFFSET,LENGTH` matches bits of that message.
        //
        //          quoted destination address    quoted destination port
        //   IPv4   (8 + 16) * 8 = bit 192        (8 + 20 + 2) * 8 = bit 240
        //   IPv6   (8 + 24) * 8 = bit 256        (8 + 40 + 2) * 8 = bit 400
        let (icmp, to_gateway, port_offset, family) = match gateway {
            IpAddr::V4(ip) => ("icmp", format!("@th,192,32 {:#x}", ip.to_bits()), 240, "ip"),
            IpAddr::V6(ip) => ("icmpv6", format!("@th,256,128 {:#x}", ip.to_bits()), 400, "ip6"),
        };
        let _ = writeln!(
            rules,
            "    {icmp} type destination-unreachable {to_gateway} @th,{port_offset},16 53 drop"
        );

        // The kernel answers a SYN for a closed port with RST and ACK, and sequence number 0.
        let _ = writeln!(
            rules,
            "    {family} saddr {gateway} tcp sport 53 tcp flags & (rst | ack) == rst | ack \
             tcp sequence 0 drop"
        );
    }
    rules.push_str("  }\n}\n");
    rules
}

#[cfg(test)]
mod tests {
    use std::{
        io::ErrorKind,
        net::{SocketAddr, TcpStream, UdpSocket},
        thread,
        time::Duration,
    };

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(200);

    /// Returns the errors from a UDP query and a TCP connection attempt to `at`.
    fn query_errors(at: SocketAddr) -> [ErrorKind; 2] {
        let any = if at.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(any).unwrap();
        socket.connect(at).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.send(b"query").unwrap();
        let by_udp = socket.recv(&mut [0; 9]).unwrap_err().kind();
        [by_udp, TcpStream::connect_timeout(&at, TIMEOUT).unwrap_err().kind()]
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn closed_dns_port_drops_and_other_ports_reject() {
        let errors = thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("run the tests as root");
            let namespace = Namespace::current().unwrap();
            namespace.take_up_loopback().unwrap();
            let gateways = ["127.0.0.1", "::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
            load_rules(&namespace, &[DELETE_TABLE, &gateway_rules(&gateways)].concat()).unwrap();
            gateways.map(|ip| [53, 54].map(|port| query_errors((ip, port).into())))
        });
        let waits = [ErrorKind::WouldBlock, ErrorKind::TimedOut];
        let refused = [ErrorKind::ConnectionRefused; 2];
        assert_eq!(errors.join().unwrap(), [[waits, refused]; 2]);
    }
}
