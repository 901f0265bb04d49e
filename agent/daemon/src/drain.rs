//! Draining: stops new connections to an endpoint and lets its open connections finish.

mod clients;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::sync::watch;
use weft_api::types::{Drain, DrainStatus, Sandbox, UnaskedNode, WaitedFor};
use weft_control::{
    Snapshot,
    cluster::{
        Cluster,
        lookup::{self, Reference},
    },
    refusal::{Refusal, RefusalKind},
    request::{DrainTarget, Request},
    state::LocalEndpoint,
};
use weft_host::{container::labels, sandbox::Locate};
use weft_model::{
    Chain, CollectTree as _, Endpoint, EndpointId, Network, NetworkId, NodeId, QualifiedName,
};
use weft_vxlan::DataPlane;

use crate::{
    control::{Control, Snapshots},
    docker_api::kept_sites,
    engines::docker,
    health::EngineContainers,
};

/// The maximum number of clients that the drain status of one endpoint lists.
const MAX_PEERS: usize = 256;
/// The time for which a proxy may still use a container that has left the Docker API. By default,
/// Traefik reloads at most every 2 s.
const PROXY_RELOAD: Duration = Duration::from_secs(3);

/// A handle for draining local endpoints. Cheap to clone.
#[derive(Clone)]
pub struct Drains {
    pub control: Control,
    pub snapshots: Snapshots,
    pub containers: watch::Receiver<Arc<EngineContainers>>,
    /// A handle to the Docker driver. `None` if the Docker plugin is disabled.
    pub docker: Option<docker::Handle>,
}

impl Drains {
    /// Starts draining the target and returns its progress. Idempotent.
    ///
    /// `plane` is used to recognise the connections of health checks, so that they are not counted.
    pub(crate) async fn begin(
        &self,
        request: &Drain,
        plane: &DataPlane,
    ) -> Result<Vec<DrainStatus>, Refusal> {
        let snapshot = self.snapshot();
        let targets = self.find(&snapshot, request)?;
        // Fail before draining anything if a container could not be stopped afterwards.
        if request.to_stop {
            for local in targets.endpoints(&snapshot) {
                self.stop_method(local)?;
            }
        }

        let endpoints = self.set(&targets, true).await?;
        self.control.initial_connections.reset(|id| endpoints.contains(id));
        self.status(plane, |id| endpoints.contains(id)).await
    }

    /// Ends the target's drain. Ending a host's drain leaves individually drained containers
    /// draining, and vice versa.
    ///
    /// # Errors
    ///
    /// Fails if the target is not on this host.
    pub async fn undo(&self, request: &Drain) -> Result<BTreeSet<EndpointId>, Refusal> {
        let targets = self.find(&self.snapshot(), request)?;
        self.set(&targets, false).await
    }

    /// Returns the progress of all draining endpoints on this host.
    ///
    /// `plane` is used to recognise the connections of health checks, so that they are not counted.
    pub(crate) async fn list(&self, plane: &DataPlane) -> Result<Vec<DrainStatus>, Refusal> {
        let snapshot = self.snapshot();
        self.status(plane, |id| snapshot.state.endpoints.is_draining(*id)).await
    }

    /// Stops each of the target's containers once.
    ///
    /// Docker containers are stopped through the Docker API, which waits for them to exit. A
    /// container attached by process ID, as with `weft run`, is sent SIGTERM.
    ///
    /// # Errors
    ///
    /// Fails if the target is not on this host, weft cannot stop a container, or Docker returns an
    /// error. The remaining containers are still stopped.
    pub async fn stop(&self, request: &Drain) -> Result<(), Refusal> {
        let snapshot = self.snapshot();
        let targets = self.find(&snapshot, request)?;
        let by_container: BTreeMap<_, _> = targets
            .endpoints(&snapshot)
            .map(|local| (&local.endpoint.sandbox, local))
            .collect_tree();

        let mut outcome = Ok(());
        for local in by_container.into_values() {
            outcome = outcome.and(self.stop_container(local).await);
        }
        outcome
    }

