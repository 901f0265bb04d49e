//! Publishes a container's ports on the endpoint that has its default route.
//!
//! Docker normally names that endpoint in a plugin call. After a live restore, Docker 29 makes no such
//! calls for the containers that kept running, so each inspection also compares the ports with the
//! sandbox's routes.

use tokio::task::spawn_blocking;
use weft_api::types::{PortRequest, PublishedPort};
use weft_control::refusal::Refusal;
use weft_model::{EndpointId, Family};

use super::{
    client::ContainerInspect,
    driver::Driver,
    ports,
    protocol::{EndpointRef, EngineId, ProgramExternalConnectivity},
    registry::DockerEndpoint,
};
use crate::host::netns_state::NetnsState;

/// An endpoint that has a default route but was not told so.
struct Gateway {
    id: EngineId,
    /// Whether another interface has the default route for IPv6.
    is_split: bool,
}

impl Driver {
    /// Handles `ProgramExternalConnectivity` by publishing the ports of a container whose default
    /// route uses this endpoint.
    pub(super) async fn program_ports(
        &self,
        req: ProgramExternalConnectivity,
    ) -> Result<(), Refusal> {
        let docker = self.docker_network(&req.network_id).await?;
        if !docker.wanted.gateway && !self.is_gateway_of(&req.endpoint_id) {
            // Docker publishes the ports itself, through `docker_gwbridge`.
            return Ok(());
        }
        let (requests, is_split) = (ports::requests(&req.options)?, ports::is_split(&req.options));
        let _shared = self.publishing.read().await;
        self.open_ports(&Gateway { id: req.endpoint_id, is_split }, requests).await
    }

    /// Handles `RevokeExternalConnectivity`, which Docker sends when the container stops or its
    /// default route moves to another network. Idempotent.
    pub(super) async fn revoke_ports(&self, req: EndpointRef) -> Result<(), Refusal> {
        let _shared = self.publishing.read().await;
        match self.joined(&req.endpoint_id) {
            Some((endpoint, _)) => self.control.close_ports(endpoint).await,
            None => Ok(()),
        }
    }

    /// Publishes the ports of a running container if its default route has moved without a call.
    pub(super) async fn repair_ports(&self, container: &ContainerInspect) -> Result<(), Refusal> {
        if self.unannounced_gateway(container).await.is_none() {
            return Ok(());
        }
        // Docker moves a route before its calls, so this second reading cannot be outdated by one.
        let _alone = self.publishing.write().await;
        let Some(gateway) = self.unannounced_gateway(container).await else { return Ok(()) };
        self.open_ports(&gateway, ports::configured(container)?).await.map_err(|refusal| {
            let message = format!("cannot publish its ports: {}", refusal.message);
            Refusal { message, ..refusal }
        })
    }

    async fn open_ports(
        &self,
        Gateway { id, is_split }: &Gateway,
        mut requests: Vec<PortRequest>,
    ) -> Result<(), Refusal> {
        let (endpoint, known) = self.joined(id).ok_or_else(|| {
            Refusal::missing(format!(
                "endpoint {id} is not attached to a sandbox; restart the container"
            ))
        })?;
        let network = self.bind(&known.network).await?;
        if requests.iter().any(|request| request.host_ip.is_none()) {
            let default = match self.docker_network(&known.network).await?.wanted.binding {
                Some(address) => Some(address),
                None => self.default_binding().await,
            };
            ports::bind_by_default(&mut requests, default);
        }
        let leaves_v6 = *is_split || network.pool(Family::V6).is_some();
        if !known.has(Family::V4) {
            ports::limit_to_family(&mut requests, Family::V6);
        } else if !known.has(Family::V6) && leaves_v6 {
            ports::limit_to_family(&mut requests, Family::V4);
        }
        let opened = self.control.open_ports(endpoint, requests).await?;
        for PublishedPort { host_ip, host_port, container_port, protocol } in opened {
            tracing::info!(%endpoint, ?host_ip, host_port, container_port, %protocol, "published port for Docker");
        }
        Ok(())
    }

    async fn unannounced_gateway(&self, container: &ContainerInspect) -> Option<Gateway> {
        let networks = &container.network_settings.networks;
        let ids = networks.values().filter_map(|it| it.endpoint_id.clone().try_into().ok());
        let mut own: Vec<_> = ids.filter_map(|id| Some((self.joined(&id)?, id))).collect();
        let has_other_driver = own.len() < networks.len();
        own.retain(|(_, id)| self.is_gateway_of(id));
        let has_ports = ports::configured(container).is_ok_and(|all| !all.is_empty());
        if own.len() < 2 - usize::from(has_ports)
            || !container.state.running
            || has_other_driver && container.network_settings.has_host_ports()
        {
            return None;
        }
        let path = container.network_settings.sandbox_key.clone();
        let inside = spawn_blocking(move || NetnsState::read(&path).ok()).await.ok()??;
        let routed = |family| {
            let routes = inside.default_routes.iter().filter(|(its, _)| *its == family);
            routes.filter_map(|(_, name)| inside.interfaces.get(name)?.mac).next()
        };
        let (v4, v6, snapshot) = (routed(Family::V4), routed(Family::V6), self.snapshot());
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
    fn joined(&self, id: &EngineId) -> Option<(EndpointId, DockerEndpoint)> {
        let known = self.registry.current().endpoints.get(id)?.clone();
        Some((known.joined.as_ref()?.endpoint, known))
    }
}
