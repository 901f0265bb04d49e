//! Computes the load balancer and published port configuration for this host's kernel.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    mem,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use weft_desired::{
    Backend, DesiredServices, Frontend, HostPort, HostPublish, NetworkBalance, Pool,
    ServicesStatus, Uplink,
};
use weft_model::{
    Cidr, CollectTree as _, Condition, Endpoint, EndpointId, Family, MacAddr, Network, NetworkId,
    NodeId, Protocol, Publication, PublishMode, RESET_AFTER, Service, Source, Spread,
};

use super::port_targets::{Addresses, PublishedTarget, frontend};
use crate::{
    addresses::{gateways::gateways, nat_addresses::NatSettings},
    cluster::{self, BackendState, Cluster, ServiceView, services::choice::Replicas},
    host_context::{HostContext, uplink},
    host_port::host_ports,
    records::projection::Drained,
    request::PublishedPort,
    services::{port_index::PortIndex, weight::weight},
    state::{EndpointState, LocalEndpoint, LocalState},
};

/// Derives the load balancer and the published ports of every network that this host participates in.
/// Parts that have not changed keep their `Arc`.
#[derive(Debug)]
pub(crate) struct ServicesProjection {
    context: HostContext,
    nat: NatSettings,
    networks: BTreeMap<NetworkId, DerivedNetwork>,
    /// The last result.
    desired: Option<DesiredServices>,
    /// The ports that the host's kernel forwards.
    applied: Option<Arc<HostPublish>>,
    is_handing_over: bool,
}

/// The load balancer and published ports of one network.
#[derive(Debug)]
struct DerivedNetwork {
    declared: Declared,
    balance: Arc<NetworkBalance>,
    ports: Vec<ForwardedPort>,
}

/// The inputs of a [`DerivedNetwork`], except for the ports of containers. Most attaches change no
/// input, so comparing these avoids deriving thousands of container ports again.
#[derive(Debug, PartialEq)]
struct Declared {
    network: Network,
    uplink: Uplink,
    vips: BTreeMap<Frontend, Arc<Pool>>,
    published: BTreeMap<HostPort, PublishedTarget>,
    /// The time after which connections are reset, for each backend address on an unreachable host.
    silent: BTreeMap<IpAddr, Duration>,
}

/// The result of bringing a cached [`DerivedNetwork`] up to date.
struct Refreshed {
    network: DerivedNetwork,
    /// Whether the network forwards the same host ports as before, to the same addresses.
    has_same_ports: bool,
}

/// A port on the host (`at`), and the address to which the host forwards it (`to`).
#[derive(Debug, PartialEq)]
struct ForwardedPort {
    at: HostPort,
    to: SocketAddr,
    proxied: bool,
    is_spare: bool,
    allow_from: Option<Vec<Cidr>>,
}

/// Whether a network has a published port, or only keeps a frontend ready for it.
#[derive(Clone, Copy, PartialEq)]
enum PortRole {
    Held,
    Spare,
}

impl ServicesProjection {
    /// Creates a projection whose ports keep the targets that they have in `before`.
    pub(crate) fn new(
        context: HostContext,
        nat: NatSettings,
        before: Option<DesiredServices>,
    ) -> Self {
        Self {
            context,
            nat,
            networks: BTreeMap::new(),
            desired: before,
            applied: None,
            is_handing_over: false,
        }
    }

    /// Records the ports that the host's kernel forwards, for the next update.
    pub(crate) fn set_applied(&mut self, applied: Option<Arc<HostPublish>>) {
        self.applied = applied;
    }

    /// Returns whether a port has moved to another network, but the kernel still forwards it to the
    /// old one. While that is so, the projection must be updated when the data plane's status
    /// changes.
    pub(crate) fn is_handing_over(&self) -> bool {
        self.is_handing_over
    }

    pub(crate) fn desired(&self) -> Option<&DesiredServices> {
        self.desired.as_ref()
    }

    /// Discards the cached networks, so that the next update derives all of them. This is needed
    /// when the ports of containers, or the ports that other processes have bound, change.
    pub(crate) fn invalidate_ports(&mut self) {
        self.networks.clear();
    }

