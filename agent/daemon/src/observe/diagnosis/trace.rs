//! `weft trace`: follows a connection through DNS, service VIP, backend, FDB entry, host, interface
//! and socket, and then attempts the connection.

mod access;
mod dual_stack;
mod host_names;
mod host_access;
mod gateway;
mod published;

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use weft_api::{client::encode, types::Step};
use weft_control::{
    HOST_SANDBOX, Snapshot,
    cluster::{Placed, ServiceView},
    projection::Target,
    refusal::Refusal,
    state::LocalEndpoint,
};
use weft_dns::ask_server;
use weft_host::checks::{Cause, Steps};
use weft_model::{Chain, Domain, Liveness, Network, Node, NodeId, PolicyPort, Protocol, command};
use weft_vxlan::{Namespace, NamespaceError};

use super::{
    Diagnosis, Port,
    container::UNANSWERED_QUERY,
    echo::{SMALL, echo},
    in_query,
    last_seen::unexplained,
    milliseconds,
    ping::not_found,
    sandbox_of,
};

/// The maximum number of addresses per name, and of backends per service, to follow.
const MAX_FOLLOWED: usize = 4;
/// The timeout of a DNS query or TCP connection attempt.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The container checks that matter only for outgoing connections, and are omitted for the
/// destination.
const OUTBOUND_ONLY_CHECKS: [&str; 2] = ["route", "resolver"];

impl Diagnosis {
    /// Traces a connection from a container or host to a name or address.
    ///
    /// # Errors
    ///
    /// Fails if the source does not exist.
    pub async fn trace(
        &self,
        from: &str,
        to: &str,
        port: Option<Port>,
    ) -> Result<Vec<Step>, Refusal> {
        let snapshot = self.report.snapshot();
        let starts = self.report.find_endpoints(&snapshot, from);
        let Some((_, first)) = starts.first() else {
            return self.trace_from_host(&snapshot, from, to, port).await;
        };
        let here = starts.iter().find(|(_, placed)| placed.node == snapshot.me);
        let Some((_, placed)) = here else {
            let (from, to, port) = (first.endpoint.id, encode(to), in_query(port));
            let path = format!("/v1/trace?from={from}&to={to}{port}");
            return self.read(&snapshot, first.node, &path).await;
        };
        let local =
            snapshot.state.endpoints.get(placed.endpoint.id).ok_or_else(|| not_found(from))?;
        let mut trace = Trace {
            diagnosis: self,
            snapshot: &snapshot,
            local,
            sandbox: sandbox_of(&snapshot, local.endpoint.id)?,
            steps: self.steps(&snapshot),
            tunnels: BTreeSet::new(),
            domain: to.parse().ok(),
        };
        let addresses = match to.parse::<IpAddr>() {
            Ok(ip) => vec![ip],
            Err(_) => trace.resolve_name_or_host(to, port).await,
        };
        if dual_stack::is_outside_name(&snapshot.cluster, &addresses) {
            trace.try_both_families(addresses, port).await;
        } else {
            trace.try_addresses(addresses, port).await;
        }
        Ok(trace.steps.into_inner())
    }
}

/// The state of a trace that starts in a local container.
struct Trace<'a> {
    diagnosis: &'a Diagnosis,
    snapshot: &'a Snapshot,
    /// The source container's endpoint.
    local: &'a LocalEndpoint,
    sandbox: Namespace,
    steps: Steps,
    /// The peers whose tunnel has been tested.
    tunnels: BTreeSet<NodeId>,
    /// The traced name, as a domain policy would have it.
    domain: Option<Domain>,
}

