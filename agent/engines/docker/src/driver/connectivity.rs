//! Publishes a container's ports on the endpoint that has its default route.
//!
//! Docker normally names that endpoint in a plugin call. After a live restore, Docker 29 makes no such
//! calls for the containers that kept running, so each inspection also compares the ports with the
//! sandbox's routes.

use std::net::IpAddr;

use weft_container::engine::ContainerInspect;
use weft_control::{
    Snapshot,
    refusal::Refusal,
    request::{OTHER_ROUTE_LABEL, PortRequest, PublishedPort, Request},
};
use weft_findings::{FindingId, Found, found};
use weft_model::{EndpointId, Family};

use super::{
    binding,
    default_binding::{self, Unknown},
    jobs::Context,
    ports,
    state::Resource,
    store,
};
use crate::{
    effect::{DefaultRoutes, Operation, Topic},
    protocol::{EndpointRef, EngineId, ProgramExternalConnectivity},
    registry::{DockerEndpoint, Ports},
};

/// An endpoint to which Docker has moved a container's default route without calling the plugin.
#[derive(Eq, PartialEq)]
struct Gateway {
    id: EngineId,
    /// Whether another interface has the default route for IPv6.
    is_split: bool,
}

/// A Docker endpoint that has joined a sandbox.
struct JoinedEndpoint {
    id: EngineId,
    /// The weft endpoint.
    endpoint: EndpointId,
    docker: DockerEndpoint,
}

/// Publishes the ports of a container whose default route uses this endpoint.
pub(super) async fn program_ports(
    cx: &Context,
    req: &ProgramExternalConnectivity,
) -> Result<(), Refusal> {
    let docker = binding::docker_network(cx, &req.network_id)?;
    if !docker.wanted.gateway && !binding::is_gateway_of(cx, &req.endpoint_id) {
        // Do nothing, because Docker publishes the ports itself through `docker_gwbridge`.
        return Ok(());
    }

    let ports =
        Ports { requests: ports::requests(&req.options)?, is_split: ports::is_split(&req.options) };
    let default = default_address(cx, &req.endpoint_id, &ports).await?;
    let _turn = cx.turn(ports_of(cx, &req.endpoint_id)).await;
    open_ports(cx, &req.endpoint_id, ports, default).await
}

/// Handles `RevokeExternalConnectivity`, which Docker sends when the container stops or its
/// default route moves to another network. Idempotent.
pub(super) async fn revoke_ports(cx: &Context, req: EndpointRef) -> Result<(), Refusal> {
    let _turn = cx.turn(ports_of(cx, &req.endpoint_id)).await;
    let Some(JoinedEndpoint { endpoint, .. }) = joined(cx, &req.endpoint_id) else { return Ok(()) };
    defer(cx, &req.endpoint_id, None).await?;
    cx.control(Request::Ports(endpoint, None)).await
}

/// Publishes the ports of a running container if its default route has moved without a call.
pub(super) async fn repair_ports(
    cx: &Context,
    container: &ContainerInspect,
) -> Result<(), Refusal> {
    let Some(gateway) = unannounced_gateway(cx, container).await else { return Ok(()) };
    let ports = Ports { requests: ports::configured(container)?, is_split: gateway.is_split };
    let default = default_address(cx, &gateway.id, &ports).await?;

    // Take the lock on the ports and check again, because a plugin call may have changed them
    // meanwhile. Docker moves a route before it makes such a call, so routes that are read under
    // the lock are never older than the last call.
    let _turn = cx.turn(ports_of(cx, &gateway.id)).await;
    if unannounced_gateway(cx, container).await.as_ref() != Some(&gateway) {
        return Ok(());
    }

    open_ports(cx, &gateway.id, ports, default).await.map_err(|refusal| {
        let message = format!("cannot publish its ports: {}", refusal.message);
        Refusal { message, ..refusal }
    })
}

/// Publishes the ports that were deferred because the daemon's default host address was unknown.
pub(super) async fn open_deferred(cx: &Context) {
    let deferred = |id: &EngineId| cx.registry().attachment(id)?.deferred_ports.clone();

    let known = cx.registry();
    for id in known.endpoints.keys().filter(|id| deferred(id).is_some()) {
        let Ok(default) = default_binding::read(cx).await else { return };
        let _turn = cx.turn(ports_of(cx, id)).await;
        let Some(ports) = deferred(id) else { continue };
        if let Err(refusal) = open_ports(cx, id, ports, Ok(default)).await {
            cx.report(Topic::DeferredPorts(id.clone()), closed_ports(cx, id, &refusal.message));
        }
    }
}

/// The host address for ports that are published without one. `Ok(None)` means all addresses.
type DefaultAddress = Result<Option<IpAddr>, Unknown>;

