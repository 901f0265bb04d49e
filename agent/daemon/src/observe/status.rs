//! Builds the API's status responses from the core's snapshot and the reconcilers' status.

mod flows;
mod policies;
mod readiness;
mod readings;
mod resolve;
mod services;
mod traffic;
mod why;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ipnet::IpNet;
use time::OffsetDateTime;
use tokio::sync::watch;
use weft_api::{
    text::rfc3339,
    types::{
        Attached, EncryptionStatus, EndpointStatus, NetworkState, NetworkStatus, NodeLiveness,
        NodeStatus, Sandbox, Status, TableStatus, VxlanPath,
    },
};
use weft_control::{
    HOST_SANDBOX, Snapshot,
    cluster::{Cluster, Placed, lookup::network as find},
    projection,
    refusal::Refusal,
    request::{Request, SpaceUsage},
    state::{EndpointState, LocalEndpoint},
};
use weft_desired::{PROBE_NETWORK, PathFault};
use weft_dns::Directory;
use weft_gossip::{Gossip, Liveness, Member, quic::QuicCarrier};
use weft_inspect::RESOLVER;
use weft_model::{
    AgentLiveness, CollectTree as _, Condition, DnsName, Endpoint, EndpointId, Network, NodeId,
};
use weft_tunnel::Tunnel;
use weft_vxlan::{DataPlane, Parents};

pub(crate) use self::policies::policy_statuses;
use super::label;
use crate::{
    control::{Control, Snapshots},
    dns::Listeners,
    encryption::{Encryption, Readings},
    membership::local_rules::LocalRules,
};

/// A handle for read-only queries about the cluster and this node. Cheap to clone.
#[derive(Clone)]
pub struct Report {
    pub(crate) control: Control,
    pub(crate) snapshots: Snapshots,
    pub(crate) gossip: Gossip,
    pub(crate) plane: DataPlane,
    pub(crate) carrier: Arc<QuicCarrier>,
    pub(crate) local: Arc<LocalRules>,
    pub(crate) encryption: Encryption,
    pub(crate) parents: Parents,
    pub(crate) listeners: Listeners,
    pub(crate) limits: super::limits::Limits,
    pub(crate) recorder: super::flows::Recorder,
    pub(crate) exits: super::exits::Exits,
    /// The directory from which the DNS server answers queries.
    pub(crate) names: watch::Receiver<Arc<Directory>>,
    pub(crate) domain: DnsName,
}