    async fn stop_container(&self, local: &LocalEndpoint) -> Result<(), Refusal> {
        match self.stop_method(local)? {
            StopMethod::Docker(docker, container) => docker.stop_container(&container).await,
            StopMethod::Signal(pid) => kill(pid, Signal::SIGTERM).map_err(|errno| {
                let name = &local.endpoint.name;
                let message = format!("cannot send SIGTERM to {name} (process {pid}): {errno}");
                Refusal::new(RefusalKind::Failed, message)
            }),
        }
    }

    /// Decides how to stop the container of `local`. Fails with advice if weft cannot stop it.
    fn stop_method(&self, local: &LocalEndpoint) -> Result<StopMethod, Refusal> {
        let name = &local.endpoint.name;
        let refuse = |remedy: String| {
            Err(Refusal::field("target", format!("weft cannot stop {name}: {remedy}")))
        };

        match (&local.sandbox, labels::engine_of(&local.endpoint.labels)) {
            (_, Some((engine, container))) => refuse(format!(
                "it is managed by {engine}; drain it without --stop, then stop container \
                 {container} with {engine}"
            )),
            (Sandbox::Engine(_), None) => {
                let containers = self.containers.borrow();
                match (&self.docker, containers.get(&local.endpoint.id)) {
                    (Some(docker), Some(container)) => {
                        Ok(StopMethod::Docker(docker.clone(), container.id.clone()))
                    }
                    _ => refuse(
                        "Docker is unreachable; drain it without --stop, then run `docker stop`"
                            .into(),
                    ),
                }
            }
            (Sandbox::Path(path), None) => refuse(format!(
                "it was attached by namespace path {}, so its process is unknown; drain it \
                 without --stop, then stop it with the tool that started it",
                path.display()
            )),
            (Sandbox::Host, None) => refuse(
                "it is the host's own endpoint; run `weft hide NETWORK` to disconnect the host \
                 from the network"
                    .into(),
            ),
            (Sandbox::Pid(pid), None) => match local.sandbox.open_if(&local.endpoint.sandbox) {
                Ok(Some(_)) => Ok(StopMethod::Signal(Pid::from_raw(pid.cast_signed()))),
                Ok(None) | Err(_) => refuse(format!("its process {pid} has already exited")),
            },
        }
    }

    async fn set(
        &self,
        targets: &Targets,
        draining: bool,
    ) -> Result<BTreeSet<EndpointId>, Refusal> {
        match targets {
            Targets::Node => self
                .control
                .send(Request::Drain { target: DrainTarget::Node, draining })
                .await?
                .value(),
            Targets::Endpoints(ids) => {
                for id in ids {
                    let target = DrainTarget::Endpoint(*id);
                    self.control.send(Request::Drain { target, draining }).await?;
                }
                Ok(ids.clone())
            }
        }
    }

    /// Resolves a request's target to a set of local endpoints or to the whole node.
    fn find(&self, snapshot: &Snapshot, request: &Drain) -> Result<Targets, Refusal> {
        let containers = self.containers.borrow();
        let by_container = |text: &str| -> BTreeSet<EndpointId> {
            let named = containers
                .iter()
                .filter(|(_, container)| text.len() >= 8 && container.id.starts_with(text));
            named.map(|(endpoint, _)| *endpoint).collect_tree()
        };
        find(snapshot, request, by_container)
    }

