//! Validates attach requests and allocates the endpoint's addresses, MAC address and host ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use weft_desired::UplinkPools;
use weft_ipam::Ask;
use weft_model::{
    AddressGrant, CollectTree as _, Endpoint, EndpointId, Family, MacAddr, Network, NetworkId,
    SandboxId,
};
use weft_shell::command;

use super::{
    Controller, GRANT_DEADLINE, NETWORK_TIMEOUT, lookup::name_taken, macvlan, pending::WaitReason,
    port_scan::PortScan,
};
use crate::{
    addresses::reuse::default_mac,
    networks::definition::DEFAULT_BRIDGE,
    projection::uplink_capacity,
    refusal::{Refusal, RefusalKind},
    request::{Attach, AttachRequest, Description, PortRequest, Requester, Sandbox},
    services::labels::ServiceLabels,
    state::{EndpointState, LocalEndpoint},
};

/// The time that an attach waits for another service to release a port.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Builds the `WaitReason` for an unknown network. The request waits briefly before it fails,
/// because another host may just have created the network.
pub(super) fn wait_for_network(name: &str) -> WaitReason {
    let message = format!(
        "network {name} not found; list networks with `weft network ls`, or create it with `{}`",
        command!("weft network create {}", name)
    );
    let reason = Refusal { field: Some("network"), ..Refusal::missing(message) };
    WaitReason::Waits { reason, timeout: NETWORK_TIMEOUT }
}

/// Refuses `field` unless all of `ips` are in `network`. `noun` is the message's word for such an
/// address.
pub(super) fn check_subnets(
    network: &Network,
    ips: &[IpAddr],
    field: &'static str,
    noun: &str,
) -> Result<(), Refusal> {
    let Some(ip) = ips.iter().find(|ip| network.pool_of(**ip).is_none()) else { return Ok(()) };
    let subnets: Vec<_> = network.pools.iter().map(|pool| pool.subnet.to_string()).collect();
    let subnets = subnets.join(", ");
    let name = &network.name;
    let message = format!(
        "{noun} {ip} is outside the subnets ({subnets}) of network {name}; choose an address \
         inside a subnet"
    );
    Err(Refusal::field(field, message))
}

impl Controller {
    /// Reserves an address in `network` under the ID `id`, before the container is attached.
    pub(super) fn grant_address(
        &mut self,
        id: EndpointId,
        waited: Duration,
        network: NetworkId,
        ask: Ask,
        requesters: &[Requester],
    ) -> Result<IpAddr, WaitReason> {
        let gone = || Refusal {
            field: Some("network"),
            ..Refusal::missing(format!(
                "network {} no longer exists; create it again with `weft network create NAME`",
                network.short()
            ))
        };
        let network = self.cache.cluster.network(network).cloned().ok_or_else(gone)?;
        self.check_network(&network)?;

        let grant = match ask {
            Ask::Any(family) => self.allocate_for(&network, id, waited, family, requesters),
            Ask::Fixed(_) => self.allocate(&network, id, ask),
        };
        grant.map(|grant| grant.ip)
    }

