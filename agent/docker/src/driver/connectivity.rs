//! Publishes a container's ports on the endpoint that has its default route.
//!
//! Docker normally names that endpoint in a plugin call. After a live restore, Docker 29 makes no such
//! calls for the containers that kept running, so each inspection also compares the ports with the
//! sandbox's routes.

use std::net::IpAddr;

use weft_control::{
    refusal::Refusal,
    request::{Answer, PortRequest, PublishedPort, Request},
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
    answers::unexpected,
    api::ContainerInspect,
    effect::{DefaultRoutes, Operation, Topic},
    protocol::{EndpointRef, EngineId, ProgramExternalConnectivity},
    registry::{DockerEndpoint, Ports},
};

/// An endpoint that has a default route, although Docker has made no call for it.
#[derive(Eq, PartialEq)]
struct Gateway {
    id: EngineId,
    /// Whether another interface has the default route for IPv6.
    is_split: bool,
}

/// Publishes the ports of a container whose default route uses this endpoint.
pub(super) async fn program_ports(
    cx: &Context,
    req: &ProgramExternalConnectivity,
) -> Result<(), Refusal> {
    let docker = binding::docker_network(cx, &req.network_id)?;
    if !docker.wanted.gateway && !binding::is_gateway_of(cx, &req.endpoint_id) {
        // Docker publishes the ports itself, through `docker_gwbridge`.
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
    let Some((endpoint, _)) = joined(cx, &req.endpoint_id) else { return Ok(()) };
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
    // Docker moves a route before its calls, so this second reading cannot be outdated by one.
    let _turn = cx.turn(ports_of(cx, &gateway.id)).await;
    if unannounced_gateway(cx, container).await.as_ref() != Some(&gateway) {
        return Ok(());
    }
    open_ports(cx, &gateway.id, ports, default).await.map_err(|refusal| {
        let message = format!("cannot publish its ports: {}", refusal.message);
        Refusal { message, ..refusal }
    })
}

/// Opens the ports that have waited for the daemon's default address.
pub(super) async fn open_deferred(cx: &Context) {
    let deferred =
        |id: &EngineId| cx.registry().endpoints.get(id)?.joined.as_ref()?.deferred_ports.clone();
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

/// The address for the ports that have none. `None` stands for all addresses.
type DefaultAddress = Result<Option<IpAddr>, Unknown>;

async fn default_address(
    cx: &Context,
    id: &EngineId,
    ports: &Ports,
) -> Result<DefaultAddress, Refusal> {
    let (_, known) = attached(cx, id)?;
    Ok(match binding::docker_network(cx, &known.network)?.wanted.binding {
        None if ports.requests.iter().any(|it| it.host_ip.is_none()) => {
            default_binding::read(cx).await
        }
        own => Ok(own),
    })
}

async fn open_ports(
    cx: &Context,
    id: &EngineId,
    ports: Ports,
    default: DefaultAddress,
) -> Result<(), Refusal> {
    let ((endpoint, known), mut requests) = (attached(cx, id)?, ports.requests.clone());
    match default {
        Ok(default) => ports::bind_by_default(&mut requests, default),
        Err(Unknown) => requests.retain(|request| request.host_ip.is_some()),
    }
    let network =
        cx.registry().network_of(&known).and_then(|id| cx.snapshot().cluster.network(id).cloned());
    let leaves_v6 = ports.is_split || network.is_some_and(|it| it.pool(Family::V6).is_some());
    if !known.has(Family::V4) {
        free_ipv6_ports(cx, endpoint).await?;
        ports::limit_to_family(&mut requests, Family::V6);
    } else if !known.has(Family::V6) && leaves_v6 {
        ports::limit_to_family(&mut requests, Family::V4);
    }
    let opened =
        match cx.answer(Operation::Control(Request::Ports(endpoint, Some(requests)))).await? {
            Answer::Ports(opened) => opened,
            other => return unexpected(&other),
        };
    for PublishedPort { host_ip, host_port, container_port, protocol } in opened {
        tracing::info!(%endpoint, ?host_ip, host_port, container_port, %protocol, "published port for Docker");
    }
    defer(cx, id, default.is_err().then_some(ports)).await
}

/// Limits the ports of the other endpoints in the sandbox of `gateway` to IPv4. Docker 29 makes no call
/// for an IPv4-only gateway when an IPv6 gateway joins it.
async fn free_ipv6_ports(cx: &Context, gateway: EndpointId) -> Result<(), Refusal> {
    let snapshot = cx.snapshot();
    let sandbox = snapshot.state.endpoints.get(gateway).map(|it| &it.endpoint.sandbox);
    for (id, other) in &snapshot.state.endpoints.by_id {
        if Some(&other.endpoint.sandbox) == sandbox
            && other.endpoint.ips().all(|ip| ip.is_ipv4())
            && other.ports.iter().any(|it| it.host_ip.is_none())
        {
            let same =
                |&PublishedPort { host_ip, host_port, container_port, protocol }| PortRequest {
                    host_ip,
                    host_port: Some(host_port),
                    host_port_last: None,
                    container_port,
                    protocol,
                };
            let mut requests = other.ports.iter().map(same).collect();
            ports::limit_to_family(&mut requests, Family::V4);
            cx.answer(Operation::Control(Request::Ports(*id, Some(requests)))).await?;
        }
    }
    Ok(())
}

/// Stores the ports to open later, because Docker sends them only once.
async fn defer(cx: &Context, id: &EngineId, ports: Option<Ports>) -> Result<(), Refusal> {
    let joined = cx.registry().endpoints.get(id).and_then(|it| it.joined.clone());
    if joined.is_none_or(|it| it.deferred_ports == ports) {
        return Ok(());
    }
    let why = "Docker's default address for them is unknown until its API responds";
    cx.report(
        Topic::DeferredPorts(id.clone()),
        ports.as_ref().and_then(|_| closed_ports(cx, id, why)),
    );
    store::change(cx, |known| {
        if let Some(joined) = known.endpoints.get_mut(id).and_then(|it| it.joined.as_mut()) {
            joined.deferred_ports = ports;
        }
    })
    .await
}

fn closed_ports(cx: &Context, id: &EngineId, why: &str) -> Option<Found> {
    let name = cx.snapshot().state.endpoints.get(joined(cx, id)?.0)?.endpoint.name.clone();
    Some(found(
        FindingId::ContainerEngine,
        format!("the ports of container {name}"),
        format!("the published ports of container {name} are closed: {why}"),
        "check that `docker ps` responds and that the ports are free; the agent retries every 30 s",
    ))
}

fn ports_of(cx: &Context, id: &EngineId) -> Resource {
    let joined = cx.registry().endpoints.get(id).and_then(|it| it.joined.clone());
    Resource::Ports(joined.map(|it| it.sandbox).unwrap_or_default())
}

fn attached(cx: &Context, id: &EngineId) -> Result<(EndpointId, DockerEndpoint), Refusal> {
    joined(cx, id).ok_or_else(|| {
        Refusal::missing(format!(
            "endpoint {id} is not attached to a sandbox; restart the container"
        ))
    })
}

async fn unannounced_gateway(cx: &Context, container: &ContainerInspect) -> Option<Gateway> {
    let networks = &container.network_settings.networks;
    let ids = networks.values().filter_map(|it| it.endpoint_id.clone().try_into().ok());
    let mut own: Vec<_> = ids.filter_map(|id| Some((joined(cx, &id)?, id))).collect();
    let has_other_driver = own.len() < networks.len();
    own.retain(|(_, id)| binding::is_gateway_of(cx, id));
    let has_ports = ports::configured(container).is_ok_and(|all| !all.is_empty());
    if own.len() < 2 - usize::from(has_ports)
        || !container.state.running
        || has_other_driver && container.network_settings.has_host_ports()
    {
        return None;
    }
    let DefaultRoutes { v4, v6 } = cx.read_routes(&container.network_settings.sandbox_key).await?;
    let snapshot = cx.snapshot();
    let local = |id: &EndpointId| snapshot.state.endpoints.get(*id);
    let is_published = |family| {
        let mut all = own.iter().filter(|((_, known), _)| known.has(family));
        all.any(|((id, _), _)| local(id).is_some_and(|it| !it.ports.is_empty()))
    };
    own.iter().find_map(|((endpoint, known), id)| {
        let mac = Some(known.mac.octets());
        let is_missing = if has_ports {
            let mut families = [Family::V4, Family::V6].into_iter().filter(|it| known.has(*it));
            [v4, v6].contains(&mac) && !families.any(is_published)
        } else {
            v4.or(v6) == mac && !local(endpoint)?.default_route
        };
        is_missing.then(|| Gateway { id: id.clone(), is_split: v6.is_some() && v6 != mac })
    })
}

/// Returns a Docker endpoint that has joined a sandbox, with its weft endpoint ID.
fn joined(cx: &Context, id: &EngineId) -> Option<(EndpointId, DockerEndpoint)> {
    let known = cx.registry().endpoints.get(id)?.clone();
    Some((known.joined.as_ref()?.endpoint, known))
}
