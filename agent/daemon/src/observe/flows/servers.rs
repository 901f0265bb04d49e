//! Reads the image, command and sockets of running containers, which flow records do not include.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt as _, stream};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::{self, Instant};
use weft_control::{HOST_SANDBOX, Snapshot, state::LocalEndpoint};
use weft_flows::servers::{Server, Servers};
use weft_host::{container::labels::engine_of, sandbox::Locate as _};
use weft_model::{CollectTree as _, EndpointId, NetworkId, PolicyPort};

use crate::{
    engines::{docker, podman, program::Program},
    health::connections,
};

const CONCURRENCY: usize = 8;
/// How long to wait for the container engines. Details that arrive later are omitted.
pub(super) const ENGINE_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of ports and of destinations in the report of one container.
const MAX_ITEMS: usize = 256;

#[derive(Clone, Copy, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ServerQuery {
    pub(crate) network: NetworkId,
    /// Selects one container, and omits its image and command.
    pub(crate) endpoint: Option<EndpointId>,
}

impl ServerQuery {
    pub(crate) fn path(&self) -> String {
        let endpoint = self.endpoint.map_or_default(|id| format!("&endpoint={id}"));
        format!("/v1/flows/servers?network={}{endpoint}", self.network)
    }
}

/// Reads this host's containers. Omits those that have exited.
pub(crate) async fn read(
    snapshot: &Snapshot,
    docker: Option<&docker::Handle>,
    query: ServerQuery,
) -> Servers {
    let deadline = Instant::now() + ENGINE_TIMEOUT;
    let mut reads = Vec::new();
    for local in snapshot.state.endpoints.of(query.network) {
        if local.endpoint.sandbox == HOST_SANDBOX
            || query.endpoint.is_some_and(|id| id != local.endpoint.id)
        {
            continue;
        }

        reads.push(async move {
            let mut server = sockets(snapshot, local).await?;
            // Ask the engine for the image and command only if the container listens on a port, and
            // the query is not for a single endpoint.
            let needs_program = query.endpoint.is_none() && !server.ports.is_empty();
            if needs_program
                && Instant::now() < deadline
                && let Ok(Some(program)) = time::timeout_at(deadline, program(docker, local)).await
            {
                // Report only a 16-bit hash, which lets peers compare commands without seeing them.
                let [first, second, ..] = query.network.digest(program.command().as_bytes());
                server.image = Some(program.image().into());
                server.command = Some(u16::from_be_bytes([first, second]));
            }
            Some((local.endpoint.id, server))
        });
    }

    let servers: Vec<_> = stream::iter(reads).buffer_unordered(CONCURRENCY).collect().await;
    servers.into_iter().flatten().collect_tree()
}

/// Reads a container's listening ports and its connections within the network. Returns `None` if
/// its namespace cannot be read.
async fn sockets(snapshot: &Snapshot, local: &LocalEndpoint) -> Option<Server> {
    let network = snapshot.cluster.network(local.endpoint.network)?;
    let namespace = local.sandbox.open_if(&local.endpoint.sandbox).ok()??;
    let sockets =
        connections::sockets(&namespace, local.endpoint.ips().collect_tree()).await.ok()?;

    let ports = sockets
        .listening
        .into_iter()
        .filter_map(|(protocol, port)| Some(PolicyPort { protocol, port: port.try_into().ok()? }));
    let mut outbound = BTreeMap::new();
    for to in sockets.outbound.into_iter().filter(|to| network.pool_of(to.ip()).is_some()) {
        *outbound.entry(to).or_default() += 1;
    }

    Some(Server {
        ports: ports.take(MAX_ITEMS).collect_tree(),
        outbound: outbound.into_iter().take(MAX_ITEMS).collect_tree(),
        ..Server::default()
    })
}

async fn program(docker: Option<&docker::Handle>, local: &LocalEndpoint) -> Option<Program> {
    match engine_of(&local.endpoint.labels) {
        Some((_, container)) => podman::labels::program(container).await,
        None => docker?.program(local.endpoint.id).await,
    }
}