    /// Returns the drain progress of the container endpoints that `is_wanted` accepts.
    async fn status(
        &self,
        plane: &DataPlane,
        is_wanted: impl Fn(&EndpointId) -> bool,
    ) -> Result<Vec<DrainStatus>, Refusal> {
        let snapshot = self.snapshot();
        let endpoints = &snapshot.state.endpoints;
        self.control
            .initial_connections
            .reset(|id| endpoints.get(*id).is_none() || !endpoints.is_draining(*id));

        let mut drains = Vec::new();
        let mut sites_by_network = BTreeMap::new();
        for (id, local) in
            endpoints.by_id.iter().filter(|(id, local)| is_wanted(id) && !is_host(local))
        {
            let Some(network) = snapshot.cluster.network(local.endpoint.network) else { continue };

            // Look up the Traefik services (sites) that still depend on the endpoint. That is
            // unnecessary for a container that is drained individually, because it leaves all of
            // them.
            let sites = if endpoints.draining.contains(id) {
                None
            } else {
                sites_by_network
                    .entry(network.id)
                    .or_insert_with(|| kept_sites(&snapshot.cluster, network.id))
                    .remove(id)
            };
            drains.push(self.progress(&snapshot, network, local, sites, plane).await?);
        }
        Ok(drains)
    }

    /// Returns the progress of one endpoint's drain.
    ///
    /// `sites` lists the Traefik services that still depend on the endpoint. It is empty if the
    /// endpoint has left all of them, and `None` if [`kept_sites`] has no entry for the endpoint.
    async fn progress(
        &self,
        snapshot: &Snapshot,
        network: &Network,
        local: &LocalEndpoint,
        sites: Option<Vec<String>>,
        plane: &DataPlane,
    ) -> Result<DrainStatus, Refusal> {
        let cluster = &snapshot.cluster;
        let id = local.endpoint.id;
        let name = local.endpoint.name.clone();

        // If a service keeps using the endpoint as a last resort, new connections do not stop, so
        // there is no point in waiting for the peers to confirm the drain.
        let services = fallback_services(cluster, &local.endpoint);
        let MissingAcks { waits_for, unasked } = if services.is_empty() {
            MissingAcks::find(snapshot, network.id, id)
        } else {
            MissingAcks::default()
        };

        // Traefik keeps using an endpoint that has left its sites until the next reload, so the
        // connections that it opens until then also belong to the drain.
        let has_left_sites = sites.as_ref().is_some_and(Vec::is_empty);
        let grace = if has_left_sites { PROXY_RELOAD } else { Duration::ZERO };
        let serves = if services.is_empty() { sites.unwrap_or_default() } else { services };

        // An endpoint that still serves keeps getting new connections, so its count would never
        // reach zero. Count only the connections that were open when the drain began.
        let narrow = |open: &mut _| {
            if !serves.is_empty() {
                self.control.initial_connections.narrow(id, open, grace);
            }
        };
        let mut peers =
            clients::read(cluster, network, local, plane, narrow).await.map_err(|error| {
                let message = format!("cannot count the connections of {name}: {}", Chain(&error));
                Refusal::new(RefusalKind::Failed, message)
            })?;
        let connections = peers.iter().map(|peer| peer.connections).sum();
        peers.truncate(MAX_PEERS);

        Ok(DrainStatus {
            id,
            name,
            network: network.name.clone(),
            waits_for,
            unasked,
            connections,
            peers,
            replicas: Vec::new(),
            serves,
        })
    }

    fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.snapshots.borrow())
    }
}

enum StopMethod {
    Docker(docker::Handle, String),
    Signal(Pid),
}

#[derive(Clone, Debug, Eq, PartialEq)]
enum Targets {
    Endpoints(BTreeSet<EndpointId>),
    /// The current and future endpoints of all containers on this host. The host's own endpoints
    /// (`is_host`) are neither waited for nor reported.
    Node,
}

impl Targets {
    fn endpoints<'a>(&'a self, snapshot: &'a Snapshot) -> impl Iterator<Item = &'a LocalEndpoint> {
        snapshot.state.endpoints.by_id.values().filter(move |local| match self {
            Self::Endpoints(ids) => ids.contains(&local.endpoint.id),
            Self::Node => !is_host(local),
        })
    }
}

