//! Computes the DNS directory from the cluster and from the state that the data plane has applied.

mod owned;
mod service_entries;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
    sync::Arc,
};

use weft_desired::{NetworkBalance, OverlayNetwork};
use weft_model::{
    CheckResult, CollectTree as _, DnsName, Endpoint, EndpointId, Label, Network, NetworkId,
    NodeId, SandboxId,
};
use weft_zone::{
    AddressRank, Attachment, Backend, BackendPort, Client, Directory, Entry, NetworkNames, Service,
    SpanningServices,
};

use self::owned::OwnedProjection;
use crate::{
    cluster::{
        self, Cluster, NetworkState, Precedence, Reach, ServiceView, Tier,
        services::choice::{Choice, Replicas},
    },
    request::Sandbox,
    services::weight::weight,
    state::{LocalEndpoint, LocalState, Orphan, stale::Stale},
};

/// The label that sets an endpoint's port, such as `8080` or `53/udp`, when its service declares no
/// ports.
const PORT_LABEL: &str = "weft.port";

/// Builds the DNS directory, reusing the names of unchanged networks and endpoints.
#[derive(Debug)]
pub struct NamesProjection {
    domain: DnsName,
    built: BTreeMap<NetworkId, CachedNames>,
    clients: BTreeMap<SandboxId, Arc<Client>>,
    /// The local DNS clients, indexed by network and address.
    by_address: BTreeMap<(NetworkId, IpAddr), Arc<Client>>,
    owned: OwnedProjection,
    /// The `incomplete` and `is_alone` flags of the last directory.
    flags: Option<(bool, bool)>,
    /// The networks that the previous agent run left in the kernel, and that the data plane has not
    /// applied again yet.
    pub(crate) adopted: BTreeSet<NetworkId>,
}

/// The cached DNS names of one network, with the inputs they were built from.
#[derive(Debug)]
struct CachedNames {
    /// `None` during warm-up, when names also depend on the local state and are always rebuilt.
    part: Option<Arc<NetworkState>>,
    applied: Option<AppliedNetwork>,
    endpoints: EndpointEntries,
    contents: Contents,
    names: Arc<NetworkNames>,
}

impl CachedNames {
    fn is_built_from(
        &self,
        part: Option<&Arc<NetworkState>>,
        applied: Option<&AppliedNetwork>,
    ) -> bool {
        self.part.as_ref().zip(part).is_some_and(|(old, new)| Arc::ptr_eq(old, new))
            && self.applied.as_ref() == applied
    }

    /// Returns the cached index if it is still valid for `network` and `contents`.
    fn into_index_of(self, network: &Network, contents: &Contents) -> Option<Arc<NetworkNames>> {
        (self.contents == *contents && *self.names.name() == network.name).then_some(self.names)
    }
}

/// The result of building a network's DNS contents again.
struct Rebuilt {
    endpoints: EndpointEntries,
    contents: Contents,
    /// The previous index of the names, if it is still valid for `contents`.
    reused: Option<Arc<NetworkNames>>,
}

/// For each endpoint, its gossip record and the complete DNS entry that was built from that record.
type EndpointEntries = BTreeMap<(EndpointId, NodeId), (Arc<Endpoint>, Arc<Entry>)>;

/// The state of the local data plane, as last reported by its reconcilers.
#[derive(Clone, Copy, Debug)]
pub struct Kernel<'a> {
    pub data_plane: &'a weft_desired::Status,
    /// Whether the agent has just started and may still be missing peers' records.
    pub warming_up: bool,
}

/// The DNS entries and services of one network, before indexing.
#[derive(Debug, Eq, PartialEq)]
struct Contents {
    entries: Vec<Arc<Entry>>,
    services: Vec<Service>,
    spanning: SpanningServices,
    ranks: BTreeMap<IpAddr, AddressRank>,
    metrics: Option<IpAddr>,
}

impl NamesProjection {
    pub fn new(domain: DnsName) -> Self {
        Self {
            domain,
            built: BTreeMap::new(),
            clients: BTreeMap::new(),
            by_address: BTreeMap::new(),
            owned: OwnedProjection::default(),
            flags: None,
            adopted: BTreeSet::new(),
        }
    }