impl Report {
    pub fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshots.borrow())
    }

    /// Returns this host's data plane.
    pub fn data_plane(&self) -> &DataPlane {
        &self.plane
    }

    /// Returns the members sorted by name, each with this host's measurements of the path to it.
    pub fn nodes(&self) -> Vec<NodeStatus> {
        let snapshot = self.snapshot();
        let connected = self.carrier.peers().into_iter();
        let connected: BTreeMap<NodeId, _> = connected.map(|peer| (peer.node, peer)).collect_tree();
        let paths = Arc::clone(&self.plane.paths().borrow());
        let faults = self.plane.observed().path_faults;
        let loss = self.encryption.loss();

        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        let mut containers: BTreeMap<NodeId, BTreeSet<_>> = BTreeMap::new();
        for network in snapshot.cluster.networks() {
            for placed in snapshot.cluster.endpoints(network.id) {
                *counts.entry(placed.node).or_default() += 1;
                if placed.endpoint.sandbox != HOST_SANDBOX {
                    containers.entry(placed.node).or_default().insert(&placed.endpoint.sandbox);
                }
            }
        }

        let mut nodes = Vec::new();
        for member in snapshot.cluster.members() {
            let Some(from_record) = node_status(member, snapshot.me) else { continue };
            let peer = connected.get(&member.id);
            nodes.push(NodeStatus {
                endpoints: counts.get(&member.id).copied().unwrap_or(0),
                containers: containers.get(&member.id).map_or(0, BTreeSet::len),
                agent_stopped: snapshot.cluster.agent(member.id) == AgentLiveness::Stopped,
                rtt_ms: peer.map(|peer| peer.rtt.as_secs_f64() * 1e3),
                relayed: peer.is_some_and(|peer| peer.relayed),
                vxlan: paths.get(&member.id).map(|path| path_status(path, faults.get(&member.id))),
                encrypted_loss_percent: loss.get(&member.id).map(|loss| loss.percent),
                ..from_record
            });
        }
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        nodes
    }

    pub async fn networks(&self) -> Result<Vec<NetworkStatus>, Refusal> {
        let usage = self.control.send(Request::Usage).await?.value()?;
        let snapshot = self.snapshot();
        let mut networks: Vec<_> = snapshot
            .cluster
            .networks()
            .map(|network| self.network_status(&snapshot, network, &usage))
            .collect();
        networks.sort_by(|a, b| a.network.name.cmp(&b.network.name));
        Ok(networks)
    }

    pub async fn network(&self, text: &str) -> Result<NetworkStatus, Refusal> {
        let usage = self.control.send(Request::Usage).await?.value()?;
        let snapshot = self.snapshot();
        let network = find(&snapshot.cluster, text)?;
        Ok(self.network_status(&snapshot, network, &usage))
    }

    pub fn endpoints(&self) -> Vec<EndpointStatus> {
        let snapshot = self.snapshot();
        let networks = snapshot.cluster.networks();
        networks.flat_map(|network| endpoints_of(&snapshot, network)).collect()
    }

    /// Returns the local endpoints in every lifecycle state. Only attached endpoints are marked
    /// `reachable`.
    pub fn endpoints_here(&self) -> Vec<EndpointStatus> {
        self.endpoints_here_if(|_| true)
    }

    /// Returns the host's own endpoints (`weft expose`) in every lifecycle state.
    pub fn exposures(&self) -> Vec<EndpointStatus> {
        self.endpoints_here_if(|local| local.sandbox == Sandbox::Host)
    }

    fn endpoints_here_if(&self, wanted: impl Fn(&LocalEndpoint) -> bool) -> Vec<EndpointStatus> {
        let snapshot = self.snapshot();
        let known = snapshot.state.endpoints.by_id.values().filter(|local| wanted(local));
        let known = known.filter_map(|local| {
            let id = local.endpoint.network;
            // Fall back to the local state, which still has a network that was just removed from
            // the cluster.
            let network = snapshot.cluster.network(id).map(AsRef::as_ref);
            let network = network.or_else(|| snapshot.state.networks.by_id.get(&id))?;
            let attached = local.state == EndpointState::Attached;
            Some(endpoint_status(&snapshot, network, snapshot.me, &local.endpoint, attached))
        });
        known.collect()
    }

    /// Returns a local endpoint together with its container's routing and DNS settings.
    pub fn attached(&self, id: EndpointId) -> Result<Attached, Refusal> {
        let snapshot = self.snapshot();
        let gone = || Refusal::missing(format!("endpoint {} not found on this host", id.short()));
        let local = snapshot.state.endpoints.by_id.get(&id).ok_or_else(gone)?;
        let network = snapshot.cluster.network(local.endpoint.network).ok_or_else(gone)?;

        Ok(Attached {
            endpoint: endpoint_status(&snapshot, network, snapshot.me, &local.endpoint, true),
            resolvers: match local.sandbox {
                Sandbox::Host => projection::gateway_ips(network),
                Sandbox::Pid(_) | Sandbox::Path(_) | Sandbox::Engine(_) => vec![RESOLVER.into()],
            },
            gateways: projection::gateway_ips(network),
            gateway_resolver: if network.driver.has_gateway() {
                projection::gateway_ips(network).first().copied()
            } else {
                None
            },
            mtu: if network.driver.is_local() {
                self.mtu(network, &snapshot.cluster)
            } else {
                projection::local_mtu(snapshot.me, network, &snapshot.cluster)
            },
            domain: self.domain.clone(),
            default_route: local.default_route,
            sandbox: local.endpoint.sandbox.clone(),
            reference: Some(local.sandbox.clone()),
        })
    }

    fn network_status(
        &self,
        snapshot: &Snapshot,
        network: &Arc<Network>,
        usage: &SpaceUsage,
    ) -> NetworkStatus {
        let cluster = &snapshot.cluster;
        let state = match cluster.conflict(network.id) {
            None => NetworkState::Ready,
            Some(_) => NetworkState::Conflict,
        };
        NetworkStatus {
            network: cluster.with_docker_labels(network),
            state,
            settings: cluster.settings(network.id).into(),
            mtu: self.mtu(network, cluster),
            endpoints: endpoints_of(snapshot, network),
            addresses: usage.get(&network.id).cloned().unwrap_or_default(),
            metrics: cluster.metrics_address(network.id).is_some(),
        }
    }

    /// Returns a network's MTU. A macvlan network without an explicit MTU uses that of its parent
    /// interface.
    pub fn mtu(&self, network: &Network, cluster: &Cluster) -> u16 {
        if network.options.mtu.is_none()
            && let Some(parent) = network.options.macvlan.and_then(|macvlan| macvlan.parent)
            && let Some(mtu) = self.parents.mtu(parent)
        {
            return u16::try_from(mtu).unwrap_or(u16::MAX);
        }
        projection::mtu(network, cluster)
    }

    pub fn certificate_expires(&self) -> OffsetDateTime {
        self.carrier.identity().certificate().validity().until
    }

    /// Returns the status of encrypted networks on this node.
    pub fn encryption(&self) -> EncryptionStatus {
        let tunnel = self.encryption.status();
        let readings = Readings {
            snapshot: &self.snapshot(),
            offer: self.encryption.tunnel().map(Tunnel::offer),
            tunnel: &tunnel,
            counters: &self.encryption.counters(),
            plane: &self.plane.status().borrow().clone(),
        };
        readings.status()
    }

    pub fn status(&self) -> Status {
        let snapshot = self.snapshot();
        let nodes = self.nodes();
        let mut states: BTreeMap<NodeLiveness, usize> = BTreeMap::new();
        for node in &nodes {
            *states.entry(node.state).or_default() += 1;
        }

        let expires = self.certificate_expires();
        let encryption = self.encryption();
        let findings = self.findings(&encryption);
        Status {
            version: weft_api::version().into(),
            clock: rfc3339(OffsetDateTime::now_utc()),
            cluster: self.carrier.identity().cluster(),
            node: nodes
                .iter()
                .find(|node| node.this)
                .cloned()
                .expect("the cluster includes this node"),
            nodes: states,
            networks: snapshot.cluster.networks().count(),
            endpoints: snapshot.cluster.endpoint_count(),
            local_endpoints: snapshot.state.endpoints.by_id.len(),
            certificate_expires: rfc3339(expires),
            tables: self.tables(),
            flow_cache_off: self.flow_cache_off(),
            encryption,
            findings,
        }
    }

    /// Returns the reconciliation status of each kernel table.
    fn tables(&self) -> Vec<TableStatus> {
        let plane = self.plane.status().borrow().clone();
        let cluster = &self.snapshot().cluster;

        let mut rows: Vec<_> =
            plane.host.iter().map(|(table, status)| (None, table, status)).collect();
        for (id, network) in &plane.networks {
            let is_probe_network = *id == PROBE_NETWORK;
            let name = match cluster.network(*id) {
                Some(definition) => Some(definition.name.clone()),
                None if is_probe_network => {
                    Some("probes".parse().expect("`probes` is a valid label"))
                }
                None => None,
            };
            for (table, status) in &network.tables {
                // The internal probe network is not a user's network, so list only its failed
                // tables.
                if !is_probe_network || status.error.is_some() {
                    rows.push((name.clone(), table, status));
                }
            }
        }

        let tables = rows.into_iter().map(|(network, table, status)| TableStatus {
            table: table.as_str().into(),
            network,
            operations: status.applied,
            drift_repaired: status.drift,
            lag_ms: status.lag.map_or(0.0, |lag| lag.as_secs_f64() * 1e3),
            error: status.error.clone(),
        });
        tables.chain(self.service_tables()).collect()
    }

    /// Returns, by network name, the reason why one of two optimisations is off: the flow cache, or
    /// only its tunnel shortcut, which lets VXLAN packets bypass the host's firewall.
    fn flow_cache_off(&self) -> BTreeMap<String, String> {
        let plane = self.plane.status().borrow().clone();
        let snapshot = self.snapshot();
        let observed = self.plane.observed();
        let peers: Vec<_> = observed.checksummed.iter().map(ToString::to_string).collect();
        let shortcut_off = observed.tunnel_shortcut_off.or_else(|| {
            let reason = "drops VXLAN packets without a UDP checksum";
            (!peers.is_empty()).then(|| format!("the path to {} {reason}", peers.join(", ")))
        });

        let networks = plane.networks.iter().filter_map(|(id, network)| {
            let uses_vxlan = network.carriage == Some(weft_vxlan::Carriage::Vxlan);
            let reason = match (&network.flow_cache_off, &shortcut_off) {
                (Some(reason), _) => reason.clone(),
                (None, Some(reason)) if uses_vxlan => {
                    format!("only the tunnel shortcut, because {reason}")
                }
                (None, _) => return None,
            };
            Some((snapshot.cluster.network(*id)?.name.to_string(), reason))
        });
        networks.collect_tree()
    }
}