/// The nodes on a draining endpoint's network that have not acknowledged its drain.
#[derive(Default)]
struct MissingAcks {
    /// The nodes that may still send new connections to the endpoint. A host whose agent is stopped
    /// is among them, because its kernel keeps balancing.
    waits_for: Vec<WaitedFor>,
    /// The unreachable nodes. They cannot acknowledge, and their clients are usually cut off by the
    /// same fault, so the drain only names them.
    unasked: Vec<UnaskedNode>,
}

impl MissingAcks {
    fn find(snapshot: &Snapshot, network: NetworkId, endpoint: EndpointId) -> Self {
        let cluster = &snapshot.cluster;
        let mut missing = Self::default();
        for node_id in cluster.carriers(network) {
            if has_acknowledged(cluster, node_id, network, endpoint) {
                continue;
            }

            // Shortly after the agent has started, a peer may appear unreachable only because it has
            // not been contacted yet, so wait for unreachable peers as well.
            let node = cluster.node_name(node_id);
            if snapshot.warming_up || cluster.is_alive(node_id) {
                missing.waits_for.push(WaitedFor { node, node_id });
            } else {
                let reason = "it is unreachable".to_owned();
                missing.unasked.push(UnaskedNode { node, node_id, reason });
            }
        }
        missing
    }
}

/// Returns whether `node` has acknowledged the drain of `endpoint`. An ack that may be from an earlier
/// run counts only while no agent runs there, because its kernel then does not change.
fn has_acknowledged(
    cluster: &Cluster,
    node: NodeId,
    network: NetworkId,
    endpoint: EndpointId,
) -> bool {
    let Some(member) = cluster.member(node) else { return false };
    let is_superseded = !member.has_current_records() && cluster.agent(node).is_running();
    !is_superseded && member.drained.get(&network).is_some_and(|acks| acks.contains(&endpoint))
}

/// Returns the services that `endpoint` keeps serving although it is draining.
fn fallback_services(cluster: &Cluster, endpoint: &Endpoint) -> Vec<String> {
    let kept = cluster
        .fallbacks(endpoint.network)
        .filter(|(_, backend)| backend.endpoint.id == endpoint.id);
    kept.map(|(service, _)| match QualifiedName::within(service.name, endpoint) {
        Some(qualified) if service.definition().is_none() => qualified.to_string(),
        Some(_) | None => service.name.as_service().to_string(),
    })
    .collect()
}

/// Resolves a drain target to this node, or to all endpoints of a container. The container is
/// identified by an endpoint's name or ID, or by a container ID that `by_container` resolves.
fn find(
    snapshot: &Snapshot,
    request: &Drain,
    by_container: impl Fn(&str) -> BTreeSet<EndpointId>,
) -> Result<Targets, Refusal> {
    let Snapshot { me, cluster, state, .. } = snapshot;
    let wanted = Reference::new(&request.target);
    let text = wanted.as_str();
    let network = match &request.network {
        None => None,
        Some(name) => Some(lookup::network(cluster, name)?.id),
    };

    let mut named = by_container(text);
    for local in state.endpoints.by_id.values() {
        let endpoint = &local.endpoint;
        // The host's own endpoint (from `weft expose`) has the same name as the node. That name
        // selects the whole node, so it must not match the endpoint.
        let means_node = is_host(local) && wanted.is_name(&endpoint.name);
        if !means_node
            && (wanted.matches(&endpoint.name, endpoint.id) || wanted.is_service_of(endpoint))
        {
            named.insert(endpoint.id);
        }
    }
    let endpoints = whole_containers(snapshot, &named, network);

    let node = lookup::optional_node(cluster, text)?;
    let names_this_node = node.as_ref().is_some_and(|node| node.id == *me);
    let names_other_node = node.is_some() && !names_this_node;
    let names_endpoints = !endpoints.is_empty();

    if names_endpoints && names_this_node {
        Err(Refusal::field(
            "target",
            format!("{text} is the name of both an endpoint and this node; specify the ID instead"),
        ))
    } else if names_endpoints {
        Ok(Targets::Endpoints(endpoints))
    } else if names_this_node && network.is_none() {
        Ok(Targets::Node)
    } else if names_other_node {
        Err(Refusal::missing(format!(
            "{text} is another node; repeat the command with `--node {text}`"
        )))
    } else {
        Err(not_here(cluster, text, network))
    }
}

