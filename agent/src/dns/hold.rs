//! What becomes of queries while no agent runs: they are dropped rather than refused, so that the C
//! library asks again, and the next agent answers. The rules for that stay in the kernel.

use std::{
    fmt::Write as _,
    net::IpAddr,
    path::{Path, PathBuf},
};

use tokio::task::{JoinHandle, spawn_blocking};
use weft_model::Chain;
use weft_vxlan::{DnsRedirect, Namespace, load_rules, refuse_dns};

/// Sees to it that queries to a network's gateways wait for the next agent when this one has ended.
/// Blocks.
pub(super) fn prepare_gateways(network: &Namespace, gateways: &[IpAddr]) {
    if let Err(error) = load_rules(network, &[END, &gateway_rules(gateways)].concat()) {
        let (network, error) = (network.path().display(), Chain(&error));
        tracing::debug!(%network, %error, "queries will be refused while no agent runs");
    }
}

/// The rules of a sandbox that leaves its last network.
///
/// They go after its interface: the kernel keeps the sandbox's nftables locked for some 15 ms when it
/// removes them, and would wait for that with the removal of a link, and with every other link of the host.
pub(super) struct Ending {
    rules: Option<(DnsRedirect, PathBuf)>,
    removal: Option<JoinHandle<()>>,
}

impl Ending {
    pub(super) fn new(redirect: DnsRedirect, sandbox: PathBuf) -> Self {
        Self { rules: Some((redirect, sandbox)), removal: None }
    }

    /// Begins to remove them, unless it has.
    pub(super) fn begin(&mut self) {
        if let Some((redirect, sandbox)) = self.rules.take() {
            self.removal = Some(spawn_blocking(move || {
                end(&sandbox);
                redirect.end();
            }));
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.removal.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Waits until the sandbox can have new ones.
    pub(super) async fn finish(mut self) {
        self.begin();
        if let Some(removal) = self.removal {
            // One that has panicked has ended, too.
            let _ = removal.await;
        }
    }
}

/// Lets queries be refused again in a sandbox that is on no network any more. Blocks.
fn end(sandbox: &Path) {
    // One that has ended has no rules left.
    let Ok(namespace) = Namespace::open(sandbox) else { return };
    if let Err(error) = refuse_dns(&namespace) {
        let (sandbox, error) = (sandbox.display(), Chain(&error));
        tracing::debug!(%sandbox, %error, "queries are not refused");
    }
}

/// To be deleted, a table must be there.
const END: &str = "add table inet weft_dns_pause\ndelete table inet weft_dns_pause\n";

/// What the kernel says about port 53 of the gateways when nobody listens there, and nothing else: the
/// ICMP error about a query that was sent there, and the reset of a connection that was never open.
fn gateway_rules(gateways: &[IpAddr]) -> String {
    let mut rules = "table inet weft_dns_pause {\n  chain output {\n".to_owned();
    rules.push_str("    type filter hook output priority filter\n");
    for gateway in gateways {
        // Behind the 8 bytes of the ICMP header comes the query's IP header, with its destination at
        // byte 16 (IPv4, 20 bytes) or 24 (IPv6, 40 bytes), and then its ports.
        let (icmp, destination, port, family) = match gateway {
            IpAddr::V4(ip) => ("icmp", format!("@th,192,32 {:#x}", ip.to_bits()), 240, "ip"),
            IpAddr::V6(ip) => ("icmpv6", format!("@th,256,128 {:#x}", ip.to_bits()), 400, "ip6"),
        };
        let _ = write!(
            rules,
            "    {icmp} type destination-unreachable {destination} @th,{port},16 53 drop\n    \
             {family} saddr {gateway} tcp sport 53 tcp flags & (rst | ack) == rst | ack \
             tcp sequence 0 drop\n"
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

    const PATIENCE: Duration = Duration::from_millis(200);

    /// What becomes of a query by UDP and of a connection.
    fn ask(at: SocketAddr) -> [ErrorKind; 2] {
        let any = if at.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(any).unwrap();
        socket.connect(at).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket.send(b"query").unwrap();
        let by_udp = socket.recv(&mut [0; 9]).unwrap_err().kind();
        [by_udp, TcpStream::connect_timeout(&at, PATIENCE).unwrap_err().kind()]
    }

    #[test]
    fn queries_to_a_gateway_wait_while_nobody_listens_and_other_ports_are_refused() {
        let asked = thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("run the tests as root");
            let namespace = Namespace::current().unwrap();
            namespace.take_up_loopback().unwrap();
            let gateways = ["127.0.0.1", "::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
            load_rules(&namespace, &[END, &gateway_rules(&gateways)].concat()).unwrap();
            gateways.map(|ip| [53, 54].map(|port| ask((ip, port).into())))
        });
        let waits = [ErrorKind::WouldBlock, ErrorKind::TimedOut];
        let refused = [ErrorKind::ConnectionRefused; 2];
        assert_eq!(asked.join().unwrap(), [[waits, refused]; 2]);
    }
}
