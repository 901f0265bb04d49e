//! `weft trace`: follows a connection through DNS, service VIP, backend, FDB entry, host, interface
//! and socket, and then attempts the connection.

mod probe;
mod forwarder;
mod access;
mod service;
mod dual_stack;
mod host_names;
mod host_access;
mod gateway;
mod published;

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use weft_api::{client::encode, types::Step};
use weft_control::{
    HOST_SANDBOX, Snapshot, cluster::Placed, projection::Target, refusal::Refusal,
    state::LocalEndpoint,
};
use weft_dns::ask_server;
use weft_host::checks::Steps;
use weft_model::{Chain, Domain, Liveness, Network, NodeId, PolicyPort};
use weft_shell::command;
use weft_vxlan::{Namespace, NamespaceError};

use super::{
    Diagnosis, Port, container::UNANSWERED_QUERY, in_query, milliseconds, ping::not_found,
    sandbox_of,
};
use crate::host::echo::{SMALL, echo};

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
            // The source is on another host, so that host's agent runs the trace.
            let path =
                format!("/v1/trace?from={}&to={}{}", first.endpoint.id, encode(to), in_query(port));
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
    /// The traced name, parsed as the domain of a policy. `None` if it is not a valid domain.
    domain: Option<Domain>,
}

/// One of the source container's endpoints, with its network.
#[derive(Clone, Copy)]
struct Attachment<'a> {
    local: &'a LocalEndpoint,
    network: &'a Network,
}