/// Returns the default host address for `ports`: the network's binding option, or else the daemon's
/// default. The daemon is asked only if a port needs its default.
async fn default_address(
    cx: &Context,
    id: &EngineId,
    ports: &Ports,
) -> Result<DefaultAddress, Refusal> {
    let network = attached(cx, id)?.docker.network;
    let network_default = binding::docker_network(cx, &network)?.wanted.binding;

    if network_default.is_none() && ports.requests.iter().any(|request| request.host_ip.is_none()) {
        return Ok(default_binding::read(cx).await);
    }
    Ok(Ok(network_default))
}

/// Publishes `ports`. If the `default` address is unknown, defers those that need it.
async fn open_ports(
    cx: &Context,
    id: &EngineId,
    ports: Ports,
    default: DefaultAddress,
) -> Result<(), Refusal> {
    let JoinedEndpoint { endpoint, docker, .. } = attached(cx, id)?;
    let mut requests = ports.requests.clone();
    match default {
        Ok(default) => ports::bind_by_default(&mut requests, default),
        Err(Unknown) => requests.retain(|request| request.host_ip.is_some()),
    }

    // If the endpoint has only one IP family, leave the other family's ports for another gateway to
    // publish.
    let network =
        cx.registry().network_of(&docker).and_then(|id| cx.snapshot().cluster.network(id).cloned());
    let network_has_v6 = network.is_some_and(|network| network.pool(Family::V6).is_some());
    let may_have_v6_gateway = ports.is_split || network_has_v6;
    if !docker.has(Family::V4) {
        free_ipv6_ports(cx, endpoint).await?;
        ports::limit_to_family(&mut requests, Family::V6);
    } else if !docker.has(Family::V6) && may_have_v6_gateway {
        ports::limit_to_family(&mut requests, Family::V4);
    }

    let open = Operation::Control(Request::Ports(endpoint, Some(requests)));
    let opened: Vec<PublishedPort> = cx.answer(open).await?.value()?;
    for PublishedPort { host_ip, host_port, container_port, protocol } in opened {
        tracing::info!(%endpoint, ?host_ip, host_port, container_port, %protocol, "published port for Docker");
    }

    // Store the ports for another attempt if the default address was unknown.
    defer(cx, id, default.is_err().then_some(ports)).await
}

/// Frees the IPv6 side of the host ports for the IPv6-only endpoint `gateway`. An IPv4-only
/// endpoint of the same container may have published them for both families, and is now limited to
/// IPv4. The driver must do this itself, because Docker 29 makes no plugin call for that endpoint.
async fn free_ipv6_ports(cx: &Context, gateway: EndpointId) -> Result<(), Refusal> {
    let snapshot = cx.snapshot();
    let sandbox = snapshot.state.endpoints.get(gateway).map(|local| &local.endpoint.sandbox);

    for (id, other) in &snapshot.state.endpoints.by_id {
        if Some(&other.endpoint.sandbox) != sandbox {
            continue;
        }

        let is_ipv4_only = other.endpoint.ips().all(|ip| ip.is_ipv4());
        let binds_both_families = other.ports.iter().any(|port| port.host_ip.is_none());
        if is_ipv4_only && binds_both_families {
            let mut requests = other.ports.iter().map(request_for_same).collect();
            ports::limit_to_family(&mut requests, Family::V4);
            cx.answer(Operation::Control(Request::Ports(*id, Some(requests)))).await?;
        }
    }
    Ok(())
}

/// Returns the request that publishes `port` again on the same host port.
fn request_for_same(port: &PublishedPort) -> PortRequest {
    let PublishedPort { host_ip, host_port, container_port, protocol } = *port;
    PortRequest {
        host_ip,
        host_port: Some(host_port),
        host_port_last: None,
        container_port,
        protocol,
    }
}

/// Stores the ports to open later, because Docker sends them only once, and reports them as closed.
/// `None` clears both the stored ports and the finding.
async fn defer(cx: &Context, id: &EngineId, ports: Option<Ports>) -> Result<(), Refusal> {
    if cx.registry().attachment(id).is_none_or(|joined| joined.deferred_ports == ports) {
        return Ok(());
    }

    let why = "Docker's default address for them is unknown until its API responds";
    let finding = if ports.is_some() { closed_ports(cx, id, why) } else { None };
    cx.report(Topic::DeferredPorts(id.clone()), finding);

    store::change(cx, |known| {
        if let Some(DockerEndpoint { joined: Some(joined), .. }) = known.endpoints.get_mut(id) {
            joined.deferred_ports = ports;
        }
    })
    .await
}

/// Builds the finding for an endpoint's closed ports. Returns `None` if it is no longer attached.
fn closed_ports(cx: &Context, id: &EngineId, why: &str) -> Option<Found> {
    let endpoint = joined(cx, id)?.endpoint;
    let name = cx.snapshot().state.endpoints.get(endpoint)?.endpoint.name.clone();
    Some(found(
        FindingId::ContainerEngine,
        format!("the ports of container {name}"),
        format!("the published ports of container {name} are closed: {why}"),
        "check that `docker ps` responds and that the ports are free; the agent retries every 30 s",
    ))
}

