//! Handlers for the endpoint calls of Docker's network driver protocol.

use std::{net::IpAddr, path::Path};

use tokio::time;
use weft_api::types::{Attach, Sandbox};
use weft_control::{
    addresses::reuse::default_mac,
    refusal::{Refusal, RefusalKind, refuse},
};
use weft_host::container::{labels, naming::use_id};
use weft_model::{Chain, EndpointId, Family, Label, Labels, Network};

use super::{
    client::NetworkInspect,
    driver::{API_TIMEOUT, Driver},
    names,
    protocol::{
        CreateEndpoint, EndpointCreated, EndpointRef, EngineId, InterfaceName, InterfaceResponse,
        Join, Joined,
    },
    registry::{DockerEndpoint, SandboxAttachment},
};
use crate::{engines::retry::with_retry, host::clock};

impl Driver {
    /// Handles `CreateEndpoint`. Docker has already reserved the endpoint's addresses through IPAM.
    pub(super) async fn create_endpoint(
        &self,
        req: CreateEndpoint,
    ) -> Result<EndpointCreated, Refusal> {
        let network = self.bind(&req.network_id).await?;
        let addresses: Vec<IpAddr> = [req.interface.address, req.interface.address_v6]
            .into_iter()
            .flatten()
            .map(|net| net.addr())
            .collect();
        check_addresses(&network, &addresses)?;
        let given = req.interface.mac_address;
        let mac = given.unwrap_or_else(|| {
            let snapshot = self.snapshot();
            default_mac(&snapshot.cluster, &snapshot.state, network.id, addresses[0])
        });
        let endpoint = DockerEndpoint {
            network: req.network_id,
            addresses,
            mac,
            joined: None,
            since: clock::unix_seconds(),
        };
        self.change(|known| known.endpoints.entry(req.endpoint_id).or_insert(endpoint).mac).await?;
        let mac_address = given.is_none().then_some(mac);
        Ok(EndpointCreated { interface: InterfaceResponse { mac_address } })
    }

    /// Handles `Join` by creating the interface, which Docker moves into the sandbox, and
    /// publishing the container's name and labels.
    pub(super) async fn join(&self, req: Join) -> Result<Joined, Refusal> {
        let id = &req.endpoint_id;
        let mut network = self.bind(&req.network_id).await?;
        let endpoint = self.registry.read(|known| known.endpoints.get(id).cloned()).await;
        let endpoint = endpoint.ok_or_else(|| {
            Refusal::missing(format!("endpoint {id} is unknown to weft; restart the container"))
        })?;
        let sandbox = Path::new(&req.sandbox_key);
        if !sandbox.is_absolute() {
            return refuse(
                "sandbox",
                format!("invalid sandbox path {:?}: expected an absolute path", req.sandbox_key),
            );
        }
        let before = endpoint.joined.as_ref();
        let attached = match before.filter(|before| before.sandbox == sandbox) {
            Some(before) if self.ifname(before.endpoint).is_some() => before.endpoint,
            _ => {
                self.leave_sandbox(id).await?;
                match self.attach(&req, &network, &endpoint).await {
                    // The weft network was deleted as unused during the attach, so recreate it.
                    Err(_) if self.snapshot().cluster.network(network.id).is_none() => {
                        network = self.bind(&req.network_id).await?;
                        self.attach(&req, &network, &endpoint).await?
                    }
                    outcome => outcome?,
                }
            }
        };
        let src_name = self.ifname(attached).ok_or_else(|| {
            Refusal::missing(format!(
                "endpoint {id} was removed while joining the network; restart the container"
            ))
        })?;
        let is_gateway = self.is_gateway_of(id);
        let gateway = |family| {
            let pool = network.pool(family).filter(|_| is_gateway && endpoint.has(family));
            pool.map(|pool| pool.gateway.to_string())
        };
        Ok(Joined {
            interface_name: InterfaceName { src_name, dst_prefix: "eth".into() },
            gateway: gateway(Family::V4),
            gateway_v6: gateway(Family::V6),
        })
    }

    /// Handles `Leave` by withdrawing the endpoint's names and removing its interface. Idempotent.
    pub(super) async fn leave(&self, req: EndpointRef) -> Result<(), Refusal> {
        self.leave_sandbox(&req.endpoint_id).await
    }

