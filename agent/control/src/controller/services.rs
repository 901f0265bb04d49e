//! Handles service requests, and allocates and releases VIPs.

mod settings;

use std::{borrow::Cow, collections::BTreeSet, net::IpAddr, sync::Arc};

use weft_desired::HostPort;
use weft_ipam::Ask;
use weft_model::{
    AddressGrant, CollectTree as _, Endpoint, EndpointId, Family, Label, Network, NetworkId,
    NetworkSettings, Publication, PublishMode, QualifiedName, Service, ServiceRecord, ServiceState,
    Unit, VipLease,
};

use super::{
    Controller,
    attach::{check_subnets, wait_for_network},
    pending::WaitReason,
    port_scan::{PortScan, PortUse},
};
use crate::{
    cluster::Cluster,
    projection::{carried, places},
    records::merge::{Edit, merge},
    refusal::{Refusal, RefusalKind},
    request::{ServiceKey, ServiceName, ServiceOrder, Vip},
    services::{
        definition::{Change, changed, check, confirmed},
        port_index::PortIndex,
    },
    state::VipReservation,
};

impl Controller {
    /// Validates a service request, allocates its VIPs and writes the new revision to the state.
    /// New VIPs are leased under `id`. Adds the service's ports to `declared`, which holds the
    /// [`declared_ports`](Self::declared_ports), so that a batch need not list them again.
    pub(super) fn grant_service(
        &mut self,
        id: EndpointId,
        order: &ServiceOrder,
        scan: &PortScan,
        declared: &mut PortIndex<ServiceKey>,
    ) -> Result<ServiceKey, WaitReason> {
        let network = self.network_of(&order.name(), order)?;
        self.check_network(&network)?;
        let order = &self.bind_order(&network, order)?;
        let key = ServiceKey { network: network.id, name: order.name().service };
        let current = self.current(&key);
        self.check_order(order, &key, &network, current.as_ref())?;

        // Choose the definition that the request modifies. To publish a port of an undeclared
        // service, start from the definition in its containers' labels.
        let base = match order {
            ServiceOrder::Publish { publication, .. } if current.is_none() => {
                self.definition_from_labels(&key, publication)?
            }
            _ => current.clone(),
        };
        let Some(Change { mut service, vip }) = changed(base.as_ref(), order, &network)? else {
            // Remove the service, because no definition remains after this request.
            self.remove_service(&key);
            return Ok(key);
        };

        check(&service, &vip, &network)?;
        // Declaring a service that labels define is the way to close or restrict its ports.
        let scope = QualifiedName::of_record(&key.name);
        let short_name = scope.as_ref().map_or(&key.name, |scope| &scope.service);
        let view = self.cache.cluster.service(network.id, short_name);
        let is_new = current.is_none() && !view.is_some_and(|view| view.is_from_labels());
        if is_new && !network.driver.is_local() {
            self.check_no_node_is_outdated(&format!("create service {}", key.name.as_service()))?;
        }
        self.check_service_fits(&network, &service, current.as_ref())?;
        let before = base.as_ref().map_or(&[][..], |base| &base.published);
        self.check_ports_of(&service, before, scan, declared)?;

        self.allocate_vips(id, &vip, &network, &mut service)?;
        // If this request leased new VIPs, record their service so that they can be released later.
        if service.lease.is_some_and(|lease| lease.id == id) {
            let reservation = VipReservation { network: network.id, service: service.name.clone() };
            self.store.state_mut().services.vips.insert(id, reservation);
        }

        for publication in &service.published {
            declared.add(publication, &key);
        }

        tracing::info!(service = %key.name.as_service(), network = %network.name, "service created or updated");
        let state = ServiceState::Defined(Box::new(service));
        let auto_vip = vip == Vip::Auto;
        self.write_service(&key, Edit { state, confirmed: confirmed(order), auto_vip });
        Ok(key)
    }

    /// Rejects a request that uses a reserved name, that is based on an outdated revision, or that
    /// changes a service which only container labels define.
    fn check_order(
        &self,
        order: &ServiceOrder,
        key: &ServiceKey,
        network: &Network,
        current: Option<&Service>,
    ) -> Result<(), Refusal> {
        if NetworkSettings::is_record(network.id, &key.name) {
            let message = format!("service name {} is reserved; choose another name", key.name);
            return Err(Refusal::field("name", message));
        }

        if let ServiceOrder::Update { revision: Some(revision), .. } = order
            && current.is_some()
            && self.record(key).is_some_and(|record| record.revision != *revision)
        {
            let message = format!(
                "service {} has changed since revision {revision}; read it again, then repeat the \
                 update",
                key.name.as_service()
            );
            return Err(Refusal::conflict("revision", message));
        }

        let is_new = matches!(order, ServiceOrder::Create(_) | ServiceOrder::Publish { .. });
        let view = self.cache.cluster.service(network.id, &key.name);
        if current.is_none() && !is_new && view.is_some_and(|view| view.is_from_labels()) {
            let message = format!(
                "service {} is defined by container labels; change the labels, or declare the \
                 service with the same settings",
                key.name.as_service()
            );
            return Err(Refusal::conflict("service", message));
        }
        Ok(())
    }