/// Expands the `named` endpoints to all endpoints of the same containers, limited to `network` if
/// it is given.
fn whole_containers(
    snapshot: &Snapshot,
    named: &BTreeSet<EndpointId>,
    network: Option<NetworkId>,
) -> BTreeSet<EndpointId> {
    let by_id = &snapshot.state.endpoints.by_id;
    let sandboxes: BTreeSet<_> =
        named.iter().filter_map(|id| Some(&by_id.get(id)?.endpoint.sandbox)).collect_tree();

    by_id
        .values()
        .map(|local| &local.endpoint)
        .filter(|endpoint| sandboxes.contains(&endpoint.sandbox))
        .filter(|endpoint| network.is_none_or(|id| id == endpoint.network))
        .map(|endpoint| endpoint.id)
        .collect_tree()
}

/// Returns the error for a target that is not on this host, naming the endpoint's node if it is
/// known.
fn not_here(cluster: &Cluster, text: &str, network: Option<NetworkId>) -> Refusal {
    Refusal::missing(match lookup::endpoint_node(cluster, text, network) {
        Some(node) => {
            let node = cluster.node_name(node);
            format!("{text} is attached on {node}; repeat the command with `--node {node}`")
        }
        None => format!(
            "no endpoint, container or node named {text} on this host; run `weft ps` to list \
             endpoints"
        ),
    })
}

/// Returns whether the endpoint belongs to the host itself (`weft expose`). Such an endpoint is
/// never a backend.
fn is_host(local: &LocalEndpoint) -> bool {
    local.sandbox == Sandbox::Host
}

#[cfg(test)]
mod tests {
    use weft_control::{
        fixture::{Builder, endpoint, network, node_id, state_with},
        projection::{Acknowledged, drained},
        state::LocalState,
    };
    use weft_desired::{
        DesiredServices as Desired, NetworkBalance, NetworkServicesStatus as NetworkStatus, Pool,
        ServicesStatus as Status,
    };
    use weft_gossip::Liveness;
    use weft_model::{ServiceRecord, ServiceState};

    use super::*;

    #[test]
    fn drain_waits_for_live_nodes_on_the_network() {
        let app = network(1, "app");
        let web = endpoint(&app, "web", "10.1.0.8").id;
        let start = || cluster(&app);
        let waits_in = |snapshot: &Snapshot| -> BTreeSet<NodeId> {
            let missing = MissingAcks::find(snapshot, app.id, web);
            missing.waits_for.iter().map(|waited| waited.node_id).collect()
        };
        let waits = |cluster: Builder| waits_in(&snapshot(cluster, LocalState::default()));
        // Node 4 has no endpoint on the network, so it need not acknowledge.
        assert_eq!(waits(start()), BTreeSet::from([node_id(1), node_id(2), node_id(3)]));
        let acked = |cluster: Builder, n| {
            cluster.change(n, |member| {
                member.drained.insert(app.id, BTreeSet::from([web]));
            })
        };
        assert_eq!(waits(acked(start(), 2)), BTreeSet::from([node_id(1), node_id(3)]));
        let silent = acked(start(), 2).change(3, |member| member.liveness = Liveness::Suspect);
        let silent = snapshot(silent, LocalState::default());
        assert_eq!(waits_in(&silent), BTreeSet::from([node_id(1)]));
        let restarted = Snapshot { warming_up: true, ..silent };
        assert_eq!(waits_in(&restarted), BTreeSet::from([node_id(1), node_id(3)]));
        let rebooted = acked(start(), 2).change(2, |member| member.may_predate_restart = true);
        assert_eq!(waits(rebooted), BTreeSet::from([node_id(1), node_id(2), node_id(3)]));
        let incomplete = acked(start(), 2).change(2, |member| member.is_missing_writes = true);
        assert_eq!(waits(incomplete), BTreeSet::from([node_id(1), node_id(2), node_id(3)]));
        let published = acked(start(), 2).change(2, |member| publish(member, &app));
        assert_eq!(waits(published), BTreeSet::from([node_id(1), node_id(3), node_id(4)]));
        assert!(waits([1, 2, 3].into_iter().fold(start(), acked)).is_empty());
    }