    /// Handles `DeleteEndpoint`. Idempotent.
    pub(super) async fn delete_endpoint(&self, req: EndpointRef) -> Result<(), Refusal> {
        self.forget_endpoint(&req.endpoint_id).await
    }

    pub(super) async fn forget_endpoint(&self, id: &EngineId) -> Result<(), Refusal> {
        self.leave_sandbox(id).await?;
        let removed = self
            .change(|known| {
                let endpoint = known.endpoints.remove(id)?;
                Some((known.network_of(&endpoint)?, endpoint.addresses))
            })
            .await?;
        // Docker normally releases the addresses itself, but not if it has lost the endpoint.
        if let Some((network, addresses)) = removed {
            for ip in addresses {
                self.release_reservation(network, ip).await?;
            }
        }
        Ok(())
    }

    /// Detaches an endpoint and waits for completion, because Docker may request the same address
    /// next.
    async fn leave_sandbox(&self, id: &EngineId) -> Result<(), Refusal> {
        let joined = self
            .registry
            .read(|known| known.endpoints.get(id).and_then(|endpoint| endpoint.joined.clone()))
            .await;
        let Some(joined) = joined else { return Ok(()) };
        self.detach(joined.endpoint).await?;
        self.change(|known| {
            if let Some(endpoint) = known.endpoints.get_mut(id) {
                endpoint.joined = None;
            }
        })
        .await
    }

    pub(super) async fn detach(&self, endpoint: EndpointId) -> Result<(), Refusal> {
        match self.control.detach(endpoint.to_string(), None).await {
            Err(refusal) if refusal.kind == RefusalKind::Missing => Ok(()),
            other => other,
        }
    }

    async fn attach(
        &self,
        req: &Join,
        network: &Network,
        endpoint: &DockerEndpoint,
    ) -> Result<EndpointId, Refusal> {
        let id = &req.endpoint_id;
        let is_gateway = self.offers_gateway(&self.docker_network(&req.network_id).await?);
        let uses_gateway_bridge = !is_gateway && !network.internal;
        let (listed, ()) =
            tokio::join!(time::timeout(API_TIMEOUT, self.client.network(&req.network_id)), async {
                if uses_gateway_bridge {
                    self.prepare_gateway_bridge().await;
                }
            });
        let listing = match listed {
            Ok(Ok(listing)) => Some(listing),
            Ok(Err(error)) => {
                tracing::debug!(endpoint = %id, error = %Chain(&error), "failed to get container name from Docker, deferring");
                None
            }
            Err(_) => None,
        };
        let members = listing.iter().flat_map(|listing| listing.containers.values());
        let member = members.clone().find(|member| member.endpoint_id == *id);
        let name = member.map(|member| member.name.as_str());
        let container_labels = self.labels_of(name).await;
        if let Some(name) = name.filter(|_| container_labels.is_some()) {
            self.check_guess(network.id, &endpoint.addresses, name).await?;
        }
        let selected = labels::selected(&self.snapshot().cluster, network.id);
        let description = names::at_join(name, container_labels, id, &selected);
        if let Some(listing) = &listing {
            self.remove_stale_endpoints(&req.network_id, listing, &description.name).await?;
        }
        let mut request = Attach {
            network: network.id.to_string(),
            name: description.name,
            sandbox: Sandbox::Engine(req.sandbox_key.clone().into()),
            aliases: description.aliases,
            addresses: endpoint.addresses.clone(),
            mac: Some(endpoint.mac),
            ifname: None,
            default_route: is_gateway,
            gateway_priority: 0,
            service: description.service,
            labels: description.labels,
            ports: Vec::new(),
        };
        let reserved = endpoint.addresses.iter().filter_map(|ip| self.reservation(network.id, *ip));
        let reserved: Vec<EndpointId> = reserved.collect();
        let attached = match self.attach_with_retry(&request, &reserved).await {
            Err(Refusal { kind: RefusalKind::Conflict, field: Some("name"), .. }) => {
                use_id(&mut request.name, &mut request.aliases, id.short());
                self.attach_with_retry(&request, &reserved).await?
            }
            outcome => outcome?,
        };
        for ip in &endpoint.addresses {
            self.take_reservation(network.id, *ip);
        }
        let joined =
            SandboxAttachment { sandbox: req.sandbox_key.clone().into(), endpoint: attached };
        let since = clock::unix_seconds();
        let recorded = self
            .change(|known| {
                let endpoint = known.endpoints.get_mut(id)?;
                (endpoint.joined, endpoint.since) = (Some(joined), since);
                Some(())
            })
            .await;
        match recorded {
            Ok(Some(())) => Ok(attached),
            // Roll back: an endpoint that is missing from the registry would never be detached.
            Ok(None) => {
                self.detach(attached).await?;
                Err(Refusal::missing(format!(
                    "endpoint {id} was deleted while joining the network"
                )))
            }
            Err(refusal) => {
                self.detach(attached).await?;
                Err(refusal)
            }
        }
    }