    /// Returns the definition that labels give an undeclared service, without the port that
    /// `publication` replaces.
    fn definition_from_labels(
        &self,
        key: &ServiceKey,
        publication: &Publication,
    ) -> Result<Option<Service>, Refusal> {
        let Some(mut service) = self.cache.cluster.label_definition(key)? else { return Ok(None) };
        let is_replaced =
            |port: &Publication| port.listens_like(publication) && port.count == publication.count;
        service.published.retain(|port| !is_replaced(port));
        Ok(Some(service))
    }

    /// Resolves the network of a service request. If the request names no network, searches for the
    /// service in all networks.
    pub(super) fn network_of(
        &self,
        name: &ServiceName,
        order: &ServiceOrder,
    ) -> Result<Arc<Network>, WaitReason> {
        let Some(text) = &name.network else {
            let by_members = matches!(order, ServiceOrder::Publish { .. });
            let network = find_service(&self.cache.cluster, &name.service, by_members)?;
            return Ok(Arc::clone(network));
        };
        self.cache.cluster.find_network(text).cloned().ok_or_else(|| wait_for_network(text))
    }

    /// Returns the latest revision of a service, including a local write that is not published yet.
    pub(super) fn record(&self, key: &ServiceKey) -> Option<Cow<'_, ServiceRecord>> {
        let received = self.cache.cluster.service_record(key.network, &key.name);
        let written = self
            .state()
            .services
            .records
            .get(&key.network)
            .and_then(|records| records.get(&key.name));
        merge(key.network, received.into_iter().chain(written))
    }

    pub(super) fn current(&self, key: &ServiceKey) -> Option<Service> {
        self.record(key)?.defined().map(|service| Service::clone(service))
    }

    pub(super) fn write_service(&mut self, key: &ServiceKey, edit: Edit<Box<Service>>) {
        let before = self.record(key);
        let me = self.config.host.me;
        let record = edit.apply(key.name.clone(), before.as_deref(), me, self.now.unix);
        let services = &mut self.store.state_mut().services.records;
        services.entry(key.network).or_default().insert(key.name.clone(), record);
    }

    fn remove_service(&mut self, key: &ServiceKey) {
        let network = self.cache.cluster.network(key.network).map(|network| network.name.as_str());
        tracing::info!(service = %key.name.as_service(), network, "service removed");
        self.write_service(key, Edit::new(ServiceState::Removed));
    }

    /// Allocates, keeps or clears the VIPs of `service` according to `vip`.
    pub(super) fn allocate_vips(
        &mut self,
        id: EndpointId,
        vip: &Vip,
        network: &Network,
        service: &mut Service,
    ) -> Result<(), WaitReason> {
        let fixed: &[IpAddr] = match vip {
            Vip::None => {
                service.vips.clear();
                service.lease = None;
                return Ok(());
            }
            // Keep the existing VIPs if there is already one for each address family.
            Vip::Auto if service.vips.len() == network.pools.len() => return Ok(()),
            Vip::Auto => &[],
            Vip::Addresses(fixed) => {
                let has = |ip: &IpAddr| service.vips.iter().any(|grant| grant.ip == *ip);
                if service.vips.len() == network.pools.len() && fixed.iter().all(has) {
                    return Ok(());
                }
                fixed
            }
        };

        check_subnets(network, fixed, "vip", "VIP")?;
        let mut grants = Vec::new();
        for pool in &network.pools {
            let family = pool.subnet.family();
            let asked = fixed.iter().copied().find(|ip| Family::of(*ip) == family);
            let grant = match asked {
                Some(ip) => self.allocate(network, id, Ask::Fixed(ip))?,
                // No node accepts the gateway as a VIP, but the record gets its real size.
                None if self.assumes_vips_in == Some(network.id) => {
                    AddressGrant { ip: pool.gateway, unit: Unit::Address(pool.gateway), seq: 0 }
                }
                None => self.allocate(network, id, Ask::Any(family))?,
            };
            grants.push(grant);
        }
        service.vips = grants;
        service.lease = Some(VipLease { node: self.config.host.me, id });
        Ok(())
    }

    /// Rejects published ports that another service, endpoint or host process uses. The ports that
    /// the service has published `before` are not checked, so that a service whose port is already
    /// in a conflict can still be changed.
    fn check_ports_of(
        &self,
        service: &Service,
        before: &[Publication],
        scan: &PortScan,
        declared: &PortIndex<ServiceKey>,
    ) -> Result<(), WaitReason> {
        if service.published.is_empty() {
            return Ok(());
        }

        let key = ServiceKey { network: service.network, name: service.name.clone() };
        let owner_of = self.port_owners(declared, Some(&key));
        // First check the ports of weft's own services and containers.
        let already_published = host_ips_by_port(before.iter());
        for entry in &service.published {
            for port in
                places(entry).filter(|port| already_published.get(port) != Some(&entry.host_ip))
            {
                if let Some(owner) = owner_of(&port) {
                    return Err(Refusal::conflict("published", taken(&port, &owner)).into());
                }
            }
        }

        // Then check whether another process has bound a port, which needs a scan.
        let mut unscanned = BTreeSet::new();
        for port in ports_to_scan(service, before) {
            match scan.of(&port) {
                PortUse::Free => {}
                PortUse::Taken(why) => return Err(Refusal::conflict("published", why).into()),
                PortUse::Unknown => drop(unscanned.insert(port)),
            }
        }
        if unscanned.is_empty() { Ok(()) } else { Err(WaitReason::PortsUnknown(unscanned)) }
    }

    /// Indexes the ports of all declared services. Ports from labels do not count, because they
    /// close when a service or an endpoint takes the same port.
    pub(super) fn declared_ports(&self) -> PortIndex<ServiceKey> {
        let mut declared = self.cache.cluster.declared_ports();
        // Add the local writes, which the cluster lacks until they are on disk.
        for (network, records) in &self.state().services.records {
            for service in records.values().filter_map(|record| record.defined()) {
                let key = ServiceKey { network: *network, name: service.name.clone() };
                service.published.iter().for_each(|port| declared.add(port, &key));
            }
        }
        declared
    }

    /// Returns a function that describes the `declared` service or local endpoint that publishes a
    /// port, ignoring the service `except`.
    pub(super) fn port_owners<'a>(
        &'a self,
        declared: &'a PortIndex<ServiceKey>,
        except: Option<&'a ServiceKey>,
    ) -> impl Fn(&HostPort) -> Option<String> + use<'a> {
        let containers = PortIndex::of_containers(self.state());
        move |port| {
            let of_service = declared.get_if(port, |owner| Some(owner) != except).map(|owner| {
                format!(
                    "service {} in network {}",
                    owner.name.as_service(),
                    self.network_name(owner.network)
                )
            });
            of_service.or_else(|| {
                let owner = containers.get(port)?;
                let network = self.network_name(owner.network);
                Some(format!("container {} in network {network} on this host", owner.name))
            })
        }
    }

    /// Returns the sequence number of a new endpoint. It is the current time, raised above the
    /// number of every known endpoint, so that a slow clock cannot make the new endpoint appear
    /// older.
    pub(super) fn next_endpoint_seq(&self) -> u64 {
        let cluster = &self.cache.cluster;
        let placed = cluster.networks().flat_map(|network| cluster.endpoints(network.id));
        let local = self.state().endpoints.by_id.values().map(|local| local.endpoint.seq);
        let latest = placed.map(|placed| placed.endpoint.seq).chain(local).max();
        latest.unwrap_or(0).saturating_add(1).max(self.now.unix)
    }

    /// Stores the set of published ports that other processes on this host have bound. Returns
    /// whether the set changed.
    pub(super) fn record_port_claims(&mut self) -> bool {
        let host = &self.host.data_plane.services.host;
        // Store nothing if the set is unchanged, or is still unknown because the data plane has not
        // completed its first pass.
        if host.applied.is_none() || host.taken.keys().eq(&self.state().services.claimed) {
            return false;
        }
        let claimed = host.taken.keys().copied().collect_tree();
        self.store.state_mut().services.claimed = claimed;
        true
    }

    /// Allocates uplink addresses for every network that this host participates in.
    pub(super) fn allocate_uplinks(&mut self) {
        let cluster = Arc::clone(&self.cache.cluster);
        for id in carried(&cluster, self.state()) {
            if let Some(network) = cluster.network(id)
                && let Err(refusal) = self.allocate_uplink(network)
            {
                tracing::warn!(
                    network = %network.name,
                    error = %refusal,
                    "failed to allocate an uplink; ingress is unavailable for the network"
                );
            }
        }
    }

    /// Returns whether this node holds VIPs that no service uses.
    pub(super) fn has_unused_vips(&self) -> bool {
        self.state()
            .services
            .vips
            .iter()
            .any(|(id, reservation)| !self.is_vip_used(*id, reservation))
    }

    /// Returns whether the latest revision of the service still has the VIPs that are leased under
    /// `id`.
    fn is_vip_used(&self, id: EndpointId, reservation: &VipReservation) -> bool {
        let VipReservation { network, service } = reservation;
        let lease = Some(VipLease { node: self.config.host.me, id });
        let has_lease =
            |record: &ServiceRecord| record.defined().and_then(|service| service.lease) == lease;

        // Merging is slow, so skip it if the cluster's copy and the local copy both have the lease.
        let received = self.cache.cluster.service_record(*network, service);
        let written =
            self.state().services.records.get(network).and_then(|records| records.get(service));
        if received.is_some_and(has_lease) && written.is_some_and(has_lease) {
            return true;
        }
        merge(*network, received.into_iter().chain(written))
            .is_some_and(|merged| has_lease(&merged))
    }

    /// Releases unused VIPs once the local data plane has stopped serving them. Released VIPs are
    /// quarantined like endpoint addresses.
    pub(super) fn release_unused_vips(&mut self) {
        if self.is_warming_up() {
            return;
        }
        let unused: Vec<(EndpointId, NetworkId)> = self
            .state()
            .services
            .vips
            .iter()
            .filter(|(id, reservation)| !self.is_vip_used(**id, reservation))
            .map(|(id, reservation)| (*id, reservation.network))
            .collect();

        for (id, network) in unused {
            if self.is_in_kernel(network, id) {
                continue;
            }
            self.release(Some(network), id);
            self.store.state_mut().services.vips.remove(&id);
        }
    }

    /// Returns whether the local data plane still serves a VIP leased under `id`.
    fn is_in_kernel(&self, network: NetworkId, id: EndpointId) -> bool {
        let Some(space) = self.spaces.of(network) else { return false };
        let of_service = space.leases().filter(|lease| lease.endpoint == id);
        let ips: BTreeSet<IpAddr> = of_service.map(|lease| lease.grant.ip).collect_tree();
        let status = &self.host.data_plane.services;
        let applied = status.networks.get(&network).and_then(|status| status.applied.as_ref());
        applied.is_some_and(|applied| applied.frontends.keys().any(|at| ips.contains(&at.ip)))
    }
}