    /// Derives the networks that are new or not `is_unchanged`, and returns the whole state.
    ///
    /// While `warming_up`, backends on peers that have not been seen yet keep their cached state.
    pub(crate) fn update(
        &mut self,
        cluster: &Cluster,
        state: &LocalState,
        warming_up: bool,
        is_unchanged: impl Fn(NetworkId) -> bool,
    ) -> &DesiredServices {
        let mut cached = mem::take(&mut self.networks);
        let before = self.desired.as_ref();
        let view = View {
            context: self.context,
            nat: &self.nat,
            cluster,
            state,
            before,
            container_ports: OnceCell::new(),
            warming_up,
        };

        // Derive each network, and track whether any network's published ports change. An empty
        // cache may have been invalidated, so it counts as a change.
        let mut has_same_ports = !cached.is_empty();
        for id in carried(cluster, state) {
            let network =
                cluster.network(id).map(AsRef::as_ref).or_else(|| state.networks.by_id.get(&id));
            let Some(network) = network.filter(|network| network.driver.has_gateway()) else {
                continue;
            };

            let derived = match cached.remove(&id) {
                Some(known) if is_unchanged(id) => known,
                known => {
                    let refreshed = view.refresh(network, known);
                    has_same_ports &= refreshed.has_same_ports;
                    refreshed.network
                }
            };
            self.networks.insert(id, derived);
        }
        // This host no longer participates in the networks that remain in `cached`, so any port
        // that they had counts as a change.
        has_same_ports &= cached.values().all(|gone| gone.ports.is_empty());

        // Rebuild the host's table of ports only if some network's ports have changed.
        let host = match before {
            Some(before) if has_same_ports => Arc::clone(&before.host),
            _ => reusing(before.map(|before| &before.host), self.host(state)),
        };

        let mut desired = DesiredServices { networks: self.balances(), host };
        self.is_handing_over = self.keep_former_frontends(&mut desired);
        self.desired.insert(desired)
    }

    /// Returns the load balancer of each network that has a frontend.
    fn balances(&self) -> BTreeMap<NetworkId, Arc<NetworkBalance>> {
        self.networks
            .iter()
            .filter(|(_, network)| !network.balance.frontends.is_empty())
            .map(|(id, network)| (*id, Arc::clone(&network.balance)))
            .collect_tree()
    }

    /// When a published port moves to another network, keeps its frontend in the former network
    /// until the host's kernel forwards the port to the new one. The former network would otherwise
    /// refuse the connections that still arrive there. Returns whether any frontend was kept.
    fn keep_former_frontends(&self, desired: &mut DesiredServices) -> bool {
        let Some((before, applied)) = self.desired.as_ref().zip(self.applied.as_ref()) else {
            return false;
        };

        let mut has_kept = false;
        for (id, balance) in &mut desired.networks {
            let Some(old_balance) = before.networks.get(id) else { continue };
            for port in self.networks[id].ports.iter().filter(|port| port.is_spare) {
                let targets = if port.proxied { &applied.proxies } else { &applied.ports };
                let Some(to) = targets.get(&port.at) else { continue };
                let former = frontend(&port.at, *to);
                if let Some(pool) = old_balance.frontends.get(&former) {
                    Arc::make_mut(balance).frontends.insert(former, Arc::clone(pool));
                    has_kept = true;
                }
            }
        }
        has_kept
    }

    /// Builds the host's table of published ports. If two networks hold the same port, the one with
    /// the lower ID gets it.
    fn host(&self, state: &LocalState) -> HostPublish {
        let claimed = state.services.claimed.clone();
        let mut host = HostPublish { claimed, ..HostPublish::default() };
        let ports = self.networks.values().flat_map(|network| &network.ports);
        for port in ports.filter(|port| !port.is_spare) {
            let ports = if port.proxied { &mut host.proxies } else { &mut host.ports };
            if let Entry::Vacant(entry) = ports.entry(port.at) {
                entry.insert(port.to);
                host.allow_from.extend(port.allow_from.clone().map(|ranges| (port.at, ranges)));
            }
        }
        host
    }
}

/// Returns `before` if it equals `value`, so that consumers can compare pointers.
fn reusing<T: PartialEq>(before: Option<&Arc<T>>, value: T) -> Arc<T> {
    before.filter(|before| ***before == value).cloned().unwrap_or_else(|| Arc::new(value))
}

/// Returns the networks that this host must set up in its kernel: those with local endpoints or an
/// ingress port.
pub fn carried(cluster: &Cluster, state: &LocalState) -> BTreeSet<NetworkId> {
    let mut carried = state.endpoints.networks();
    let networks = cluster.networks().map(|network| network.id);
    carried.extend(networks.filter(|id| cluster.is_entered_everywhere(*id)));
    carried
}