    /// Validates an attach request, allocates its resources and adds the endpoint to the state as
    /// `Attaching`.
    pub(super) fn grant_endpoint(
        &mut self,
        id: EndpointId,
        waited: Duration,
        request: &AttachRequest,
        scan: &PortScan,
    ) -> Result<(), WaitReason> {
        let AttachRequest { attach: request, sandbox, reserved } = request;
        let Some(network) = self.cache.cluster.find_network(&request.network).cloned() else {
            // The predefined `bridge` network is created on first use. The request then waits for
            // it.
            if request.network.eq_ignore_ascii_case(DEFAULT_BRIDGE) && !self.has_default_bridge() {
                self.create_default_bridge()?;
            }
            return Err(wait_for_network(&request.network));
        };
        self.check_network(&network)?;
        self.check_conflicts(&network, request, sandbox)?;

        // Release the request's reservations, so that the endpoint can lease their addresses.
        for reservation in reserved {
            self.release(None, *reservation);
        }
        let addresses = self.addresses(&network, id, waited, request)?;
        let mac = request.mac.unwrap_or_else(|| {
            default_mac(&self.cache.cluster, self.state(), network.id, addresses[0].ip)
        });
        self.check_mac(&network, id, mac)?;
        let ports = self.host_ports_for(&network, &self.unpublished(request, sandbox), scan)?;
        self.allocate_uplink(&network)?;

        let may_have_route = request.default_route && !network.internal;
        let gateway_priority = may_have_route.then_some(request.gateway_priority);
        // The first endpoint of a sandbox gets the default route, because a container engine keeps
        // the first route that it sets. If weft manages the sandbox's routes itself,
        // `elect_default_routes` revises this choice before it is persisted.
        let default_route = may_have_route && !self.has_default_route(sandbox);

        let endpoint = Endpoint {
            id,
            network: network.id,
            name: request.name.clone(),
            aliases: request.aliases.clone(),
            mac,
            addresses,
            sandbox: sandbox.clone(),
            seq: self.next_endpoint_seq(),
            service: request.service()?,
            labels: request.labels.clone(),
            default_route: false,
            floating: BTreeMap::new(),
            must_pass_check: ServiceLabels::has_check(&request.labels),
        };
        self.check_endpoint_fits(&endpoint)?;
        self.check_label_ports(&endpoint)?;
        self.protect_mac(&endpoint);

        if default_route {
            self.clear_default_route(sandbox);
        }
        let local = LocalEndpoint {
            endpoint,
            sandbox: request.sandbox.clone(),
            ifname: request.ifname.clone(),
            state: EndpointState::Attaching,
            default_route,
            gateway_priority,
            ports,
        };
        let endpoints = &mut self.store.state_mut().endpoints;
        endpoints.by_id.insert(id, local);
        endpoints.orphans.remove(&id);
        Ok(())
    }

    /// Refuses an endpoint whose label claims another service's port. The request first waits
    /// briefly, because that service's last container may just have stopped on another host.
    fn check_label_ports(&self, endpoint: &Endpoint) -> Result<(), WaitReason> {
        let endpoints = &self.state().endpoints;
        // An orphan's container is already running, and must not be cut off.
        if endpoints.orphans.contains_key(&endpoint.id) {
            return Ok(());
        }

        let attaching: Vec<&Endpoint> = endpoints
            .by_id
            .values()
            .filter(|local| local.state == EndpointState::Attaching)
            .map(|local| &local.endpoint)
            .collect();
        let checked = self.cache.cluster.check_label_ports(endpoint, &attaching);
        checked.map_err(|reason| WaitReason::Waits { reason, timeout: PORT_RELEASE_TIMEOUT })
    }

    /// Returns whether an endpoint in `sandbox` has the default route and may keep it.
    fn has_default_route(&self, sandbox: &SandboxId) -> bool {
        let mut endpoints = self.state().endpoints.in_sandbox(sandbox);
        endpoints.any(|local| local.default_route && local.route_rank().is_some())
    }

    /// Returns the requested ports that the sandbox does not publish yet. A runtime passes all of a
    /// container's ports to each of its networks, and may attach those concurrently.
    fn unpublished(&self, request: &Attach, sandbox: &SandboxId) -> Vec<PortRequest> {
        if !request.is_from_engine() {
            return request.ports.clone();
        }

        let siblings = self.state().endpoints.by_id.values().filter(|local| {
            local.endpoint.sandbox == *sandbox && local.state != EndpointState::Detaching
        });
        let published: BTreeSet<_> = siblings
            .flat_map(|local| &local.ports)
            .map(|port| (port.host_ip, Some(port.host_port), port.container_port, port.protocol))
            .collect_tree();

        let is_new = |port: &&PortRequest| {
            !published.contains(&(port.host_ip, port.host_port, port.container_port, port.protocol))
        };
        request.ports.iter().filter(is_new).copied().collect()
    }

    /// Fails if this host cannot use `network`, because the host lacks encryption or a conflict has
    /// disabled the network.
    pub(super) fn check_network(&self, network: &Network) -> Result<(), Refusal> {
        if network.encrypted
            && let Some(missing) = &self.config.encryption_missing
        {
            return Err(Refusal {
                field: Some("network"),
                ..Refusal::new(
                    RefusalKind::Unavailable,
                    format!(
                        "cannot use encrypted network {} on this host: {missing}",
                        network.name
                    ),
                )
            });
        }

        match self.cache.cluster.conflict(network.id) {
            None => Ok(()),
            Some(other) => Err(Refusal::conflict(
                "network",
                format!(
                    "network {} ({}) is disabled: its name or VNI conflicts with network {} \
                     ({}); remove one of the two with `weft network rm ID`",
                    network.name,
                    network.id.short(),
                    other.name,
                    other.id.short()
                ),
            )),
        }
    }