impl Trace<'_> {
    /// Follows the first few `addresses`, and attempts a connection to each.
    async fn try_addresses(&mut self, addresses: Vec<IpAddr>, port: Option<Port>) {
        for ip in addresses.into_iter().take(MAX_FOLLOWED) {
            self.follow(ip, port).await;
            self.diagnosis.follow_published(&mut self.steps, self.snapshot, ip, port).await;
            self.connect(ip, port).await;
        }
    }

    /// Resolves `name` from inside the container, using its weft DNS server.
    async fn resolve(&mut self, name: &str, port: Option<Port>) -> Vec<IpAddr> {
        let (report, from) = (&self.diagnosis.report, &self.local.endpoint.name);
        let attached = report.attached(self.local.endpoint.id);
        let Some(server) = attached.ok().and_then(|attached| attached.resolvers.first().copied())
        else {
            self.steps.unknown("name", format!("{from} has no weft DNS server"));
            return Vec::new();
        };
        let (query, at) = (name.to_owned(), SocketAddr::new(server, 53));
        let ask = move || Ok::<_, NamespaceError>(ask_server(at, &query, TIMEOUT));
        match self.sandbox.run_async(ask).await {
            Ok(Ok(response)) if !response.addresses.is_empty() => {
                let all: Vec<String> = response.addresses.iter().map(ToString::to_string).collect();
                self.steps.passed(
                    "name",
                    format!("DNS server {server} resolves {name} to {}", all.join(", ")),
                );
                return response.addresses;
            }
            Ok(Ok(_)) if self.refused_name(policy_port(port)) => {}
            Ok(Ok(response)) => {
                let records = report.why(name).map(|why| why.records).unwrap_or_default();
                let hidden = records.into_iter().find_map(|record| {
                    Some(format!(
                        "; {} on {} is hidden: {}",
                        record.owner, record.node, record.hidden?
                    ))
                });
                let hidden = hidden.unwrap_or_default();
                self.steps.failed(
                    "name",
                    format!(
                        "DNS server {server} returns no address for {name} ({}){hidden}",
                        response.code
                    ),
                    format!(
                        "run `{}` to see which containers and networks have this name",
                        command!("weft why {}", name)
                    ),
                );
            }
            Ok(Err(error)) => self.steps.failed(
                "name",
                format!("DNS server {server} does not respond to {from}: {error}"),
                UNANSWERED_QUERY,
            ),
            Err(error) => self.steps.unknown("name", Chain(&error).to_string()),
        }
        Vec::new()
    }

    /// Checks each hop to `ip`, using both the cluster state and probe packets.
    async fn follow(&mut self, ip: IpAddr, port: Option<Port>) {
        let cluster = &self.snapshot.cluster;
        let from = &self.local.endpoint.name;
        let own = self.snapshot.state.endpoints.by_id.values();
        let own = own.filter(|its| its.endpoint.sandbox == self.local.endpoint.sandbox);
        let mut own =
            own.filter_map(|its| Some((its, cluster.network(its.endpoint.network)?.as_ref())));
        let Some((start, network)) = own.find(|(_, network)| network.pool_of(ip).is_some()) else {
            let mut networks = cluster.networks();
            return match networks.find(|network| network.pool_of(ip).is_some()) {
                Some(network) if self.local.endpoint.sandbox == HOST_SANDBOX => {
                    self.diagnosis.enter(&mut self.steps, self.snapshot, network, (ip, port)).await;
                }
                Some(network) => self.steps.failed(
                    "network",
                    format!(
                        "{ip} belongs to network {0}, but {from} is not attached to {0}",
                        network.name
                    ),
                    format!(
                        "run `{}`",
                        command!(
                            "weft attach container:{} --network {} --name {}",
                            from,
                            network.name,
                            from
                        )
                    ),
                ),
                None => {
                    self.steps.unknown(
                        "network",
                        format!(
                            "{ip} is outside all weft networks, so {from} uses its default route"
                        ),
                    );
                    self.follow_outside(ip, policy_port(port));
                }
            };
        };
        self.local = start;
        if let Some(other) = cluster.conflict(network.id) {
            let (name, own, other) = (&network.name, network.id.short(), other.id.short());
            return self.steps.failed(
                "network",
                format!(
                    "network {name} is disabled because network {other} has the same name or VNI"
                ),
                format!(
                    "remove one of the networks with `{}` or `{}`",
                    command!("weft network rm {}", own),
                    command!("weft network rm {}", other)
                ),
            );
        }
        self.steps.passed("network", format!("{from} and {ip} are on network {}", network.name));
        if let Some(service) = cluster.services(network.id).find(|its| its.vips.contains(&ip)) {
            return self.follow_service(network, service, ip, port).await;
        }
        if gateway::explain(&mut self.steps, self.snapshot, network, (ip, port)) {
            return;
        }
        // The latest claim owns a floating address.
        let users = cluster.endpoints(network.id);
        let users = users.filter(|its| its.endpoint.usable_ips(network).any(|own| own == ip));
        match users.max_by_key(|its| (its.endpoint.floating.get(&ip), its.node)) {
            Some(target) => self.follow_endpoint(network, target, port).await,
            None => self.steps.failed(
                "address",
                format!("no container or service has address {ip} on network {}", network.name),
                "run `weft ps` to list the containers' addresses",
            ),
        }
    }

    async fn follow_service(
        &mut self,
        network: &Network,
        service: ServiceView<'_>,
        ip: IpAddr,
        port: Option<Port>,
    ) {
        let name = service.name.as_service();
        let ports = service.definition().map_or(&[][..], |definition| &definition.ports);
        let mut target = port;
        if let Some((protocol, number)) = port.filter(|_| !ports.is_empty()) {
            let own = ports.iter().find(|its| (its.protocol, its.port.get()) == (protocol, number));
            let Some(own) = own else {
                let all = ports.iter().map(|its| format!("{}/{}", its.port, its.protocol));
                let all: Vec<String> = all.collect();
                return self.steps.failed(
                    "service",
                    format!(
                        "{ip} is the VIP of service {name}, which has no port {number}/{protocol}"
                    ),
                    format!("use one of the service's ports: {}", all.join(", ")),
                );
            };
            target = Some((protocol, own.target.get()));
        }
        let plane = self.diagnosis.report.data_plane().status().borrow().clone();
        let tables = plane.services.networks.get(&network.id);
        let applied = tables.and_then(|tables| tables.applied.as_ref());
        if !applied.is_some_and(|applied| applied.frontends.keys().any(|at| at.ip == ip)) {
            let error = tables.and_then(|tables| tables.error.as_ref());
            let error = error.map_or_else(String::new, |error| format!(": {error}"));
            return self.steps.failed(
                "service",
                format!("this host has no load-balancing rule for VIP {ip} of service {name}{error}"),
                "run `weft status --details` and check the services table; the agent keeps retrying",
            );
        }
        let pools = applied.into_iter().flat_map(|applied| &applied.frontends);
        let pools = pools.filter(|(at, _)| at.ip == ip).map(|(_, pool)| pool);
        let chosen = service.chosen();
        // With `--prefer local`, this host may use only some of the ready backends.
        let backends = || {
            let ready = chosen.iter().copied().filter(|backend| backend.state.is_ready());
            ready.filter(|backend| {
                backend.prefer() != weft_model::Prefer::Local
                    || pools.clone().any(|pool| pool.backends.contains_key(&backend.endpoint.id))
            })
        };
        let ready = backends().count();
        if ready == 0 {
            let states = service.backends();
            let states =
                states.map(|its| format!("{} is {}", its.endpoint.name, its.state.as_str()));
            let states: Vec<String> = states.collect();
            return self.steps.failed(
                "backend",
                if states.is_empty() {
                    format!("service {name} has no backends")
                } else {
                    format!("service {name} has no ready backend: {}", states.join(", "))
                },
                format!(
                    "run `{}` to see the state of its backends",
                    command!("weft service inspect {}", name).option(
                        "network",
                        self.snapshot.cluster.network(service.network).map(|it| &it.name)
                    )
                ),
            );
        }
        self.steps.passed(
            "service",
            format!("{ip} is the VIP of service {name}; ready backends: {ready}"),
        );
        for backend in backends().take(MAX_FOLLOWED) {
            let placed = Placed { node: backend.node, endpoint: backend.endpoint, alive: true };
            self.follow_endpoint(network, placed, target).await;
        }
    }

    async fn follow_endpoint(&mut self, network: &Network, target: Placed<'_>, port: Option<Port>) {
        let Self { diagnosis, snapshot, local, .. } = *self;
        let (id, name) = (target.endpoint.id, &target.endpoint.name);
        let ends = (&local.endpoint, Target::Endpoint(target.endpoint));
        let ips: Vec<_> = target.endpoint.ips().collect();
        if !(self.policy(network, ends, policy_port(port))
            && self.published(network, &local.endpoint, &ips, policy_port(port)))
        {
            return;
        }
        if target.node != snapshot.me {
            if !self.forwarding(network, target) {
                return;
            }
            diagnosis.ping_underlay_for(&mut self.steps, snapshot, target.node, &[network]).await;
            self.tunnel(network, target.node).await;
        }
        match diagnosis.check_endpoint(snapshot, target.node, id, port).await {
            Ok(mut results) => {
                results.retain(|step| !OUTBOUND_ONLY_CHECKS.contains(&step.part.as_str()));
                self.steps.extend(results);
            }
            Err(refusal) => {
                self.steps.unknown("container", format!("{name}: {}", refusal.message));
            }
        }
        if id != local.endpoint.id {
            diagnosis.ping_across(&mut self.steps, snapshot, network, local, target).await;
        }
    }

    /// Checks that the target's node is alive, and that this host has an FDB entry for the target.
    /// Returns `false` if the node is unreachable.
    fn forwarding(&mut self, network: &Network, target: Placed<'_>) -> bool {
        let cluster = &self.snapshot.cluster;
        let (name, mac) = (&target.endpoint.name, target.endpoint.mac);
        let node = cluster.node_name(target.node);
        if cluster.member(target.node).map(|member| member.liveness) != Some(Liveness::Alive) {
            self.steps.failed(
                "host",
                format!("{name} is on node {node}, which is unreachable"),
                format!("run `{}` to find where packets are lost", command!("weft ping {}", node)),
            );
            return false;
        }
        let plane = self.diagnosis.report.data_plane().status().borrow().clone();
        let overlay = plane.networks.get(&network.id);
        let overlay = overlay.and_then(|overlay| overlay.in_force.forwarding.as_ref());
        let found = overlay.and_then(|its| its.remotes.get(&mac)).map(|entry| entry.vtep);
        match found {
            Some(vtep) if cluster.node(target.node).is_some_and(|node| node.vtep == vtep) => {
                self.steps.passed(
                    "fdb",
                    format!("the FDB entry for {mac} ({name}) points to {node} at {vtep}"),
                );
            }
            found => self.steps.failed(
                "fdb",
                match found {
                    Some(vtep) => format!(
                        "the FDB entry for {mac} ({name}) points to {vtep}, which is not the \
                     address of {node}"
                    ),
                    None => format!("this host has no FDB entry for {name} on {node}"),
                },
                "run `weft status --details` and check the fdb table; the agent keeps retrying",
            ),
        }
        true
    }

    /// Tests the tunnel that carries `network` to `node`, once for each node.
    async fn tunnel(&mut self, network: &Network, node: NodeId) {
        let Self { diagnosis, snapshot, .. } = *self;
        if !self.tunnels.insert(node) {
            return;
        }
        if !network.encrypted {
            return diagnosis.vxlan(&mut self.steps, snapshot, node).await;
        }
        diagnosis.tunnel_quality(&mut self.steps, node);
        let peers = diagnosis.report.encryption().peers.into_iter();
        let fault = peers.filter(|peer| peer.node_id == node).find_map(|peer| peer.fault);
        let Some((fault, peer)) = fault.zip(snapshot.cluster.node(node)) else { return };
        let name = peer.name.as_str();
        let evidence = format!("the encrypted tunnel to {name} is down: {fault}");
        match &peer.sealing {
            Some(sealing) => {
                let to = SocketAddr::new(peer.vtep.ip(), sealing.port);
                let cause = diagnosis.explain_loss(snapshot, evidence, name, to).await;
                self.steps.caused("encryption", cause);
            }
            None => {
                self.steps.failed("encryption", evidence, format!("run `weft status` on {name}"))
            }
        }
    }

    /// Attempts the traced connection: a TCP handshake if a TCP port is given, otherwise a ping.
    async fn connect(&mut self, ip: IpAddr, port: Option<Port>) {
        let from = &self.local.endpoint.name;
        let Some((Protocol::Tcp, number)) = port else {
            return match echo(&self.sandbox, ip, SMALL).await {
                Ok(echo) if echo.largest.is_some() => {
                    let time = echo.round_trip.map(milliseconds).unwrap_or_default();
                    self.steps
                        .passed("probe", format!("{ip} replies to a ping from {from} in {time}"));
                }
                Ok(_) => {
                    let seen = self.investigate(ip, port, None).await;
                    self.steps.unknown(
                        "probe",
                        format!(
                            "{ip} does not reply to pings from {from}{seen}; append :PORT to test a \
                             TCP connection"
                        ),
                    );
                }
                Err(error) => self.steps.failed(
                    "probe",
                    format!("{from} cannot send to {ip}: {}", Chain(&error)),
                    "run `ip route` inside the container to check its routes",
                ),
            };
        };
        let (target, started) = (SocketAddr::new(ip, number), Instant::now());
        let connect = move || -> Result<io::Result<()>, NamespaceError> {
            Ok(TcpStream::connect_timeout(&target, TIMEOUT).map(drop))
        };
        match self.sandbox.run_async(connect).await {
            Ok(Ok(())) => {
                let time = milliseconds(started.elapsed());
                self.steps.passed("probe", format!("{from} connects to {target} in {time}"));
            }
            Ok(Err(error)) => {
                let seen = self.investigate(ip, port, Some(number)).await;
                let evidence = format!("{from} cannot connect to {target}: {error}");
                if error.kind() == io::ErrorKind::ConnectionRefused {
                    let remedy = format!(
                        "the destination or a rule on the path rejected the connection; run `ss \
                         -ltn` at the destination to see whether a process listens on port {number}"
                    );
                    self.steps.lost("probe", evidence, remedy);
                } else {
                    self.steps.lost("probe", evidence + &seen, unexplained(ip));
                }
            }
            Err(error) => self.steps.unknown("probe", Chain(&error).to_string()),
        }
    }

    /// Adds the evidence about a failed connection to `ip`. Returns a clause about the place where a
    /// SYN to `tcp_port`, or else a ping, is last seen.
    async fn investigate(
        &mut self,
        ip: IpAddr,
        port: Option<Port>,
        tcp_port: Option<u16>,
    ) -> String {
        let Self { diagnosis, snapshot, local, .. } = *self;
        let cluster = &snapshot.cluster;
        let own = snapshot.state.endpoints.by_id.values();
        let own = own.filter(|its| its.endpoint.sandbox == local.endpoint.sandbox);
        let own: Vec<_> =
            own.filter_map(|its| Some((its, cluster.network(its.endpoint.network)?))).collect();
        let direct = own.iter().find(|(_, network)| network.pool_of(ip).is_some());
        let default = own.iter().find(|(its, _)| its.default_route);
        if direct.is_none() {
            let has_address = |node: &Node| access::addresses(node).any(|own| own == ip);
            let host = cluster.members().find(|it| it.node.as_ref().is_some_and(has_address));
            let host = host.map(|member| member.id);
            if let Some((_, network)) = default.filter(|_| host != Some(snapshot.me)) {
                let lacks_route = |node: &&Node| {
                    node.is_ipv6_only()
                        && (ip.is_ipv6() || !node.routes.iter().any(|it| it.contains(&ip)))
                };
                let node = cluster.node(snapshot.me).filter(lacks_route);
                match node.and_then(|node| Cause::ipv6_only(node.name.as_str(), network)) {
                    Some(cause) => self.steps.caused("egress", cause),
                    None => diagnosis.explain_egress(&mut self.steps, network.id, ip).await,
                }
            }
            if let Some(host) = host.filter(|host| *host != snapshot.me && port.is_some()) {
                let path = format!("/v1/underlay?node={}{}", snapshot.me, in_query(port));
                // An older agent rejects the request, which is no evidence.
                self.steps.extend(diagnosis.read(snapshot, host, &path).await.unwrap_or_default());
            }
        }
        // A failed step already explains the loss.
        match direct.or(default).filter(|_| !self.steps.explains_loss()) {
            Some((_, network)) => diagnosis.last_seen(&self.sandbox, network, (ip, tcp_port)).await,
            None => String::new(),
        }
    }
}

/// Converts a port to the form that policies use. Returns `None` if there is no port or the port is
/// 0.
fn policy_port(port: Option<Port>) -> Option<PolicyPort> {
    let (protocol, port) = port?;
    Some(PolicyPort { protocol, port: port.try_into().ok()? })
}