impl<'a> Trace<'a> {
    /// Returns the source container's endpoints on all of its networks.
    fn attachments(&self) -> Vec<Attachment<'a>> {
        let Snapshot { state, cluster, .. } = self.snapshot;
        state
            .endpoints
            .by_id
            .values()
            .filter(|local| local.endpoint.sandbox == self.local.endpoint.sandbox)
            .filter_map(|local| {
                Some(Attachment { local, network: cluster.network(local.endpoint.network)? })
            })
            .collect()
    }

    /// For each of the first `MAX_FOLLOWED` addresses, checks every hop on the path to it and then
    /// attempts the connection.
    async fn try_addresses(&mut self, addresses: Vec<IpAddr>, port: Option<Port>) {
        for ip in addresses.into_iter().take(MAX_FOLLOWED) {
            self.follow(ip, port).await;
            self.diagnosis.follow_published(&mut self.steps, self.snapshot, ip, port).await;
            self.connect(ip, port).await;
        }
    }

    /// Resolves `name` from inside the container, using its weft DNS server.
    async fn resolve(&mut self, name: &str, port: Option<Port>) -> Vec<IpAddr> {
        let from = &self.local.endpoint.name;
        let attached = self.diagnosis.report.attached(self.local.endpoint.id);
        let Some(server) = attached.ok().and_then(|attached| attached.resolvers.first().copied())
        else {
            self.steps.unknown("name", format!("{from} has no weft DNS server"));
            return Vec::new();
        };

        let query = name.to_owned();
        let address = SocketAddr::new(server, 53);
        let ask = move || Ok::<_, NamespaceError>(ask_server(address, &query, TIMEOUT));
        match self.sandbox.run_async(ask).await {
            Ok(Ok(response)) if !response.addresses.is_empty() => {
                let answers: Vec<String> =
                    response.addresses.iter().map(ToString::to_string).collect();
                self.steps.passed(
                    "name",
                    format!("DNS server {server} resolves {name} to {}", answers.join(", ")),
                );
                return response.addresses;
            }
            Ok(Ok(response)) => {
                let is_explained = self.refused_name(policy_port(port));
                if !is_explained {
                    self.missing_name(server, name, &response.code);
                }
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

    /// Records a failed step for a DNS answer that has the response code `code` and no address. If
    /// a container or service has `name` but was left out of the answer, the step also gives the
    /// reason.
    fn missing_name(&mut self, server: IpAddr, name: &str, code: &str) {
        let records = self.diagnosis.report.why(name).map_or_default(|why| why.records);
        let hidden = records.into_iter().find_map(|record| {
            Some(format!("; {} on {} is hidden: {}", record.owner, record.node, record.hidden?))
        });
        let hidden = hidden.unwrap_or_default();

        let why = command!("weft why {}", name);
        self.steps.failed(
            "name",
            format!("DNS server {server} returns no address for {name} ({code}){hidden}"),
            format!("run `{why}` to see which containers and networks have this name"),
        );
    }

    /// Checks each hop to `ip`, using both the cluster state and probe packets.
    async fn follow(&mut self, ip: IpAddr, port: Option<Port>) {
        let cluster = &self.snapshot.cluster;
        let from = &self.local.endpoint.name;
        // Continue from the source's endpoint on the network whose subnet contains `ip`.
        let direct = self
            .attachments()
            .into_iter()
            .find(|attachment| attachment.network.pool_of(ip).is_some());
        let Some(Attachment { local, network }) = direct else {
            if !self.follow_forwarder(ip, policy_port(port)).await {
                self.follow_unattached(ip, port).await;
            }
            return;
        };
        self.local = local;

        if let Some(other) = cluster.conflict(network.id) {
            let name = &network.name;
            let other = other.id.short();
            return self.steps.failed(
                "network",
                format!(
                    "network {name} is disabled because network {other} has the same name or VNI"
                ),
                format!(
                    "remove one of the networks with `{}` or `{}`",
                    command!("weft network rm {}", network.id.short()),
                    command!("weft network rm {}", other)
                ),
            );
        }
        self.steps.passed("network", format!("{from} and {ip} are on network {}", network.name));

        // The address belongs to a service, to the network's gateway or to a container.
        if let Some(service) =
            cluster.services(network.id).find(|service| service.vips.contains(&ip))
        {
            return self.follow_service(network, service, ip, port).await;
        }
        if gateway::explain(&mut self.steps, self.snapshot, network, ip, port) {
            return;
        }

        // Several endpoints may use a floating address. Follow the one with the latest claim.
        let users = cluster.endpoints(network.id);
        let users =
            users.filter(|placed| placed.endpoint.usable_ips(network).any(|usable| usable == ip));
        match users.max_by_key(|placed| (placed.endpoint.floating.get(&ip), placed.node)) {
            Some(target) => self.follow_endpoint(network, target, port).await,
            None => self.steps.failed(
                "address",
                format!("no container or service has address {ip} on network {}", network.name),
                "run `weft ps` to list the containers' addresses",
            ),
        }
    }

    /// Follows an address that is on none of the source's networks.
    async fn follow_unattached(&mut self, ip: IpAddr, port: Option<Port>) {
        let from = &self.local.endpoint.name;
        let network =
            self.snapshot.cluster.networks().find(|network| network.pool_of(ip).is_some());
        match network {
            Some(network) if self.local.endpoint.sandbox == HOST_SANDBOX => {
                self.diagnosis.enter(&mut self.steps, self.snapshot, network, ip, port).await;
            }
            Some(network) => {
                let name = &network.name;
                let attach =
                    command!("weft attach container:{} --network {} --name {}", from, name, from);
                self.steps.failed(
                    "network",
                    format!("{ip} belongs to network {name}, but {from} is not attached to {name}"),
                    format!("run `{attach}`"),
                );
            }
            None => {
                self.steps.unknown(
                    "network",
                    format!("{ip} is outside all weft networks, so {from} uses its default route"),
                );
                self.follow_outside(ip, policy_port(port));
            }
        }
    }

    /// Checks the policies for `target`, the path to its host, and the container itself.
    async fn follow_endpoint(&mut self, network: &Network, target: Placed<'_>, port: Option<Port>) {
        let Self { diagnosis, snapshot, local, .. } = *self;
        let id = target.endpoint.id;
        let name = &target.endpoint.name;

        let ips: Vec<_> = target.endpoint.ips().collect();
        let to = Target::Endpoint(target.endpoint);
        let is_allowed = self.policy(network, &local.endpoint, to, policy_port(port))
            && self.published(network, &local.endpoint, &ips, policy_port(port));
        if !is_allowed {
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
        let name = &target.endpoint.name;
        let mac = target.endpoint.mac;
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
        let entry = overlay.and_then(|forwarding| forwarding.remotes.get(&mac));

        let evidence = match entry.map(|entry| entry.vtep) {
            Some(vtep) if cluster.node(target.node).is_some_and(|node| node.vtep == vtep) => {
                let evidence =
                    format!("the FDB entry for {mac} ({name}) points to {node} at {vtep}");
                self.steps.passed("fdb", evidence);
                return true;
            }
            Some(vtep) => format!(
                "the FDB entry for {mac} ({name}) points to {vtep}, which is not the \
                 address of {node}"
            ),
            None => format!("this host has no FDB entry for {name} on {node}"),
        };
        let remedy =
            "run `weft status --details` and check the fdb table; the agent keeps retrying";
        self.steps.failed("fdb", evidence, remedy);
        true
    }

    /// Tests the tunnel that carries `network` to `node`, once for each node.
    async fn tunnel(&mut self, network: &Network, node: NodeId) {
        let Self { diagnosis, snapshot, .. } = *self;
        if !self.tunnels.insert(node) {
            return;
        }
        if network.encrypted {
            diagnosis.encrypted_tunnel(&mut self.steps, snapshot, node).await;
        } else {
            diagnosis.vxlan(&mut self.steps, snapshot, node).await;
        }
    }
}

/// Converts a port to the form that policies use. Returns `None` if there is no port or the port is
/// 0.
fn policy_port(port: Option<Port>) -> Option<PolicyPort> {
    let (protocol, port) = port?;
    Some(PolicyPort { protocol, port: port.try_into().ok()? })
}
