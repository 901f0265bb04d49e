//! Traces a connection whose source or destination is given as the name of a host.

use std::{
    net::{IpAddr, SocketAddr},
    time::Instant,
};

use tokio::{
    net::{TcpStream, lookup_host},
    time::timeout,
};
use weft_api::{client::encode, types::Step};
use weft_control::{
    Snapshot,
    cluster::{
        Cluster,
        lookup::{self, Reference},
    },
    refusal::Refusal,
};
use weft_host::checks::Steps;
use weft_model::{Chain, Network, NodeId, Protocol};
use weft_shell::command;

use super::{
    Diagnosis, MAX_FOLLOWED, Port, SMALL, TIMEOUT, Trace, echo, in_query, milliseconds, not_found,
    published::host_at,
};

/// An address in the cluster to which a host traces a connection.
#[derive(Clone, Copy)]
struct Destination<'a> {
    ip: IpAddr,
    /// The network that uses the address, or `None` if only a host has it.
    network: Option<&'a Network>,
}

impl Trace<'_> {
    /// Resolves `name` in the container. If that gives no usable address and a host has the name,
    /// returns the host's address instead.
    pub(super) async fn resolve_name_or_host(
        &mut self,
        name: &str,
        port: Option<Port>,
    ) -> Vec<IpAddr> {
        let addresses = self.resolve(name, port).await;
        // Treat an answer with only loopback addresses as unusable, because a host's resolver often
        // returns one for the host's own name.
        if addresses.iter().all(IpAddr::is_loopback)
            && let Some(ip) = address_of_host(self.snapshot, name)
            && self.diagnosis.report.why(name).is_ok_and(|why| why.records.is_empty())
        {
            // Discard the steps of the DNS lookup, whose failure is expected for a host's name.
            self.steps = self.diagnosis.steps(self.snapshot);
            let from = &self.local.endpoint.name;
            let evidence = format!("host {name} has address {ip}, but {from} cannot use that name");
            self.steps.unknown("name", evidence);
            return vec![ip];
        }
        addresses
    }
}

impl Diagnosis {
    /// Traces a connection from the host `from` itself. Only destinations in the cluster are
    /// allowed, because any member can request such a trace.
    pub(super) async fn trace_from_host(
        &self,
        snapshot: &Snapshot,
        from: &str,
        to: &str,
        port: Option<Port>,
    ) -> Result<Vec<Step>, Refusal> {
        let cluster = &snapshot.cluster;
        let host = lookup::optional_node(cluster, from)?.ok_or_else(|| not_found(from))?.id;
        if host != snapshot.me {
            return self.trace_on_peer(snapshot, host, to, port).await;
        }

        let addresses = self.resolve_on_host(snapshot, to).await;
        let destinations = destinations_in_cluster(snapshot, to, addresses);

        let mut steps = self.steps(snapshot);
        if destinations.is_empty() {
            steps.failed(
                "address",
                format!("{to} is no host, container or service of this cluster"),
                "start the trace in a container to test other destinations",
            );
        }

        for destination in destinations.into_iter().take(MAX_FOLLOWED) {
            self.follow_from_host(&mut steps, snapshot, destination, port).await;
        }
        Ok(steps.into_inner())
    }

    /// Adds the steps of a connection from this host to one destination.
    async fn follow_from_host(
        &self,
        steps: &mut Steps,
        snapshot: &Snapshot,
        Destination { ip, network }: Destination<'_>,
        port: Option<Port>,
    ) {
        // Stop if the host has no access to the destination's network.
        if let Some(network) = network
            && !self.enter(steps, snapshot, network, ip, port).await
        {
            return;
        }

        // Check the container behind the address: through a published port, or directly.
        let cluster = &snapshot.cluster;
        self.follow_published(steps, snapshot, ip, port).await;
        if let Some((_, placed)) = lookup::endpoints(cluster, &ip.to_string()).first() {
            self.check_backend(steps, snapshot, placed.node, placed.endpoint.id, port).await;
        }

        let remedy = remedy_for_host(&cluster.node_name(snapshot.me), network);
        self.connect_from_host(steps, ip, port, remedy).await;
    }

    /// Asks `host` to trace a connection from itself.
    async fn trace_on_peer(
        &self,
        snapshot: &Snapshot,
        host: NodeId,
        to: &str,
        port: Option<Port>,
    ) -> Result<Vec<Step>, Refusal> {
        let path = format!("/v1/trace?from={host}&to={}{}", encode(to), in_query(port));
        self.read(snapshot, host, &path).await
    }