    /// Returns the labels of a container that is joining, so that policies apply to its first
    /// packet. Returns `None` if Docker does not provide them in time.
    async fn labels_of(&self, container: Option<&str>) -> Option<Labels> {
        let listed = time::timeout(API_TIMEOUT, self.client.summary_of(container?)).await.ok()?;
        let listed = listed.unwrap_or_else(|error| {
            tracing::debug!(container, error = %Chain(&error), "failed to get container labels from Docker, deferring");
            None
        });
        listed.map(|container| container.labels.unwrap_or_default())
    }

    async fn attach_with_retry(
        &self,
        request: &Attach,
        reserved: &[EndpointId],
    ) -> Result<EndpointId, Refusal> {
        with_retry(|| self.control.attach_reserved(request.clone(), reserved.to_vec())).await
    }

    /// Removes stale endpoints named `name` that Docker no longer lists, as happens after its
    /// daemon is killed.
    async fn remove_stale_endpoints(
        &self,
        network: &EngineId,
        listing: &NetworkInspect,
        name: &Label,
    ) -> Result<(), Refusal> {
        let state = &self.snapshot().state;
        let stale: Vec<EngineId> = self
            .registry
            .read(|known| {
                let joined = known.endpoints_of(network).filter(|(id, endpoint)| {
                    let joined = endpoint.joined.as_ref();
                    let local =
                        joined.and_then(|joined| state.endpoints.by_id.get(&joined.endpoint));
                    local.is_some_and(|local| local.endpoint.name == *name) && !listing.has(id)
                });
                joined.map(|(id, _)| id.clone()).collect()
            })
            .await;
        for id in &stale {
            tracing::info!(endpoint = %id, %name, "removing stale endpoint that Docker no longer lists");
            self.forget_endpoint(id).await?;
        }
        Ok(())
    }

    /// Returns the name of an attached endpoint's interface in the host namespace.
    fn ifname(&self, endpoint: EndpointId) -> Option<String> {
        self.snapshot().state.endpoints.by_id.get(&endpoint)?.ifname.clone()
    }
}

impl NetworkInspect {
    /// Returns whether Docker lists the endpoint on this network.
    pub(super) fn has(&self, id: &EngineId) -> bool {
        self.containers.values().any(|member| member.endpoint_id == *id)
    }
}

/// Checks that an endpoint has exactly one address in each of the network's subnets. From Docker 28,
/// a container that has IPv6 disabled gets only its IPv4 address.
fn check_addresses(network: &Network, addresses: &[IpAddr]) -> Result<(), Refusal> {
    for pool in &network.pools {
        let family = pool.subnet.family();
        match addresses.iter().find(|ip| Family::of(**ip) == family) {
            Some(ip) if pool.subnet.contains(*ip) => {}
            Some(ip) => {
                return refuse(
                    "addresses",
                    format!("{ip} is outside subnet {} of network {}", pool.subnet, network.name),
                );
            }
            None if family == Family::V6 && !addresses.is_empty() => {}
            None => {
                return refuse(
                    "addresses",
                    format!(
                        "the endpoint has no {family} address, which network {} requires",
                        network.name
                    ),
                );
            }
        }
    }
    if addresses.iter().any(|ip| network.pool_of(*ip).is_none()) {
        refuse(
            "addresses",
            format!("the endpoint has more addresses than network {} has subnets", network.name),
        )
    } else {
        Ok(())
    }
}
