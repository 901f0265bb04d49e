//! Derives this host's health checks from a snapshot.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    num::NonZeroU16,
    sync::Arc,
};

use weft_api::types::Sandbox;
use weft_control::{
    Snapshot,
    state::{EndpointState, LocalEndpoint},
};
use weft_host::container::labels;
use weft_model::{Check, Endpoint, EndpointId, Label, Network, NetworkId, Probe};

/// The key of a health check: one endpoint as a backend of one service.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Subject {
    pub(super) endpoint: EndpointId,
    pub(super) service: Label,
}

/// A backend to probe, together with its health check definition.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Target {
    pub(super) network: NetworkId,
    pub(super) check: Check,
    /// The endpoint's addresses, each paired with the gateway address that probes use as their
    /// source.
    pub(super) addresses: Vec<(IpAddr, IpAddr)>,
    pub(super) engine: Option<Engine>,
    /// The environment and namespace for a check program.
    pub(super) program: Arc<ProgramContext>,
}

/// A container engine that runs its own health checks.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Engine {
    Docker,
    /// Podman, with the container ID.
    Podman(String),
}

/// The details of the endpoint that a check program runs for.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct ProgramContext {
    pub(super) sandbox: Sandbox,
    pub(super) endpoint: Endpoint,
    pub(super) network: Label,
    pub(super) service: Label,
}

impl Target {
    /// Describes how to run `check` on the endpoint `local`, as a backend of `service`.
    fn new(local: &LocalEndpoint, network: &Network, service: &Label, check: &Check) -> Self {
        let with_gateway = |ip| network.pool_of(ip).map(|pool| (ip, pool.gateway));
        Self {
            network: network.id,
            check: check.clone(),
            addresses: local.endpoint.ips().filter_map(with_gateway).collect(),
            engine: match check.probe {
                Probe::Engine => engine(&local.sandbox, &local.endpoint),
                Probe::Tcp { .. } | Probe::Http(_) | Probe::Exec { .. } => None,
            },
            program: Arc::new(ProgramContext {
                sandbox: local.sandbox.clone(),
                endpoint: local.endpoint.clone(),
                network: network.name.clone(),
                service: service.clone(),
            }),
        }
    }

    /// Returns the destination and source address of a probe to `port`, for each of the endpoint's
    /// addresses.
    pub(super) fn at(&self, port: NonZeroU16) -> impl Iterator<Item = (SocketAddr, IpAddr)> {
        let socket = move |ip: IpAddr| SocketAddr::new(ip, port.get());
        self.addresses.iter().map(move |(ip, gateway)| (socket(*ip), *gateway))
    }
}

/// Returns the health checks of all backends on this host.
pub(super) fn targets(snapshot: &Snapshot) -> BTreeMap<Subject, Target> {
    let Snapshot { me, cluster, state, .. } = snapshot;
    let mut targets = BTreeMap::new();
    for id in state.endpoints.networks() {
        let Some(network) = cluster.network(id) else { continue };
        for service in cluster.services(id) {
            for backend in service.backends().filter(|backend| backend.node == *me) {
                let Some(check) = service.check(&backend) else { continue };
                let Some(local) = state.endpoints.by_id.get(&backend.endpoint.id) else {
                    continue;
                };
                if local.state != EndpointState::Attached {
                    continue;
                }

                let subject =
                    Subject { endpoint: local.endpoint.id, service: service.name.clone() };
                targets.insert(subject, Target::new(local, network, service.name, check));
            }
        }
    }
    targets
}

fn engine(sandbox: &Sandbox, endpoint: &Endpoint) -> Option<Engine> {
    if let Sandbox::Engine(_) = sandbox {
        return Some(Engine::Docker);
    }
    match labels::engine_of(&endpoint.labels)? {
        ("podman", container) => Some(Engine::Podman(container.to_owned())),
        _ => None,
    }
}