    /// Builds the DNS directory: the names in every network, and the networks that each local
    /// client may query.
    ///
    /// In a network with local endpoints, a remote endpoint resolves only once the kernel can
    /// forward to it, and a VIP only once the kernel translates it. After a restart of the agent,
    /// the kernel is assumed to be up to date until the data plane first reports on the network,
    /// because that may take seconds on a host with many networks. Endpoints on unreachable nodes
    /// keep their names, but lose their addresses after a grace period.
    ///
    /// During warm-up all nodes count as reachable, and queries wait for names that have no address
    /// yet. Queries for unknown names also wait, unless this node has no peers.
    pub fn directory(
        &mut self,
        me: NodeId,
        cluster: &Cluster,
        state: &LocalState,
        kernel: Kernel<'_>,
    ) -> Directory {
        self.update(me, cluster, state, kernel, &Stale::All);
        self.current(state)
    }

    /// Rebuilds the names of changed networks and the clients of the `stale` sandboxes. Returns
    /// whether the directory may have changed.
    pub(crate) fn update(
        &mut self,
        me: NodeId,
        cluster: &Cluster,
        state: &LocalState,
        kernel: Kernel<'_>,
        stale: &Stale<SandboxId>,
    ) -> bool {
        let warming_up = kernel.warming_up;
        let is_alone = cluster.members().all(|member| member.id == me);
        let flags = (warming_up, is_alone);
        let mut has_changed = self.flags != Some(flags);
        self.flags = Some(flags);

        // Rebuild all clients if the networks have changed, because their names set the lookup order.
        let known = self.built.iter().map(|(id, built)| (*id, built.names.name()));
        let has_same_networks =
            known.eq(cluster.networks().map(|network| (network.id, &network.name)));
        let stale = if has_same_networks { stale } else { &Stale::All };
        has_changed |= self.update_clients(cluster, state, stale);
        has_changed |= self.owned.update(me, cluster, state, !stale.is_empty());
        has_changed |= self.update_networks(me, cluster, state, kernel);
        has_changed
    }

    /// Rebuilds the names of each network whose inputs have changed. Returns whether any of the results
    /// differs from the cached one.
    fn update_networks(
        &mut self,
        me: NodeId,
        cluster: &Cluster,
        state: &LocalState,
        kernel: Kernel<'_>,
    ) -> bool {
        let warming_up = kernel.warming_up;
        let active = state.endpoints.networks();
        // Stop treating a network as adopted (left in the kernel by the previous agent run) once it
        // is inactive or the data plane has reported it. Until then, its names resolve without
        // waiting for the data plane.
        self.adopted.retain(|id| active.contains(id) && kernel.applied(*id).overlay.is_none());

        let mut has_changed = false;
        let mut cached = mem::take(&mut self.built);
        for network in cluster.networks() {
            // A network's names are built from two inputs: the state that the kernel has applied
            // (`applied`), and the state derived from gossip (`part`). Keep the cached names if
            // both are unchanged.
            let depends_on_kernel =
                active.contains(&network.id) && !self.adopted.contains(&network.id);
            let applied = depends_on_kernel.then(|| kernel.applied(network.id));
            let part = if warming_up { None } else { cluster.part(network.id).cloned() };

            let built = match cached.remove(&network.id) {
                Some(before) if before.is_built_from(part.as_ref(), applied.as_ref()) => {
                    CachedNames { applied, ..before }
                }
                before => {
                    let builder =
                        DnsBuilder { me, cluster, state, applied: applied.as_ref(), warming_up };
                    let Rebuilt { endpoints, contents, reused } = builder.rebuild(network, before);
                    has_changed |= reused.is_none();
                    let names = reused.unwrap_or_else(|| Arc::new(index(network, &contents)));
                    CachedNames { part, applied, endpoints, contents, names }
                }
            };
            self.built.insert(network.id, built);
        }
        has_changed
    }