    /// Validates an attach request against the network's subnets and this host's existing
    /// endpoints.
    fn check_conflicts(
        &self,
        network: &Network,
        request: &Attach,
        sandbox: &SandboxId,
    ) -> Result<(), WaitReason> {
        macvlan::check(network, request)?;
        request.service()?;
        check_subnets(network, &request.addresses, "addresses", "address")?;

        for local in self.state().endpoints.by_id.values() {
            match self.check_against(local, network, request, sandbox) {
                Ok(()) => {}
                // The conflicting endpoint is being detached, so wait for it to disappear.
                Err(reason) if local.state == EndpointState::Detaching => {
                    return Err(WaitReason::Waits { reason, timeout: GRANT_DEADLINE });
                }
                // The container that has the name may have just exited, so check its sandbox before
                // failing.
                Err(reason) if reason.field == Some("name") => {
                    return Err(WaitReason::NameTaken { endpoint: local.endpoint.id, reason });
                }
                Err(refusal) => return Err(WaitReason::Refused(refusal)),
            }
        }

        // Wait for an attach in progress, because it may be taking the requested interface name.
        let is_unnamed = |local: &LocalEndpoint| {
            local.ifname.is_none() && self.kernel_ops.is_in_flight(local.endpoint.id)
        };
        if request.ifname.is_some() && self.state().endpoints.in_sandbox(sandbox).any(is_unnamed) {
            let message = "the container is still being attached to another network; try again";
            let reason = Refusal::new(RefusalKind::Unavailable, message);
            return Err(WaitReason::Waits { reason, timeout: GRANT_DEADLINE });
        }
        Ok(())
    }

    /// Checks an attach request for conflicts with the existing endpoint `local`.
    fn check_against(
        &self,
        local: &LocalEndpoint,
        network: &Network,
        request: &Attach,
        sandbox: &SandboxId,
    ) -> Result<(), Refusal> {
        let other = &local.endpoint;
        let name = self.network_name(other.network);
        // A detaching endpoint is no longer published, so its name can be reused.
        let has_same_name = local.state != EndpointState::Detaching && other.name == request.name;
        if other.network == network.id && has_same_name {
            return Err(name_taken(&other.name, &name));
        }

        macvlan::check_against(network, other)?;
        let other_network = self.state().networks.by_id.get(&other.network);
        macvlan::check_mac(network, request, other, other_network)?;

        // The remaining checks apply only to endpoints of the same container.
        if other.sandbox != *sandbox {
            return Ok(());
        }
        if other.network == network.id {
            return Err(Refusal::conflict(
                "sandbox",
                format!(
                    "the container is already attached to network {name} as endpoint {}",
                    other.name
                ),
            ));
        }
        self.check_overlap(network, other.network)?;
        if request.ifname.is_some() && local.ifname == request.ifname {
            return Err(Refusal::conflict(
                "ifname",
                format!(
                    "the container already uses the requested interface name for network \
                     {name}; choose another interface name"
                ),
            ));
        }
        Ok(())
    }

    /// Rejects attaching one sandbox to two networks with overlapping subnets, which would make its
    /// routes ambiguous.
    fn check_overlap(&self, network: &Network, other: NetworkId) -> Result<(), Refusal> {
        let Some(other) = self.cache.cluster.network(other) else { return Ok(()) };
        for pool in &network.pools {
            if let Some(same) =
                other.pools.iter().find(|existing| pool.subnet.overlaps(existing.subnet.net()))
            {
                return Err(Refusal::conflict(
                    "network",
                    format!(
                        "subnet {} of network {} overlaps subnet {} of network {}, which the \
                         container is already attached to; use networks with distinct \
                         subnets",
                        pool.subnet, network.name, same.subnet, other.name
                    ),
                ));
            }
        }
        Ok(())
    }