/// The drain acks that this host has already recorded.
#[derive(Clone, Copy, Debug)]
pub struct Acknowledged<'a> {
    pub drained: &'a Drained,
    /// Whether the acks override the cached records of peers that have not been seen yet. Set
    /// during warm-up.
    pub held: bool,
}

/// Computes this host's drain acks: the draining endpoints in the `carried` networks that the
/// kernel no longer sends new connections to.
///
/// A new ack requires that the data plane has applied the latest desired state. An ack in `before`
/// is kept while the endpoint is still draining and is not a backend.
pub fn drained(
    cluster: &Cluster,
    carried: &BTreeSet<NetworkId>,
    desired: &DesiredServices,
    status: &ServicesStatus,
    before: Acknowledged<'_>,
) -> Drained {
    let mut drained = Drained::new();
    let is_warming_up = before.held;
    for id in carried.iter().filter(|id| is_warming_up || cluster.has_draining(**id)) {
        let wanted = desired.networks.get(id);
        let applied = status.networks.get(id).and_then(|status| status.applied.as_ref());
        // A network without frontends has no desired state to wait for.
        let is_applied = wanted.is_none_or(|wanted| {
            applied.is_some_and(|applied| Arc::ptr_eq(applied, wanted) || applied == wanted)
        });
        let earlier_acks = before.drained.get(id);
        let fallbacks = cluster.fallback_ids(*id);

        for placed in cluster.endpoints(*id) {
            let endpoint = placed.endpoint.id;
            let was_acked = earlier_acks.is_some_and(|acks| acks.contains(&endpoint));
            let may_ack = is_applied || was_acked;
            if !counts_as_draining(cluster, &placed, is_warming_up, was_acked) || !may_ack {
                continue;
            }

            // Do not acknowledge an endpoint that may still get connections: one that serves as a
            // fallback, or that is a backend in the applied or the desired load balancer.
            let is_in_use = fallbacks.contains(&(placed.node, endpoint))
                || applied.into_iter().chain(wanted).any(|balance| is_backend(balance, endpoint));
            if !is_in_use {
                drained.entry(*id).or_default().insert(endpoint);
            }
        }
    }
    drained
}

/// Returns whether an endpoint's node reports it as draining. During the warm-up, an endpoint on a
/// peer that has not been seen yet also counts if this host has acknowledged its drain before,
/// because the peer's cached records may predate the drain.
fn counts_as_draining(
    cluster: &Cluster,
    placed: &cluster::Placed<'_>,
    is_warming_up: bool,
    was_acked: bool,
) -> bool {
    let is_reported = cluster.condition(placed).is_some_and(Condition::is_draining);
    is_reported || (is_warming_up && !placed.alive && was_acked)
}

/// The placeholder backend id for a port that a container publishes itself. Such a port stays open
/// during a drain, so using the endpoint's real id would prevent the drain ack.
const OWN_PORT: [u8; 16] = [0; 16];

fn is_backend(balance: &NetworkBalance, endpoint: EndpointId) -> bool {
    balance.frontends.values().any(|pool| pool.backends.contains_key(&endpoint))
}

/// The inputs of one update.
struct View<'a> {
    context: HostContext,
    nat: &'a NatSettings,
    cluster: &'a Cluster,
    state: &'a LocalState,
    before: Option<&'a DesiredServices>,
    container_ports: OnceCell<PortIndex<&'a Endpoint>>,
    warming_up: bool,
}