pub(super) fn path_status(path: &weft_desired::VxlanPath, fault: Option<&PathFault>) -> VxlanPath {
    let (state, since) = match fault.and_then(|fault| fault.tcp_lost_since) {
        Some(since) => ("not carrying TCP", since),
        None => (path.state.as_str(), path.since),
    };
    VxlanPath {
        state: state.into(),
        since: rfc3339(OffsetDateTime::now_utc() - since.elapsed()),
        rtt_ms: path.rtt.map(|rtt| rtt.as_secs_f64() * 1e3),
        loss_percent: path.loss_percent,
        path_mtu: path.path_mtu,
    }
}

fn endpoints_of(snapshot: &Snapshot, network: &Network) -> Vec<EndpointStatus> {
    let mut endpoints: Vec<_> = snapshot
        .cluster
        .endpoints(network.id)
        .map(|placed| {
            endpoint_status(snapshot, network, placed.node, placed.endpoint, placed.alive)
        })
        .collect();
    endpoints.sort_by(|a, b| (&a.name, &a.node).cmp(&(&b.name, &b.node)));
    endpoints
}

/// Builds a node's status from its gossip record, without the locally measured fields.
fn node_status(member: &Member, me: NodeId) -> Option<NodeStatus> {
    let node = member.node.as_ref()?;
    Some(NodeStatus {
        id: member.id,
        name: node.name.clone(),
        state: match member.liveness {
            Liveness::Alive => NodeLiveness::Alive,
            Liveness::Suspect => NodeLiveness::Suspect,
            Liveness::Left => NodeLiveness::Left,
        },
        this: member.id == me,
        draining: node.draining,
        address: node.address,
        vtep: node.vtep,
        version: node.version.clone(),
        underlay_mtu: node.underlay_mtu,
        endpoints: 0,
        containers: 0,
        agent_stopped: false,
        rtt_ms: None,
        relayed: false,
        sealing: node.sealing.clone(),
        vxlan: None,
        ipv6_only: node.routes.is_ipv6_only,
        encrypted_loss_percent: None,
    })
}