    /// Fails if `mac` belongs to the gateway of `network`, or to an endpoint in it other than `id`.
    pub(super) fn check_mac(
        &self,
        network: &Network,
        id: EndpointId,
        mac: MacAddr,
    ) -> Result<(), Refusal> {
        let on_this_host = self
            .state()
            .endpoints
            .of(network.id)
            .map(|local| (&local.endpoint, self.config.host.me));
        let published =
            self.cache.cluster.endpoints(network.id).map(|placed| (placed.endpoint, placed.node));
        let gateway = MacAddr::for_gateway(network.id);
        if mac == gateway {
            return Err(Refusal::conflict(
                "mac",
                format!(
                    "MAC address {mac} is reserved for the network's gateway; choose another MAC \
                     address"
                ),
            ));
        }

        let mut others = on_this_host.chain(published).filter(|(endpoint, _)| endpoint.id != id);
        match others.find(|(endpoint, _)| endpoint.mac == mac) {
            None => Ok(()),
            Some((endpoint, node)) => Err(Refusal::conflict(
                "mac",
                format!(
                    "MAC address {mac} is in use by endpoint {} on node {}; choose another \
                     MAC address",
                    endpoint.name,
                    self.cache.cluster.node_name(node)
                ),
            )),
        }
    }

    /// Allocates one address for each address family of `network`. Fails unless all allocations
    /// succeed.
    fn addresses(
        &mut self,
        network: &Network,
        id: EndpointId,
        waited: Duration,
        request: &Attach,
    ) -> Result<Vec<AddressGrant>, WaitReason> {
        // An orphan is an interface that a previous identity of this host left in the kernel. An
        // endpoint that replaces an orphan keeps the orphan's addresses, unless the request names
        // other addresses.
        let orphan = self.state().endpoints.orphans.get(&id);
        let orphan_ips = orphan.map_or_default(|orphan| orphan.ips.clone());
        // Allocate only the addresses that Docker names, because it configures no others.
        let is_chosen_by_engine =
            matches!(request.sandbox, Sandbox::Engine(_)) && !request.addresses.is_empty();

        let Attach { name, aliases, labels, .. } = request.clone();
        let description = Description { name, aliases, service: request.service()?, labels };
        let requesters = [Requester { description, is_restart: false }];

        let mut grants = Vec::new();
        for pool in &network.pools {
            let family = pool.subnet.family();
            let fixed = request
                .addresses
                .iter()
                .chain(&orphan_ips)
                .copied()
                .find(|ip| Family::of(*ip) == family);
            grants.push(match fixed {
                // Reclaim the address that Docker passes, instead of allocating it as static. The
                // earlier reservation has already recorded whether the address is static.
                Some(ip) if is_chosen_by_engine => self.reclaim(network, id, ip)?,
                Some(ip) => self.allocate(network, id, Ask::Fixed(ip))?,
                None if is_chosen_by_engine => continue,
                None => self.allocate_for(network, id, waited, family, &requesters)?,
            });
        }
        Ok(grants)
    }

    /// Allocates an uplink slot for `network`, unless it has one or needs no external connectivity.
    pub(super) fn allocate_uplink(&mut self, network: &Network) -> Result<(), Refusal> {
        if network.internal || !network.driver.has_gateway() {
            return Ok(());
        }
        if self.state().networks.uplinks.contains_key(&network.id) {
            return Ok(());
        }

        let pool = self.config.host.uplink_pool;
        let capacity = uplink_capacity(pool);
        let nat_capacity =
            self.nat.range.map_or(capacity, |range| UplinkPools::capacity(range.into()));

        // If a previous identity of this host has left endpoints (orphans) in the kernel, their
        // networks may still use the lowest uplink slots. In that case, start the search in the
        // middle of the range.
        let first = if self.state().endpoints.orphans.is_empty() {
            0
        } else {
            nat_capacity.min(capacity) / 2
        };

        if self.store.state_mut().networks.allocate_uplink(network.id, capacity, first) {
            return Ok(());
        }
        Err(Refusal::new(
            RefusalKind::Unavailable,
            format!(
                "cannot allocate uplink addresses: uplink_pool {pool} is exhausted; remove \
                 unused networks with `weft network rm NETWORK`, or set a larger uplink_pool in the \
                 agent's configuration"
            ),
        ))
    }
}