    #[test]
    fn drain_names_unreachable_nodes_without_an_ack() {
        let app = network(1, "app");
        let web = endpoint(&app, "web", "10.1.0.8").id;
        let mut cluster = cluster(&app).change(2, |member| {
            member.drained.insert(app.id, BTreeSet::from([web]));
        });
        // Node 4 has no endpoint on the network.
        for n in [2, 3, 4] {
            cluster = cluster.change(n, |member| member.liveness = Liveness::Suspect);
        }

        let missing = MissingAcks::find(&snapshot(cluster, LocalState::default()), app.id, web);

        let names: Vec<_> = missing.unasked.iter().map(|unasked| unasked.node.as_str()).collect();
        assert_eq!(names, ["h3"]);
    }

    #[test]
    fn drain_is_acknowledged_once_applied() {
        let app = network(1, "app");
        let web = endpoint(&app, "web", "10.1.0.8").id;
        let cluster = draining(cluster(&app), &app, web).build();
        let (with, without) = (balance(&app, &[web]), balance(&app, &[]));
        let carried = BTreeSet::from([app.id]);
        let acknowledged = |wanted: Option<&Arc<NetworkBalance>>,
                            applied: Option<&Arc<NetworkBalance>>,
                            before: bool| {
            let networks = wanted.map(|wanted| (app.id, Arc::clone(wanted))).into_iter().collect();
            let desired = Desired { networks, ..Desired::default() };
            let mut status = Status::default();
            let applied = applied.cloned();
            status.networks.insert(app.id, NetworkStatus { applied, ..NetworkStatus::default() });
            let before = before.then(|| (app.id, BTreeSet::from([web]))).into_iter().collect();
            let before = Acknowledged { drained: &before, held: false };
            !drained(&cluster, &carried, &desired, &status, before).is_empty()
        };
        let other = balance(&app, &[endpoint(&app, "db", "10.1.0.9").id]);
        assert!(acknowledged(Some(&without), Some(&without), false));
        assert!(!acknowledged(Some(&without), Some(&with), false));
        assert!(!acknowledged(Some(&without), None, false));
        // The applied state excludes the endpoint, but a state that is still being applied may
        // include it.
        assert!(!acknowledged(Some(&other), Some(&without), false));
        // An acknowledgement stays valid when something unrelated changes.
        assert!(acknowledged(Some(&other), Some(&without), true));
        // The network no longer has any service frontends.
        assert!(acknowledged(None, None, false));
        assert!(!acknowledged(None, Some(&with), true));
    }