impl View<'_> {
    /// Derives a network that is new or has changed. Reuses the cached result `known` if the change
    /// does not concern the network's services.
    fn refresh(&self, network: &Network, known: Option<DerivedNetwork>) -> Refreshed {
        let declared = self.declared(network);
        match known {
            Some(known) if known.declared == declared => {
                Refreshed { network: known, has_same_ports: true }
            }
            known => {
                let derived = self.derive(declared);
                let has_same_ports = match known {
                    Some(known) => derived.ports == known.ports,
                    None => derived.ports.is_empty(),
                };
                Refreshed { network: derived, has_same_ports }
            }
        }
    }

    /// Collects the VIPs and published ports of the services in `network`.
    fn declared(&self, network: &Network) -> Declared {
        let mut vips = BTreeMap::new();
        let mut published = BTreeMap::new();
        for service in self.cluster.services(network.id) {
            self.add_vips(&service, &mut vips);
            if !network.internal {
                self.add_published(&service, &mut published);
            }
        }

        let uplink = uplink(self.context, self.state, network).unwrap_or_default();
        let silent = self.reset_timeouts(network);
        Declared { network: network.clone(), uplink, vips, published, silent }
    }

    /// Adds the containers' own ports to `declared`, and gives each published port its target.
    fn derive(&self, declared: Declared) -> DerivedNetwork {
        let Declared { network, uplink, vips, published, silent } = &declared;
        let mut frontends = vips.clone();
        let mut targets = published.clone();
        if !network.internal {
            self.add_endpoint_ports(network, &mut targets);
        }

        // Choose the address that each host port is forwarded to. Pass the previous choices, so
        // that ports keep their addresses.
        let before = self.before.and_then(|before| before.networks.get(&network.id));
        let subnets: Vec<_> = network.pools.iter().map(|pool| pool.subnet.net()).collect();
        let addresses = Addresses {
            uplink,
            blocks: &self.nat.pools(self.context).blocks(uplink, &subnets),
            previous_targets: self.before.map_or(&self.nat.adopted, |before| &before.host.ports),
            previous_balance: before.map(Arc::as_ref),
        };

        let ports = addresses.assign(targets, &mut frontends).into_iter();
        let ports =
            ports.map(|(at, (to, PublishedTarget { proxied, is_spare, allow_from, .. }))| {
                ForwardedPort { at, to, proxied, is_spare, allow_from }
            });
        let balance = NetworkBalance {
            gateway_mac: MacAddr::for_gateway(network.id),
            gateways: gateways(network).into_iter().collect_tree(),
            frontends,
            silent: silent.clone(),
        };
        DerivedNetwork { balance: reusing(before, balance), ports: ports.collect(), declared }
    }

    /// Returns the reset timeout for each backend address on an unreachable node. Empty during
    /// warm-up, when peers only appear unreachable because this agent has just started.
    fn reset_timeouts(&self, network: &Network) -> BTreeMap<IpAddr, Duration> {
        let mut timeouts = BTreeMap::new();
        if self.warming_up {
            return timeouts;
        }

        for service in self.cluster.services(network.id) {
            let timeout = match service.definition() {
                Some(definition) => Service::patience(definition),
                None if service.is_from_labels() => Some(RESET_AFTER),
                None => None,
            };
            let Some(timeout) = timeout else { continue };

            // A backend of several services gets the shortest of their timeouts.
            let unreachable =
                service.backends().filter(|backend| *backend.state == BackendState::Unreachable);
            for ip in unreachable.flat_map(|backend| backend.endpoint.ips()) {
                let least = timeouts.entry(ip).or_insert(timeout);
                *least = timeout.min(*least);
            }
        }
        timeouts
    }

    /// Adds a frontend for each VIP and port of `service`. A service without ports forwards all TCP
    /// and UDP ports.
    fn add_vips(&self, service: &ServiceView<'_>, frontends: &mut BTreeMap<Frontend, Arc<Pool>>) {
        let Some(definition) = service.definition() else { return };
        for ip in service.vips.iter().copied() {
            let family = Family::of(ip);
            let mut add = |protocol, port: Option<u16>, target: Option<u16>| {
                let pool = Pool {
                    service: service.name.clone(),
                    backends: self.backends(service, service.backends(), family, target),
                    spread: definition.spread,
                    affinity: affinity(definition.affinity),
                    source: Source::Preserve,
                };
                frontends.insert(Frontend { ip, protocol, port }, Arc::new(pool));
            };
            for port in &definition.ports {
                add(port.protocol, Some(port.port.get()), Some(port.target.get()));
            }
            if definition.ports.is_empty() {
                add(Protocol::Tcp, None, None);
                add(Protocol::Udp, None, None);
            }
        }
    }

    /// Adds the ports on which `service` is published on this host to `targets`.
    fn add_published(
        &self,
        service: &ServiceView<'_>,
        targets: &mut BTreeMap<HostPort, PublishedTarget>,
    ) {
        for publication in service.published() {
            self.add_publication(service, publication, PortRole::Held, targets);
        }
        for publication in service.spare_ports() {
            self.add_publication(service, publication, PortRole::Spare, targets);
        }
    }

    /// Adds a target for each port number and address family of `publication`.
    fn add_publication(
        &self,
        service: &ServiceView<'_>,
        publication: &Publication,
        role: PortRole,
        targets: &mut BTreeMap<HostPort, PublishedTarget>,
    ) {
        // A port that uses only local backends stays closed on a host without any.
        let local_only = is_local_only(publication);
        let candidates = || {
            service
                .backends_of(publication)
                .filter(|backend| !local_only || backend.node == self.context.me)
        };
        if local_only && candidates().next().is_none() {
            return;
        }

        let (source, _reason) = source_in_force(service, publication);
        let Publication { protocol, port, host_ip, .. } = *publication;
        // `host_ports` yields the publication's first port once for each address family.
        for first_port in host_ports(host_ip, protocol, port.get()) {
            let family = first_port.family;
            let pool = self.published_pool(service, publication, candidates(), family, source);
            let vip = service.vips.iter().copied().find(|ip| Family::of(*ip) == family);

            for (port, target_port) in publication.pairs() {
                let at = HostPort { port, ..first_port };
                // Skip the port if a local container publishes it too, because the container's port
                // takes precedence on this host.
                if self.is_container_port(&at) {
                    continue;
                }
                targets.entry(at).or_insert_with(|| PublishedTarget {
                    pool: Arc::clone(&pool),
                    owner: vip,
                    port: target_port,
                    is_in_range: publication.is_range(),
                    proxied: publication.proxy_protocol,
                    is_spare: role == PortRole::Spare,
                    allow_from: allowed_clients(publication, family),
                });
            }
        }
    }

    /// Builds the pool of backends that all ports of `publication` share in one address family.
    fn published_pool<'a>(
        &self,
        service: &ServiceView<'a>,
        publication: &Publication,
        candidates: impl Iterator<Item = cluster::Backend<'a>>,
        family: Family,
        source: Source,
    ) -> Arc<Pool> {
        // The backends of a range have no port of their own, so a connection keeps the port of the
        // frontend at which it arrived.
        let port = if publication.is_range() { None } else { Some(publication.target.get()) };
        let definition = service.definition();
        Arc::new(Pool {
            service: service.name.clone(),
            backends: self.backends(service, candidates, family, port),
            spread: definition.map_or_default(|definition| definition.spread),
            affinity: affinity(definition.and_then(|definition| definition.affinity)),
            source,
        })
    }

    fn is_container_port(&self, port: &HostPort) -> bool {
        let index = self.container_ports.get_or_init(|| PortIndex::of_containers(self.state));
        index.get(port).is_some()
    }

    /// Adds the ports published by individual local endpoints.
    fn add_endpoint_ports(
        &self,
        network: &Network,
        targets: &mut BTreeMap<HostPort, PublishedTarget>,
    ) {
        let attached = self.state.endpoints.of(network.id);
        for local in attached.filter(|local| local.state == EndpointState::Attached) {
            for published in &local.ports {
                let at = host_ports(published.host_ip, published.protocol, published.host_port);
                for at in at.filter(|at| network.pool(at.family).is_some()) {
                    targets.insert(at, self.target_of(local, published, at.family));
                }
            }
        }
    }

    /// Builds the target of a container's own port. Clients are translated with SNAT unless the
    /// container's default route uses this network.
    fn target_of(
        &self,
        local: &LocalEndpoint,
        published: &PublishedPort,
        family: Family,
    ) -> PublishedTarget {
        let owner = local.endpoint.ips().find(|ip| Family::of(*ip) == family);
        let backends = owner.into_iter().map(|ip| {
            let backend = Backend {
                ip,
                port: Some(published.container_port),
                weight: 1,
                node: self.context.me,
                local: true,
            };
            (EndpointId::from(OWN_PORT), backend)
        });

        let pool = Pool {
            service: local.endpoint.name.clone(),
            backends: backends.collect_tree(),
            spread: Spread::Hash,
            affinity: None,
            source: if local.default_route { Source::Preserve } else { Source::Snat },
        };
        PublishedTarget {
            pool: Arc::new(pool),
            owner,
            port: published.container_port,
            is_in_range: false,
            proxied: false,
            is_spare: false,
            allow_from: None,
        }
    }

    /// Returns the `candidates` that receive new connections, with their effective weights.
    fn backends<'a>(
        &self,
        service: &ServiceView<'a>,
        candidates: impl Iterator<Item = cluster::Backend<'a>>,
        family: Family,
        port: Option<u16>,
    ) -> BTreeMap<EndpointId, Backend> {
        let chosen = self.choose_backends(service, candidates, family);
        let has_slow_start = chosen.iter().any(|chosen| chosen.percent != FULL_PERCENT);

        let mut backends = BTreeMap::new();
        for ChosenBackend { backend, percent } in chosen {
            let cluster::Backend { node, endpoint, .. } = backend;
            let Some(ip) = endpoint.ips().find(|ip| Family::of(*ip) == family) else { continue };
            let weight =
                if has_slow_start { weight_in_tenths(endpoint, percent) } else { weight(endpoint) };

            // Give a duplicate endpoint id a distinct key, so that a forged id cannot displace
            // another node's backend.
            let is_duplicate = backends.contains_key(&endpoint.id);
            let id = if is_duplicate { distinct(endpoint.id, node) } else { endpoint.id };
            backends.insert(id, Backend { ip, port, weight, node, local: node == self.context.me });
        }
        backends
    }

    /// Narrows `candidates` to the backends that receive new connections from this host.
    fn choose_backends<'a>(
        &self,
        service: &ServiceView<'a>,
        candidates: impl Iterator<Item = cluster::Backend<'a>>,
        family: Family,
    ) -> Vec<ChosenBackend<'a>> {
        let mut chosen: Vec<_> = candidates
            .filter(|backend| self.state.services.sends_to(service, backend, self.warming_up))
            .map(|backend| ChosenBackend { backend, percent: service.share(&backend) })
            .collect();

        // Keep the backends with the best precedence. Only a backend with an address in `family`
        // can outrank the others.
        let in_family = chosen
            .iter()
            .map(|chosen| chosen.backend)
            .filter(|backend| backend.endpoint.ips().any(|ip| Family::of(ip) == family));
        let best = service.choose(Replicas::All, in_family);
        chosen.retain(|chosen| best.includes(&chosen.backend));

        // If the service prefers a backend on this host, leave out those on other hosts.
        let me = self.context.me;
        if chosen.iter().any(|chosen| service.is_preferred_on(me, &chosen.backend)) {
            chosen.retain(|chosen| chosen.backend.node == me);
        }
        chosen
    }
}

