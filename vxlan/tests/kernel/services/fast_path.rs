//! Tests of the shortcuts for TCP and tunnel packets. `cached_flows` tests the flow cache.

mod eviction;
mod segments;

mod connections;
mod copies;
mod differential;
mod dead_host;
mod former_backends;
mod states;
mod tunnel;

use std::{net::IpAddr, path::Path, sync::Arc, thread, time::Instant};

use weft_model::Source;
use weft_vxlan::Namespace;

use crate::services::{
    pair::{Service, VIPS, ips, run, run_isolated, runtime_builder},
    site::{CLIENT, Options, PublishedPort, Site, SiteHost, TARGET, addresses},
    traffic::{RequestError, TIMEOUT, TcpClient, serve},
};

/// A way from a client to a server. Host 1 has the client, or the published port.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Route {
    /// To container 2, on a port of no service.
    Direct,
    /// To container 2, on the port to which the VIP leads.
    ToBackend,
    Vip,
    /// From the external client to container 1.
    Published,
    /// From the external client to container 2.
    PublishedRemote,
    /// Like `PublishedRemote`, but container 2 sees its gateway's address.
    Masked,
    Egress,
}

impl Route {
    /// Returns the client's namespace and the address that it connects to.
    fn ends(self, site: &Site, is_v6: bool) -> (&Namespace, (IpAddr, u16)) {
        let (ips, port) = match self {
            Self::Direct => (ips(2), PLAIN_PORT),
            Self::ToBackend => (ips(2), TARGET),
            Self::Vip => (VIPS, VIP_PORT),
            Self::Published => (addresses(1), 8001),
            Self::PublishedRemote => (addresses(1), 8002),
            Self::Masked => (addresses(1), 8003),
            Self::Egress => (addresses(CLIENT), TARGET),
        };
        let client = if self.is_external() { &site.client } else { &site.sandboxes[&1] };
        (client, (ips[usize::from(is_v6)], port))
    }

    /// Returns whether the client is outside the cluster.
    fn is_external(self) -> bool {
        matches!(self, Self::Published | Self::PublishedRemote | Self::Masked)
    }
}

/// The routes that pass a gateway, and so conntrack.
const TRANSLATED: [Route; 6] = [
    Route::ToBackend,
    Route::Vip,
    Route::Published,
    Route::PublishedRemote,
    Route::Masked,
    Route::Egress,
];

const PLAIN_PORT: u16 = 81;
const VIP_PORT: u16 = 8080;

/// Runs `test` on a site that has every [`Route`].
fn on_fast_site(test: impl AsyncFnOnce(Site) + Send + 'static) {
    run_isolated(runtime_builder(), async move |dir| test(build(&dir, false).await).await);
}

async fn build(dir: &Path, is_slow: bool) -> Site {
    let site = Site::new(dir, Options { is_slow, has_nat_addresses: true }).await;
    serve(2, &site.sandboxes[&2], PLAIN_PORT);
    // Allow reusing a port in `TIME_WAIT`.
    for client in [&site.sandboxes[&1], &site.client] {
        run(client, "sysctl -qw net.ipv4.tcp_tw_reuse=1");
    }
    serve(CLIENT, &site.client, TARGET);
    let masked = PublishedPort { source: Source::Snat, ..PublishedPort::new(8003, &[2]) };
    site.open(&[PublishedPort::new(8001, &[1]), PublishedPort::new(8002, &[2]), masked]).await;
    set_backends(&site, &[2]).await;
    site
}

/// Makes the VIPs lead to `containers`.
async fn set_backends(site: &Site, containers: &[u8]) {
    for host in site.hosts.values() {
        host.change(|network, balance| {
            network.vips = VIPS.into();
            let service = Service::new(VIP_PORT, TARGET, containers).balance(host.n);
            balance
                .frontends
                .extend(service.frontends.iter().map(|(at, pool)| (*at, Arc::clone(pool))));
        });
        host.carries_network().await;
        host.is_open().await;
    }
}

/// Returns the conntrack entry of a connection in the network's namespace, or an empty string.
fn conntrack_entry(host: &SiteHost, connection: &TcpClient) -> String {
    let list = format!("conntrack -L -p tcp --sport {} 2>/dev/null", connection.port());
    [4, 6].map(|family| run(&host.network_namespace(), &format!("{list} -f ipv{family}"))).concat()
}

/// Opens a connection, and checks that its packets bypass host 1's conntrack after the first request.
fn open_cached(site: &Site, route: Route, is_v6: bool) -> TcpClient {
    let (client, to) = route.ends(site, is_v6);
    let mut connection = TcpClient::start(client, to).unwrap();
    let counts = |connection: &TcpClient| {
        let entry = conntrack_entry(&site.hosts[&1], connection);
        assert!(entry.contains("ESTABLISHED") && entry.contains("ASSURED"), "{entry}");
        entry.split(' ').filter(|word| word.starts_with("packets=")).collect::<String>()
    };
    // A pass of the agent sends one packet through the slow path.
    let is_cached = (0..10).any(|_| {
        let before = counts(&connection);
        connection.check_alive().unwrap();
        counts(&connection) == before
    });
    assert!(is_cached, "conntrack sees the packets to {to:?}");
    connection
}

/// Connects from a port that an earlier connection has just used.
fn reconnect(client: &Namespace, port: u16, to: (IpAddr, u16)) -> TcpClient {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match TcpClient::start_from(client, port, to) {
            Err(RequestError::PortInTimeWait) if Instant::now() < deadline => thread::yield_now(),
            outcome => return outcome.unwrap(),
        }
    }
}

/// Returns the number of packets that a link has received and sent.
fn packets(namespace: &Namespace, link: &str) -> [u64; 2] {
    let counts =
        run(namespace, &format!("awk '$1 == \"{link}:\" {{ print $3, $11 }}' /proc/net/dev"));
    let mut counts = counts.split_whitespace().map(|count| count.parse().unwrap());
    [(); 2].map(|()| counts.next().unwrap())
}