    /// Resolves `name` as an IP address, a host's name or a cluster name, or else with the host's
    /// DNS.
    async fn resolve_on_host(&self, snapshot: &Snapshot, name: &str) -> Vec<IpAddr> {
        if let Some(ip) = name.parse().ok().or_else(|| address_of_host(snapshot, name)) {
            return vec![ip];
        }
        let mut addresses: Vec<_> = match self.report.resolve(name, None) {
            Ok(resolved) => resolved.answers.iter().map(|answer| answer.address).collect(),
            Err(_) => match timeout(TIMEOUT, lookup_host((name, 0))).await {
                Ok(Ok(sockets)) => sockets.map(|socket| socket.ip()).collect(),
                Ok(Err(_)) | Err(_) => Vec::new(),
            },
        };
        addresses.dedup();
        addresses
    }

    /// Attempts a TCP handshake if a TCP port is given, otherwise a ping.
    async fn connect_from_host(
        &self,
        steps: &mut Steps,
        ip: IpAddr,
        port: Option<Port>,
        remedy: String,
    ) {
        let Some((Protocol::Tcp, number)) = port else {
            return match echo(&self.host, ip, SMALL).await.map(|echo| echo.round_trip) {
                Ok(Some(time)) => steps
                    .passed("probe", format!("{ip} replies to a ping in {}", milliseconds(time))),
                Ok(None) => steps.unknown("probe", format!("{ip} does not reply to pings")),
                Err(error) => {
                    steps.unknown("probe", format!("cannot ping {ip}: {}", Chain(&error)))
                }
            };
        };

        let target = SocketAddr::new(ip, number);
        let started = Instant::now();
        let connected = timeout(TIMEOUT, TcpStream::connect(target)).await;
        match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(_) => {
                let time = milliseconds(started.elapsed());
                steps.passed("probe", format!("the host connects to {target} in {time}"));
            }
            Err(error) => {
                steps.lost("probe", format!("the host cannot connect to {target}: {error}"), remedy)
            }
        }
    }
}

/// Selects the `addresses` of `name` that belong to a host or a network of this cluster.
fn destinations_in_cluster<'a>(
    snapshot: &'a Snapshot,
    name: &str,
    addresses: Vec<IpAddr>,
) -> Vec<Destination<'a>> {
    let cluster = &snapshot.cluster;
    let containers = lookup::endpoints(cluster, name);

    let mut destinations = Vec::new();
    for ip in addresses {
        // Subnets may overlap, so prefer a network in which `name` is a container.
        let preferred = containers.iter().map(|(network, _)| *network);
        let all = cluster.networks().map(|network| &**network);
        let network = preferred.chain(all).find(|network| is_in_use(cluster, network, ip));
        if network.is_some() || host_at(snapshot, ip).is_some() {
            destinations.push(Destination { ip, network });
        }
    }
    destinations
}

/// Returns the advice for a failed connection from `host`. `network` is the destination's network,
/// or `None` if the destination is a host.
fn remedy_for_host(host: &str, network: Option<&Network>) -> String {
    match network {
        Some(network) => format!(
            "connect to a published port, or run `{}` on {host} to give it access to the network",
            command!("weft expose {}", network.name)
        ),
        None => "run `weft ps` to list the published ports, and check the firewalls of the \
                 destination and its provider"
            .into(),
    }
}

/// Returns whether `ip` belongs to a service, the gateway or a container of `network`.
fn is_in_use(cluster: &Cluster, network: &Network, ip: IpAddr) -> bool {
    let is_gateway =
        network.driver.has_gateway() && network.pools.iter().any(|pool| pool.gateway == ip);
    let mut container_ips = cluster.endpoints(network.id).flat_map(|placed| placed.endpoint.ips());
    is_gateway
        || cluster.services(network.id).any(|service| service.vips.contains(&ip))
        || container_ips.any(|address| address == ip)
}

fn address_of_host(snapshot: &Snapshot, name: &str) -> Option<IpAddr> {
    let wanted = Reference::new(name);
    let mut nodes = snapshot.cluster.members().filter_map(|member| member.node.as_ref());
    nodes.find(|node| wanted.is_name(&node.name)).map(|node| node.vtep.ip())
}