/// A backend that receives new connections.
struct ChosenBackend<'a> {
    backend: cluster::Backend<'a>,
    /// The percentage of its weight that the backend gets. It is below 100 during slow start, while
    /// the traffic to a newly ready backend is being increased.
    percent: u8,
}

const FULL_PERCENT: u8 = 100;

/// Returns `percent` of the endpoint's weight, counted in tenths so that the result is an integer.
/// For example, 30% of the weight 2 is 6, and 100% is 20. The percentage counts as at least 10.
fn weight_in_tenths(endpoint: &Endpoint, percent: u8) -> u16 {
    let tenths = u16::from(percent / 10).max(1);
    weight(endpoint).saturating_mul(tenths)
}

/// Returns the client ranges in `family` that may connect to `publication`, or `None` if every
/// client may.
fn allowed_clients(publication: &Publication, family: Family) -> Option<Vec<Cidr>> {
    if !publication.is_restricted() {
        return None;
    }
    let ranges = publication.allow_from.ranges().iter().copied();
    Some(ranges.filter(|range| range.family() == family).collect())
}

fn distinct(id: EndpointId, node: NodeId) -> EndpointId {
    let digest = id.digest(node.as_bytes());
    EndpointId::from(*digest.first_chunk::<16>().expect("SHA-256 has 32 bytes"))
}