    /// Rebuilds the clients of the `stale` sandboxes. Returns whether any client may have changed.
    fn update_clients(
        &mut self,
        cluster: &Cluster,
        state: &LocalState,
        stale: &Stale<SandboxId>,
    ) -> bool {
        if stale.is_empty() {
            return false;
        }

        let fresh = clients(cluster, state, stale);
        let Stale::Only(sandboxes) = stale else {
            // All sandboxes are stale, so replace both tables.
            self.by_address = fresh.values().flat_map(addresses).collect();
            self.clients = fresh;
            return true;
        };

        let before = sandboxes.iter().filter_map(|id| self.clients.remove_entry(id));
        let before: BTreeMap<_, _> = before.collect_tree();
        let has_changed = before != fresh;
        self.clients.extend(fresh);
        if has_changed {
            // Rebuild the whole address table instead of removing single entries. Two sandboxes can
            // briefly have the same address, and removing one sandbox's entry could then remove the
            // other's.
            self.by_address = self.clients.values().flat_map(addresses).collect();
        }
        has_changed
    }

    /// Returns the directory as of the last update.
    pub(crate) fn current(&self, state: &LocalState) -> Directory {
        let mut directory = Directory::new(self.domain.clone());
        (directory.incomplete, directory.is_alone) = self.flags.unwrap_or_default();
        directory.networks =
            self.built.iter().map(|(id, built)| (*id, Arc::clone(&built.names))).collect_tree();
        directory.clients = self.by_address.clone();
        directory.owned = Arc::clone(&self.owned.names);

        // Also serve the containers that a previous identity of this host attached, unless an
        // endpoint has taken over their address.
        for Orphan { network, ips, .. } in state.endpoints.orphans.values() {
            let attachments = vec![Attachment { network: *network, addresses: ips.clone() }];
            let orphan = Arc::new(Client { attachments, ..Client::default() });
            let free = addresses(&orphan).filter(|(at, _)| !self.by_address.contains_key(at));
            directory.clients.extend(free);
        }
        directory
    }

    /// Returns whether both projections have the same names and clients.
    #[cfg(any(test, feature = "fixture"))]
    pub(crate) fn agrees_with(&self, other: &Self) -> bool {
        let contents = self.built.iter().map(|(id, built)| (id, &built.contents));
        contents.eq(other.built.iter().map(|(id, built)| (id, &built.contents)))
            && (&self.clients, &self.by_address) == (&other.clients, &other.by_address)
            && (self.flags, &self.owned.names) == (other.flags, &other.owned.names)
    }
}

fn addresses(client: &Arc<Client>) -> impl Iterator<Item = ((NetworkId, IpAddr), Arc<Client>)> {
    client.attachments.iter().flat_map(move |Attachment { network, addresses }| {
        addresses.iter().map(move |ip| ((*network, *ip), Arc::clone(client)))
    })
}

impl Kernel<'_> {
    fn applied(self, network: NetworkId) -> AppliedNetwork {
        let Self { data_plane, .. } = self;
        let overlay = data_plane.networks.get(&network);
        let services = data_plane.services.networks.get(&network);
        AppliedNetwork {
            overlay: overlay.and_then(|status| status.in_force.forwarding.clone()),
            services: services.and_then(|status| status.applied.clone()),
        }
    }
}

/// The state of a network that the data plane has applied. Each field is `None` until its
/// reconciler completes a pass.
#[derive(Debug)]
struct AppliedNetwork {
    overlay: Option<Arc<OverlayNetwork>>,
    services: Option<Arc<NetworkBalance>>,
}

impl PartialEq for AppliedNetwork {
    /// Compares only what [`DnsBuilder`] reads.
    fn eq(&self, other: &Self) -> bool {
        let reaches_same = match (&self.overlay, &other.overlay) {
            (Some(a), Some(b)) => {
                Arc::ptr_eq(a, b) || (&a.remotes, &a.vips) == (&b.remotes, &b.vips)
            }
            (a, b) => a.is_none() && b.is_none(),
        };
        reaches_same && self.services == other.services
    }
}

/// Selects the addresses that DNS may return for one network. An endpoint's node must be up, in its
/// grace period, or assumed up during warm-up. If the network has local endpoints, the kernel must
/// also have a path to the address.
struct DnsBuilder<'a> {
    me: NodeId,
    cluster: &'a Cluster,
    state: &'a LocalState,
    applied: Option<&'a AppliedNetwork>,
    warming_up: bool,
}

