//! Tests of the shortcuts for TCP and tunnel packets. `cached_flows` tests the flow cache.

mod connections;
mod differential;
mod tunnel;

use std::{net::IpAddr, path::Path, sync::Arc};

use weft_vxlan::Namespace;

use crate::{
    lab::{Service, VIPS, ips, run, run_isolated, runtime_builder},
    site::{CLIENT, Options, PublishedPort, Site, SiteHost, TARGET, addresses},
    traffic::{TcpClient, serve},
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
            Self::Egress => (addresses(CLIENT), TARGET),
        };
        let is_external = matches!(self, Self::Published | Self::PublishedRemote);
        let client = if is_external { &site.client } else { &site.sandboxes[&1] };
        (client, (ips[usize::from(is_v6)], port))
    }
}

const PLAIN_PORT: u16 = 81;
const VIP_PORT: u16 = 8080;

/// Runs `test` on a site that has every [`Route`].
fn on_fast_site(test: impl AsyncFnOnce(Site) + Send + 'static) {
    run_isolated(runtime_builder(), async move |dir| test(build(&dir, false).await).await);
}

async fn build(dir: &Path, is_slow: bool) -> Site {
    let site = Site::new(dir, Options { is_slow, has_aliases: true }).await;
    serve(2, &site.sandboxes[&2], PLAIN_PORT);
    serve(CLIENT, &site.client, TARGET);
    site.open(&[PublishedPort::new(8001, &[1]), PublishedPort::new(8002, &[2])]).await;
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

/// Opens connections until host 1 has opened one without conntrack, and returns that one.
fn open_untracked(site: &Site, route: Route, is_v6: bool) -> TcpClient {
    let (client, to) = route.ends(site, is_v6);
    let attempt = |_| {
        let last = TcpClient::start_many(client, to, 100).pop().unwrap();
        conntrack_entry(&site.hosts[&1], &last).is_empty().then_some(last)
    };
    (0..100).find_map(attempt).unwrap_or_else(|| panic!("conntrack sees all connections to {to:?}"))
}

/// Returns the number of packets that a link has received and sent.
fn packets(namespace: &Namespace, link: &str) -> [u64; 2] {
    let counts =
        run(namespace, &format!("awk '$1 == \"{link}:\" {{ print $3, $11 }}' /proc/net/dev"));
    let mut counts = counts.split_whitespace().map(|count| count.parse().unwrap());
    [(); 2].map(|()| counts.next().unwrap())
}