/// Returns the source address mode that applies to a published port, with a human-readable reason.
///
/// Falls back to SNAT if any backend's default route uses another network, because that backend's
/// replies to the client address would bypass the load balancer.
pub fn source_in_force(service: &ServiceView<'_>, publication: &Publication) -> (Source, String) {
    let routed_elsewhere =
        service.backends_of(publication).find(|backend| !backend.endpoint.default_route);
    let source = match (publication.source, routed_elsewhere) {
        (Source::Snat, _) | (_, Some(_)) => Source::Snat,
        (source, None) => source,
    };

    let why = match (publication.source, routed_elsewhere) {
        _ if publication.proxy_protocol => {
            "proxied; the client address is sent in a PROXY protocol header".into()
        }
        (Source::Preserve | Source::Local, Some(backend)) => {
            format!(
                "backend {} does not use this network as its default route",
                backend.endpoint.name
            )
        }
        (Source::Snat | Source::Local, _) => "as configured".into(),
        (Source::Preserve, None) => "all backends use this network as their default route".into(),
    };
    (source, why)
}

/// Returns whether a published port forwards only to backends on the receiving host.
pub fn is_local_only(publication: &Publication) -> bool {
    publication.mode == PublishMode::Host || publication.source == Source::Local
}

fn affinity(seconds: Option<u32>) -> Option<Duration> {
    seconds.map(|seconds| Duration::from_secs(seconds.into()))
}

#[cfg(test)]
mod tests;