impl DnsBuilder<'_> {
    /// Builds the contents of `network`, reusing whatever is still valid in the cache `before`.
    fn rebuild(&self, network: &Network, mut before: Option<CachedNames>) -> Rebuilt {
        let mut endpoints =
            before.as_mut().map_or_default(|before| mem::take(&mut before.endpoints));
        let contents = self.contents(network.id, &mut endpoints);
        let reused = before.and_then(|before| before.into_index_of(network, &contents));
        Rebuilt { endpoints, contents, reused }
    }

    /// Builds the DNS entries of `network`. A declared service's name shadows endpoints with the
    /// same name. Backends that are not ready are left out of their service's answers.
    ///
    /// Reuses the `known` entries of unchanged endpoints, and replaces them with the current ones.
    fn contents(&self, network: NetworkId, known: &mut EndpointEntries) -> Contents {
        let mut entries = self.endpoint_entries(network, known);

        let mut services: BTreeMap<&Label, BTreeMap<DnsName, Backend>> = BTreeMap::new();
        let mut spanning = SpanningServices::new();
        for service in self.cluster.services(network) {
            entries.extend(self.service_entries(service).into_iter().map(Arc::new));

            // Services with the same short name share their SRV records. If a backend is in both a
            // project's service and a service that spans projects, it gets the ports of the
            // project's service.
            let backends = services.entry(service.short_name()).or_default();
            for backend in self.backends(service) {
                if service.scope().is_some() || !backends.contains_key(&backend.target) {
                    backends.insert(backend.target.clone(), backend);
                }
            }

            // A declared service without a project spans all projects that have one of its
            // backends.
            if service.definition().is_some() && service.scope().is_none() {
                let projects = service.backends().map(|backend| backend.endpoint.project());
                spanning.insert(service.name.clone(), projects.collect_tree());
            }
        }

        let services = services.into_iter().map(|(name, backends)| Service {
            name: name.clone(),
            backends: backends.into_values().collect(),
        });
        Contents {
            entries,
            services: services.collect(),
            spanning,
            ranks: self.ranks(network),
            metrics: self.cluster.metrics_address(network),
        }
    }

    /// Builds the entry of each endpoint, without the names that services have taken and without
    /// unusable addresses. Replaces the `known` entries.
    fn endpoint_entries(&self, network: NetworkId, known: &mut EndpointEntries) -> Vec<Arc<Entry>> {
        let hidden = self.hidden_names(network);
        let is_impaired = self.cluster.is_impaired(network);

        let mut entries = Vec::new();
        let mut current = Vec::new();
        for (placed, record) in self.cluster.endpoint_records(network) {
            // Cache the complete entry. The steps below modify a copy, because they depend on more
            // than the endpoint's record.
            let key = (record.id, placed.node);
            let node = self.cluster.node(placed.node).map(|node| &node.name);
            let mut entry = match known.get(&key) {
                Some((before, entry)) if before == record && entry.is_named_after(node) => {
                    Arc::clone(entry)
                }
                _ => Arc::new(Entry::replica(record, node)),
            };
            current.push((key, (Arc::clone(record), Arc::clone(&entry))));

            let is_hidden = |name: &DnsName| hidden.has(placed.node, record, name);
            if entry.names.iter().any(is_hidden) {
                Arc::make_mut(&mut entry).names.retain(|name| !is_hidden(name));
            }

            let is_reachable =
                (placed.alive && !is_impaired) || self.may_reach(network, placed.node);
            if !is_reachable || !self.has_endpoint(placed.node, record) {
                let entry = Arc::make_mut(&mut entry);
                entry.addresses = Vec::new();
                // Make queries wait if the node is reachable, because then only the kernel's
                // forwarding entry is missing.
                entry.pending = is_reachable;
            }
            entries.push(entry);
        }

        *known = current.into_iter().collect();
        entries
    }

    /// Returns whether DNS may return the addresses that `node` has in `network`.
    fn may_reach(&self, network: NetworkId, node: NodeId) -> bool {
        match self.cluster.reach(network, node) {
            Reach::Works | Reach::PathFailed | Reach::Lost { .. } => true,
            Reach::Unreachable | Reach::Unseen => self.warming_up,
            Reach::AgentStopped => false,
        }
    }

    /// Ranks the addresses in `network` by their [`Precedence`], if this host cannot reach some of
    /// the network's hosts. The DNS server uses the ranks to prefer reachable containers. It has to
    /// make that choice for each answer, because the containers that share a name depend on the
    /// client's project.
    fn ranks(&self, network: NetworkId) -> BTreeMap<IpAddr, AddressRank> {
        if !self.cluster.is_impaired(network) {
            return BTreeMap::new();
        }

        let mut by_precedence: BTreeMap<Precedence, Vec<_>> = BTreeMap::new();
        for placed in self.cluster.endpoints(network) {
            let condition = self.cluster.condition(&placed);
            let is_paused = condition.is_some_and(|condition| condition.health.is_paused);
            let tier = if is_paused { Tier::Paused } else { Tier::Regular };
            let reach = self.cluster.reach(network, placed.node);
            by_precedence.entry(Precedence::new(tier, reach)).or_default().push((placed, reach));
        }

        let mut ranks = BTreeMap::new();
        for (rank, endpoints) in by_precedence.into_values().enumerate() {
            for (placed, reach) in endpoints {
                let is_impaired = reach == Reach::PathFailed || reach.is_in_grace();
                // Give weight 0 to a container that is out of service, so that it cannot push a
                // usable container out of DNS answers.
                let weight =
                    if self.is_out_of_service(&placed) { 0 } else { weight(placed.endpoint) };
                let address = AddressRank { rank, weight, is_impaired };
                ranks.extend(placed.endpoint.ips().map(|ip| (ip, address)));
            }
        }
        ranks
    }

    /// Returns whether a container is drained, has exited or fails a service's check.
    fn is_out_of_service(&self, placed: &cluster::Placed<'_>) -> bool {
        let Some(condition) = self.cluster.condition(placed) else { return false };
        let fails_check = self.cluster.services(placed.endpoint.network).any(|service| {
            matches!(condition.health.checks.get(service.name), Some(CheckResult::Unhealthy(_)))
        });
        condition.is_draining() || fails_check
    }

    /// Returns a test for the backends that the service's own name may resolve to. A service that
    /// labels define has no VIP and so no load balancer. DNS therefore applies the service's
    /// preference for local backends itself, separately for each project.
    fn named_backends(&self, service: ServiceView<'_>) -> impl Fn(&cluster::Backend<'_>) -> bool {
        let is_used = self.used_backends(service, Replicas::SameProject);
        let mut served_here = BTreeSet::new();
        if service.is_from_labels() {
            let local =
                service.backends().filter(|backend| service.is_preferred_on(self.me, backend));
            let ready = local.filter(|backend| is_used(backend));
            served_here.extend(ready.map(|backend| backend.endpoint.project()));
        }

        move |backend| {
            if !is_used(backend) {
                return false;
            }
            if backend.node == self.me || served_here.is_empty() {
                return true;
            }
            // Omit a remote backend if its project has a preferred local one.
            !served_here.contains(&backend.endpoint.project())
        }
    }

    /// Returns the targets of the service's SRV records.
    fn backends(&self, service: ServiceView<'_>) -> Vec<Backend> {
        self.answering(service, Replicas::SameProject)
            .filter_map(|backend| {
                Some(Backend {
                    target: backend.endpoint.id.short().parse().ok()?,
                    addresses: backend.endpoint.ips().collect(),
                    weight: weight(backend.endpoint),
                    ports: ports(service, backend.endpoint),
                })
            })
            .collect()
    }

    /// Returns the backends in `tasks.` and SRV answers: those that are listed, and to which the
    /// kernel can forward.
    fn answering<'s>(
        &self,
        service: ServiceView<'s>,
        replicas: Replicas,
    ) -> impl Iterator<Item = cluster::Backend<'s>> {
        let choice = self.choose(service, replicas);
        service
            .backends()
            .filter(move |backend| self.is_usable(service, backend) && choice.lists(backend))
    }

    /// Returns a test for the backends that receive new connections, as in the load balancer.
    fn used_backends(
        &self,
        service: ServiceView<'_>,
        replicas: Replicas,
    ) -> impl Fn(&cluster::Backend<'_>) -> bool {
        let choice = self.choose(service, replicas);
        move |backend| self.is_candidate(service, backend) && choice.includes(backend)
    }

    fn choose<'s>(&self, service: ServiceView<'s>, replicas: Replicas) -> Choice<'s> {
        service
            .choose(replicas, service.backends().filter(|backend| self.is_usable(service, backend)))
    }

    fn is_usable(&self, service: ServiceView<'_>, backend: &cluster::Backend<'_>) -> bool {
        self.is_candidate(service, backend) && self.has_endpoint(backend.node, backend.endpoint)
    }

    fn is_candidate(&self, service: ServiceView<'_>, backend: &cluster::Backend<'_>) -> bool {
        self.state.services.sends_to(&service, backend, self.warming_up)
    }

    /// Returns whether the kernel can forward to `endpoint`. Always `true` if this network's names
    /// do not depend on the kernel's state.
    fn has_endpoint(&self, node: NodeId, endpoint: &Endpoint) -> bool {
        let Some(applied) = self.applied else { return true };
        if node == self.me {
            return true;
        }

        let Some(overlay) = &applied.overlay else { return false };
        let Some(remote) = overlay.remotes.get(&endpoint.mac) else { return false };
        self.cluster.node(node).is_some_and(|host| remote.vtep == host.vtep)
    }

    /// Returns whether the kernel translates `vip`. Always `true` if this network's names do not
    /// depend on the kernel's state.
    fn is_vip_applied(&self, vip: IpAddr) -> bool {
        let Some(applied) = self.applied else { return true };

        // The VIP needs both an address on the gateway and a load balancer frontend.
        let on_gateway =
            applied.overlay.as_deref().is_some_and(|overlay| overlay.vips.contains(&vip));
        let has_frontend =
            |balance: &NetworkBalance| balance.frontends.keys().any(|frontend| frontend.ip == vip);
        on_gateway && applied.services.as_deref().is_some_and(has_frontend)
    }
}