/// Returns the ingress ports that `service` has not published `before`. A host-mode port needs no
/// scan, because it opens only on hosts with a backend, which may exclude this host.
pub(super) fn ports_to_scan(service: &Service, before: &[Publication]) -> Vec<HostPort> {
    let is_ingress = |entry: &&Publication| entry.mode == PublishMode::Ingress;
    let already_bound = host_ips_by_port(before.iter().filter(is_ingress));

    let mut ports = Vec::new();
    for entry in service.published.iter().filter(is_ingress) {
        ports.extend(places(entry).filter(|port| already_bound.get(port) != Some(&entry.host_ip)));
    }
    ports
}

/// Indexes the host address of each of `publications` by its ports.
fn host_ips_by_port<'a>(
    publications: impl Iterator<Item = &'a Publication>,
) -> PortIndex<Option<IpAddr>> {
    let mut index = PortIndex::from_iter([]);
    for publication in publications {
        index.add(publication, &publication.host_ip);
    }
    index
}

/// Returns the only network that has a service called `name`, either declared or defined by
/// container labels. With `by_members`, a network also matches if one of its endpoints has that
/// name or belongs to that service.
fn find_service<'a>(
    cluster: &'a Cluster,
    name: &Label,
    by_members: bool,
) -> Result<&'a Arc<Network>, Refusal> {
    let scope = QualifiedName::of_record(name);
    let is_member = |endpoint: &Endpoint| {
        endpoint.service.as_ref() == Some(name)
            || endpoint.name == *name
            || scope.as_ref().is_some_and(|scope| scope.includes(endpoint))
    };
    let has_service = |network: &&Arc<Network>| {
        let is_declared = !cluster.declared_forms(network.id, name).is_empty();
        if is_declared
            || cluster.service(network.id, name).is_some_and(|view| view.is_from_labels())
        {
            return true;
        }
        by_members && cluster.endpoints(network.id).any(|placed| is_member(placed.endpoint))
    };

    let networks: Vec<_> = cluster.networks().filter(has_service).collect();
    let name = name.as_service();
    match networks.as_slice() {
        [network] => Ok(network),
        [] => Err(Refusal::missing(if by_members {
            format!(
                "no service or container named {name} found; to publish it before it exists, \
                 specify its network with --network"
            )
        } else {
            format!("service {name} not found; list services with `weft service ls`")
        })),
        several => {
            let names: Vec<_> = several.iter().map(|network| network.name.to_string()).collect();
            Err(Refusal::new(
                RefusalKind::Conflict,
                format!(
                    "service {name} exists in several networks ({}); select one with --network",
                    names.join(", ")
                ),
            ))
        }
    }
}

/// Formats the error for a host port that `owner` has already published.
pub(super) fn taken(port: &HostPort, owner: &str) -> String {
    format!(
        "host port {port} is already published by {owner}; choose another port, or unpublish the \
     existing one first"
    )
}