    #[test]
    fn target_resolves_to_container_or_node() {
        let (app, db) = (network(1, "app"), network(2, "db"));
        let mut state = state_with(&app, "web", "10.1.0.8");
        let other = state_with(&db, "web-on-db", "10.2.0.8");
        let (id, mut local) = other.endpoints.by_id.into_iter().next().unwrap();
        let web = *state.endpoints.by_id.keys().next().unwrap();
        local.endpoint.sandbox = state.endpoints.by_id[&web].endpoint.sandbox.clone();
        state.endpoints.by_id.insert(id, local);
        let mut exposure = state_with(&app, "h1", "10.1.0.7").endpoints.by_id;
        exposure.values_mut().for_each(|local| local.sandbox = Sandbox::Host);
        state.endpoints.by_id.extend(exposure);
        let snapshot = snapshot(cluster(&app).network(1, &db), state);
        let found = |target: &str, network: Option<&str>| {
            let network = network.map(str::to_owned);
            let request = Drain { target: target.to_owned(), network, to_stop: false };
            let c1 = |text: &str| match text {
                "c0ffeec0ffee" => BTreeSet::from([web]),
                _ => BTreeSet::new(),
            };
            find(&snapshot, &request, c1).map_err(|refusal| refusal.message)
        };
        let both = Targets::Endpoints(BTreeSet::from([web, id]));
        for target in ["web", "web-on-db", "WEB", &web.to_string()[..12], "c0ffeec0ffee"] {
            assert_eq!(found(target, None), Ok(both.clone()), "{target}");
        }
        assert_eq!(found("web", Some("db")), Ok(Targets::Endpoints(BTreeSet::from([id]))));
        assert_eq!(found("h1", None), Ok(Targets::Node));
        assert!(found("h2", None).unwrap_err().contains("`--node h2`"));
        assert!(found("two", None).unwrap_err().contains("`--node h2`"));
        assert!(found("nothing", None).unwrap_err().contains("no endpoint, container or node"));
        assert!(found("web", Some("no")).unwrap_err().contains("network no not found"));
    }

    /// Returns a cluster in which node 1 has endpoint `web`, nodes 2 and 3 have one endpoint each,
    /// and node 4 has none.
    fn cluster(network: &Network) -> Builder {
        let nodes = (1..=4).fold(Builder::default(), Builder::node).network(1, network);
        let one = nodes.endpoint(1, network, "web", "10.1.0.8");
        one.endpoint(2, network, "two", "10.1.0.9").endpoint(3, network, "three", "10.1.0.10")
    }

    fn draining(cluster: Builder, network: &Network, endpoint: EndpointId) -> Builder {
        let condition = weft_control::fixture::drained(endpoint);
        cluster.change(1, |member| {
            member.conditions.entry(network.id).or_default().insert(endpoint, condition);
        })
    }

    fn publish(member: &mut weft_gossip::Member, network: &Network) {
        let definition = serde_json::json!({
            "name": "web",
            "network": network.id,
            "published": [{"protocol": "tcp", "port": 8080, "target": 80}],
        });
        let record = ServiceRecord {
            name: "web".parse().unwrap(),
            revision: 1,
            writer: member.id,
            history: None,
            state: ServiceState::Defined(serde_json::from_value(definition).unwrap()),
        };
        member.services.entry(network.id).or_default().insert(record.name.clone(), record);
    }

    fn balance(network: &Network, backends: &[EndpointId]) -> Arc<NetworkBalance> {
        let ip = "10.1.0.9".parse().unwrap();
        let backend =
            weft_desired::Backend { ip, port: None, weight: 1, node: node_id(1), local: true };
        let pool = Pool {
            service: network.name.clone(),
            backends: backends.iter().map(|id| (*id, backend)).collect(),
            spread: weft_model::Spread::Hash,
            affinity: None,
            source: weft_model::Source::Preserve,
        };
        let frontend = weft_desired::Frontend {
            ip: "10.1.0.100".parse().unwrap(),
            protocol: weft_model::Protocol::Tcp,
            port: None,
        };
        Arc::new(NetworkBalance {
            gateway_mac: weft_model::MacAddr::for_address(network.id, ip),
            gateways: BTreeSet::new(),
            frontends: BTreeMap::from([(frontend, Arc::new(pool))]),
            silent: BTreeMap::new(),
        })
    }

    fn snapshot(cluster: Builder, state: LocalState) -> Snapshot {
        Snapshot {
            me: node_id(1),
            cluster: Arc::new(cluster.build()),
            state: Arc::new(state),
            warming_up: false,
            disk_failure: None,
            unpublished: [].into(),
            disconnected: BTreeMap::new(),
        }
    }
}