fn endpoint_status(
    snapshot: &Snapshot,
    network: &Network,
    node: NodeId,
    endpoint: &Endpoint,
    alive: bool,
) -> EndpointStatus {
    let prefix = |ip| {
        let length = network.pool_of(ip).map_or(32, |pool| pool.subnet.prefix_len());
        IpNet::new(ip, length).expect("the prefix length comes from the address's subnet")
    };
    let local =
        if node == snapshot.me { snapshot.state.endpoints.by_id.get(&endpoint.id) } else { None };

    EndpointStatus {
        id: endpoint.id,
        name: endpoint.name.clone(),
        aliases: endpoint.aliases.clone(),
        network: network.name.clone(),
        network_id: network.id,
        node: label(&snapshot.cluster, node),
        node_id: node,
        mac: endpoint.mac,
        addresses: endpoint.ips().map(prefix).collect(),
        ifname: local
            // Omit the interface name for Docker containers, because Docker does not report the
            // name that it assigns.
            .filter(|local| !matches!(local.sandbox, Sandbox::Engine(_)))
            .and_then(|local| local.ifname.clone()),
        ports: local.map_or_default(|local| local.ports.clone()),
        reachable: alive,
        draining: snapshot
            .cluster
            .condition(&Placed { node, endpoint, alive })
            .is_some_and(Condition::is_draining),
        service: endpoint.service.clone(),
        labels: endpoint.labels.clone(),
        group: weft_flows::replica_group(&snapshot.cluster, endpoint),
    }
}

/// Strips the cluster domain and the network name from the end of `query`.
fn relative_name<'a>(query: &'a DnsName, network: &Network, domain: &DnsName) -> &'a str {
    let strip = |text: &'a str, suffix: &str| text.strip_suffix(suffix)?.strip_suffix('.');
    let text = query.as_str();
    let inside = strip(text, domain.as_str()).unwrap_or(text);
    strip(inside, network.name.as_str()).unwrap_or(inside)
}