/// Returns the lock that serialises changes to the ports of the endpoint's sandbox.
fn ports_of(cx: &Context, id: &EngineId) -> Resource {
    let sandbox = cx.registry().attachment(id).map(|joined| joined.sandbox.clone());
    Resource::Ports(sandbox.unwrap_or_default())
}

fn attached(cx: &Context, id: &EngineId) -> Result<JoinedEndpoint, Refusal> {
    joined(cx, id).ok_or_else(|| {
        Refusal::missing(format!(
            "endpoint {id} is not attached to a sandbox; restart the container"
        ))
    })
}

/// Returns the endpoints through which weft could publish the ports of `container`. The result is
/// empty if the container is not running, or if Docker publishes its ports through another driver.
fn possible_gateways(cx: &Context, container: &ContainerInspect) -> Vec<JoinedEndpoint> {
    let settings = &container.network_settings;
    let ids = settings.networks.values().filter_map(|on| on.endpoint_id.clone().try_into().ok());
    let mut candidates: Vec<_> = ids.filter_map(|id| joined(cx, &id)).collect();

    let has_other_driver = candidates.len() < settings.networks.len();
    let is_published_by_docker = has_other_driver && settings.has_host_ports();
    if !container.state.running || is_published_by_docker {
        return Vec::new();
    }

    candidates.retain(|candidate| binding::is_gateway_of(cx, &candidate.id));
    candidates
}

/// Finds an endpoint to which Docker has moved a default route of `container` without calling the
/// plugin. Returns `None` if the agent's state matches the routes, or if they cannot be read.
async fn unannounced_gateway(cx: &Context, container: &ContainerInspect) -> Option<Gateway> {
    let candidates = possible_gateways(cx, container);
    if candidates.is_empty() {
        return None;
    }

    // Skip a container with no ports and one weft network. Without ports, the default route matters
    // only if it can move between two weft networks.
    let has_ports = ports::configured(container).is_ok_and(|requests| !requests.is_empty());
    if candidates.len() == 1 && !has_ports {
        return None;
    }

    // Each route is identified by the MAC address of its interface.
    let DefaultRoutes { v4, v6 } = cx.read_routes(&container.network_settings.sandbox_key).await?;
    let snapshot = cx.snapshot();

    // Detect a missed plugin call by its missing effect.
    for candidate in &candidates {
        let mac = Some(candidate.docker.mac.octets());
        let is_unannounced = if has_ports {
            // The call would have published the container's ports.
            let has_default_route = v4 == mac || v6 == mac;
            has_default_route && !has_ports_in_family_of(candidate, &candidates, &snapshot)
        } else {
            // The call would have marked the endpoint as having the default route.
            let has_main_route = v4.or(v6) == mac;
            let local = snapshot.state.endpoints.get(candidate.endpoint);
            has_main_route && local.is_some_and(|local| !local.default_route)
        };
        if is_unannounced {
            return Some(Gateway { id: candidate.id.clone(), is_split: v6.is_some() && v6 != mac });
        }
    }
    None
}

/// Returns the label of a container whose default route uses a network of another driver, such as
/// its project's bridge. Docker chooses among the gateways itself, and tells the plugin nothing of
/// one that it passes over.
pub(super) async fn other_route_label(
    cx: &Context,
    container: &ContainerInspect,
) -> Option<(String, String)> {
    let mut weft_macs = Vec::new();
    let mut other_gateways = Vec::new();
    for (name, settings) in &container.network_settings.networks {
        let id = EngineId::try_from(settings.endpoint_id.clone()).ok();
        match id.and_then(|id| Some(cx.registry().endpoints.get(&id)?.mac)) {
            Some(mac) => weft_macs.push(mac.octets()),
            None if settings.gateway.is_empty() && settings.gateway_v6.is_empty() => {}
            None => other_gateways.push(name.as_str()),
        }
    }
    if weft_macs.is_empty() || other_gateways.is_empty() {
        return None;
    }

    let DefaultRoutes { v4, v6 } = cx.read_routes(&container.network_settings.sandbox_key).await?;
    let is_elsewhere = [v4, v6].iter().flatten().any(|mac| !weft_macs.contains(mac));
    is_elsewhere.then(|| (OTHER_ROUTE_LABEL.to_owned(), other_gateways.join(",")))
}

/// Returns whether any of a container's `endpoints` that shares an address family with `gateway`
/// has published ports. That includes `gateway` itself.
fn has_ports_in_family_of(
    gateway: &JoinedEndpoint,
    endpoints: &[JoinedEndpoint],
    snapshot: &Snapshot,
) -> bool {
    gateway.docker.addresses.iter().any(|ip| {
        endpoints
            .iter()
            .filter(|other| other.docker.has(Family::of(*ip)))
            .filter_map(|other| snapshot.state.endpoints.get(other.endpoint))
            .any(|local| !local.ports.is_empty())
    })
}

fn joined(cx: &Context, id: &EngineId) -> Option<JoinedEndpoint> {
    let docker = cx.registry().endpoints.get(id)?.clone();
    Some(JoinedEndpoint { id: id.clone(), endpoint: docker.joined.as_ref()?.endpoint, docker })
}