/// Returns the ports declared by the backend's service, or else the port in the backend's
/// `weft.port` label.
fn ports(service: ServiceView<'_>, endpoint: &Endpoint) -> Vec<BackendPort> {
    let declared = service.definition().into_iter().flat_map(|service| &service.ports);
    let declared: Vec<_> = declared
        .map(|port| BackendPort {
            protocol: port.protocol,
            port: port.port.get(),
            target: port.target.get(),
        })
        .collect();
    if declared.is_empty() {
        let label = endpoint.labels.get(PORT_LABEL);
        label.and_then(|text| BackendPort::parse(text)).into_iter().collect()
    } else {
        declared
    }
}

fn index(network: &Network, contents: &Contents) -> NetworkNames {
    let subnets = network.pools.iter().map(|pool| pool.subnet).collect();
    let name = network.name.clone();
    let entries = contents.entries.iter().cloned();
    NetworkNames::sharing(name, network.internal, subnets, entries)
        .with_services(contents.services.iter().cloned())
        .with_spanning(contents.spanning.clone())
        .with_ranks(contents.ranks.clone())
        .with_metrics(contents.metrics)
}

/// Builds the DNS clients of the `stale` sandboxes. As in Docker, a client's networks are searched
/// by descending gateway priority, then by network name.
fn clients(
    cluster: &Cluster,
    state: &LocalState,
    stale: &Stale<SandboxId>,
) -> BTreeMap<SandboxId, Arc<Client>> {
    let mut sandboxes: BTreeMap<&SandboxId, Vec<&LocalEndpoint>> = BTreeMap::new();
    for local in
        state.endpoints.by_id.values().filter(|local| stale.contains(&local.endpoint.sandbox))
    {
        sandboxes.entry(&local.endpoint.sandbox).or_default().push(local);
    }

    let mut clients = BTreeMap::new();
    for (sandbox, mut endpoints) in sandboxes {
        endpoints.sort_by_key(|local| {
            let name: Option<&Label> =
                cluster.network(local.endpoint.network).map(|network| &network.name);
            (Reverse(local.gateway_priority.unwrap_or_default()), name)
        });

        let is_host = endpoints.iter().any(|local| local.sandbox == Sandbox::Host);
        let mut client = Client { is_host, ..Client::default() };
        endpoints.iter().for_each(|local| client.add(&local.endpoint));
        clients.insert(sandbox.clone(), Arc::new(client));
    }
    clients
}

#[cfg(test)]
mod tests;
