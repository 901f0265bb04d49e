//! Handlers for Docker's IPAM driver calls.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_control::refusal::{Refusal, RefusalKind};
use weft_ipam::Ask;
use weft_model::{Family, Network};

use super::{
    driver::Driver,
    pools,
    protocol::{
        AddressResponse, EngineId, PoolResponse, ReleaseAddress, ReleasePool, RequestAddress,
        RequestPool,
    },
    registry::Pool,
};
use crate::{engines::retry::with_retry, host::clock};

impl Driver {
    /// Handles `RequestPool`, which allocates a subnet for a network that Docker is about to
    /// create.
    pub(super) async fn request_pool(&self, req: RequestPool) -> Result<PoolResponse, Refusal> {
        let snapshot = self.snapshot();
        let (random, now) = (rand::random(), clock::unix_seconds());
        let granted =
            self.change(|known| pools::grant(known, &snapshot.cluster, &req, random, now)).await?;
        let (pool_id, subnet) = granted?;
        Ok(PoolResponse { pool_id, pool: subnet.net(), data: Default::default() })
    }

    /// Handles `ReleasePool`. Succeeds if the pool does not exist.
    pub(super) async fn release_pool(&self, req: ReleasePool) -> Result<(), Refusal> {
        self.change(|known| known.pools.remove(&req.pool_id)).await.map(drop)
    }

    /// Handles `RequestAddress` for a gateway, an auxiliary address or a container.
    pub(super) async fn request_address(
        &self,
        req: RequestAddress,
    ) -> Result<AddressResponse, Refusal> {
        let pool = self.pool(&req.pool_id).await?;
        let answer =
            |net: IpNet| AddressResponse { address: net.to_string(), data: Default::default() };
        if req.is_gateway() {
            return self.request_gateway(&req, &pool).await.map(answer);
        }
        let Some(docker) = &pool.network else {
            return self.request_auxiliary(&req, &pool).map(answer);
        };
        let (network, family) = (self.bind(docker).await?, pool.range.subnet.family());
        match self.reserve(&req, (docker, &network), family).await {
            // Another host deleted the weft network as unused in the meantime, so recreate it.
            Err(_) if self.snapshot().cluster.network(network.id).is_none() => {
                let network = self.bind(docker).await?;
                self.reserve(&req, (docker, &network), family).await
            }
            outcome => outcome,
        }
        .map(answer)
    }

    /// Reserves a container's address.
    async fn reserve(
        &self,
        req: &RequestAddress,
        (docker, network): (&EngineId, &Network),
        family: Family,
    ) -> Result<IpNet, Refusal> {
        let (ask, (requesters, guess)) = match req.address {
            Some(ip) => (Ask::Fixed(ip), Default::default()),
            None => {
                let found = self.requesters((docker, network.id), family, req.container()).await;
                (Ask::Any(family), found)
            }
        };
        let reserve = || self.control.reserve_for(network.id, ask, requesters.clone());
        let reservation = with_retry(reserve).await?;
        self.keep_reservation(network.id, reservation.ip, reservation.id, guess);
        within(network, reservation.ip)
    }

    /// Handles `ReleaseAddress`. An endpoint that still holds the address is removed, because
    /// Docker never reported its deletion.
    pub(super) async fn release_address(&self, req: ReleaseAddress) -> Result<(), Refusal> {
        let holder = self
            .registry
            .read(|known| {
                let docker = known.pools.get(&req.pool_id)?.network.clone()?;
                let network = known.networks.get(&docker)?.network?;
                let endpoint = known
                    .endpoints_of(&docker)
                    .find(|(_, endpoint)| endpoint.addresses.contains(&req.address))
                    .map(|(id, _)| id.clone());
                Some((network, endpoint))
            })
            .await;
        let Some((network, endpoint)) = holder else { return Ok(()) };
        if let Some(endpoint) = endpoint {
            tracing::info!(%endpoint, address = %req.address, "removing endpoint because Docker released its address");
            self.forget_endpoint(&endpoint).await?;
        }
        self.release_reservation(network, req.address).await
    }

    async fn request_gateway(&self, req: &RequestAddress, pool: &Pool) -> Result<IpNet, Refusal> {
        let range = &pool.range;
        let Some(ip) = req.address else {
            let snapshot = self.snapshot();
            let named = pool.name.as_ref().and_then(|name| pools::by_name(&snapshot.cluster, name));
            let offered = snapshot.cluster.networks().find(|network| {
                range.picked && network.pools.iter().any(|own| own.subnet == range.subnet)
            });
            let network = named.or(offered);
            let own = network.and_then(|n| n.pools.iter().find(|own| own.subnet == range.subnet));
            let ip = own.map_or_else(|| range.subnet.first_host(), |own| own.gateway);
            return inside(pool, ip);
        };
        let net = inside(pool, ip)?;
        self.change(|known| {
            if let Some(pool) = known.pools.get_mut(&req.pool_id) {
                pool.range.gateway = Some(ip);
            }
        })
        .await?;
        Ok(net)
    }

    /// Grants an auxiliary address, which Docker requests while creating a network. The address's
    /// name arrives later, in `CreateNetwork`.
    fn request_auxiliary(&self, req: &RequestAddress, pool: &Pool) -> Result<IpNet, Refusal> {
        let ip = req.address.ok_or_else(|| {
            Refusal::new(
                RefusalKind::Unavailable,
                format!(
                    "pool {} does not belong to a network; recreate the Docker network",
                    req.pool_id
                ),
            )
        })?;
        inside(pool, ip)
    }

    async fn pool(&self, id: &str) -> Result<Pool, Refusal> {
        let pool = self.registry.read(|known| known.pools.get(id).cloned()).await;
        pool.ok_or_else(|| {
            Refusal::missing(format!(
                "unknown pool {id}; remove the network with `docker network rm` and create it again"
            ))
        })
    }
}

fn inside(pool: &Pool, ip: IpAddr) -> Result<IpNet, Refusal> {
    let subnet = pool.range.subnet;
    if subnet.is_host(ip) {
        Ok(IpNet::new(ip, subnet.prefix_len())
            .expect("the prefix length matches the address family"))
    } else {
        Err(Refusal::field(
            "addresses",
            format!("{ip} is not a usable host address in subnet {subnet}"),
        ))
    }
}

/// Returns `ip` with the prefix length of its subnet in `network`.
fn within(network: &Network, ip: IpAddr) -> Result<IpNet, Refusal> {
    let pool = network.pool_of(ip).ok_or_else(|| {
        Refusal::field(
            "addresses",
            format!("{ip} is outside the subnets of network {}", network.name),
        )
    })?;
    Ok(IpNet::new(ip, pool.subnet.prefix_len())
        .expect("the prefix length matches the address family"))
}
