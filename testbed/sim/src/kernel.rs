//! A model of a host's kernel, limited to behaviour that the kernel tests have verified.
//!
//! A reconciliation pass applies the desired state, a port lives as long as its sandbox, and all
//! kernel state outlives the agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use weft_control::AttachWork;
use weft_desired::{
    Desired, Frontend, HostPublish, HostServicesStatus, InForce, NetworkBalance,
    NetworkServicesStatus, NetworkStatus, OverlayNetwork, Sandbox, ServicesStatus, Status,
};
use weft_model::{EndpointId, NetworkId, Protocol, SandboxId, VtepAddr};

#[derive(Debug, Default)]
pub(crate) struct Kernel {
    /// Number of times that the host has rebooted.
    pub(crate) boot: u32,
    /// The containers' network namespaces.
    pub(crate) sandboxes: BTreeSet<SandboxId>,
    pub(crate) ports: BTreeMap<EndpointId, Port>,
    /// Networks that have a namespace, as last programmed.
    pub(crate) networks: BTreeMap<NetworkId, Arc<OverlayNetwork>>,
    services: BTreeMap<NetworkId, Arc<NetworkBalance>>,
    host: Arc<HostPublish>,
}

/// A container's veth port.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Port {
    pub(crate) network: NetworkId,
    pub(crate) sandbox: SandboxId,
    pub(crate) ips: BTreeSet<IpAddr>,
}

impl Kernel {
    /// Runs one pass of all reconcilers.
    pub(crate) fn apply(&mut self, desired: &Desired) {
        self.apply_networks(desired);
        self.services.clone_from(&desired.services.networks);
        self.host = Arc::clone(&desired.services.host);
    }

    pub(crate) fn apply_networks(&mut self, desired: &Desired) {
        for (id, network) in &desired.networks {
            let mut network = Arc::clone(network);
            let before = self.networks.get(id).filter(|_| network.provisional);
            if let Some(before) = before.map(Arc::clone) {
                let network = Arc::make_mut(&mut network);
                for (mac, station) in &before.remotes {
                    network.remotes.entry(*mac).or_insert_with(|| station.clone());
                }
            }
            self.networks.insert(*id, network);
        }
        self.delete_unused_networks(desired);
    }

    /// Deletes the networks that are not desired and have no ports.
    pub(crate) fn delete_unused_networks(&mut self, desired: &Desired) {
        let used: BTreeSet<_> = self.ports.values().map(|port| port.network).collect();
        self.networks.retain(|id, _| desired.networks.contains_key(id) || used.contains(id));
    }

    /// Returns the reconcilers' status. `desired` is the state that they last applied.
    pub(crate) fn status(&self, desired: Option<&Desired>) -> Status {
        let network = |id: &NetworkId| {
            let own = desired.and_then(|desired| desired.networks.get(id));
            let (forwarding, egress, protection) = (own.cloned(), own.cloned(), own.cloned());
            NetworkStatus {
                desired: own.is_some(),
                in_force: InForce { forwarding, egress, protection },
                ports: self.ports_of(*id).map(|(id, _)| *id).collect(),
                ..NetworkStatus::default()
            }
        };
        Status {
            networks: self.networks.keys().map(|id| (*id, network(id))).collect(),
            services: self.services_status(),
            ..Status::default()
        }
    }

    fn services_status(&self) -> ServicesStatus {
        let network = |applied: &Arc<NetworkBalance>| NetworkServicesStatus {
            applied: Some(Arc::clone(applied)),
            ..NetworkServicesStatus::default()
        };
        ServicesStatus {
            networks: self.services.iter().map(|(id, own)| (*id, network(own))).collect(),
            host: HostServicesStatus {
                applied: Some(Arc::clone(&self.host)),
                open: self.host.ports.keys().copied().collect(),
                ..HostServicesStatus::default()
            },
        }
    }

    pub(crate) fn ports_of(
        &self,
        network: NetworkId,
    ) -> impl Iterator<Item = (&EndpointId, &Port)> {
        self.ports.iter().filter(move |(_, port)| port.network == network)
    }

    /// Attaches a sandbox to a network. The operation is idempotent.
    ///
    /// # Errors
    ///
    /// Fails if the sandbox or the network's namespace does not exist.
    pub(crate) fn attach(&mut self, work: &AttachWork) -> Result<Port, String> {
        let Sandbox::Path(path) = &work.spec.sandbox else {
            return Err(format!("sandbox {} is not supported by the simulator", work.spec.sandbox));
        };
        let sandbox = path.display().to_string();
        if !self.sandboxes.contains(&sandbox) {
            return Err(format!("sandbox {sandbox} does not exist"));
        }
        let network = work.spec.network;
        if !self.networks.contains_key(&network) {
            return Err(format!("network {network} has no namespace"));
        }
        let ips = work.spec.addresses.iter().map(|prefix| prefix.ip).collect();
        let port = Port { network, sandbox, ips };
        self.ports.insert(work.spec.endpoint, port.clone());
        Ok(port)
    }

    /// Removes a sandbox and its ports, and returns the affected endpoints.
    pub(crate) fn end_sandbox(&mut self, sandbox: &SandboxId) -> Vec<EndpointId> {
        self.sandboxes.remove(sandbox);
        let gone = self.ports.iter().filter(|(_, port)| port.sandbox == *sandbox);
        let gone: Vec<EndpointId> = gone.map(|(id, _)| *id).collect();
        self.ports.retain(|id, _| !gone.contains(id));
        gone
    }

    pub(crate) fn reboot(&mut self) {
        *self = Self { boot: self.boot + 1, ..Self::default() };
    }

    pub(crate) fn present_ports(&self) -> BTreeMap<NetworkId, BTreeSet<EndpointId>> {
        let mut present: BTreeMap<_, BTreeSet<_>> =
            self.networks.keys().map(|id| (*id, BTreeSet::new())).collect();
        for (id, port) in &self.ports {
            present.entry(port.network).or_default().insert(*id);
        }
        present
    }

    /// Returns the addresses to which the frontend at `ip` and `port` sends new connections.
    pub(crate) fn backends(&self, ip: IpAddr, port: Option<u16>) -> BTreeSet<IpAddr> {
        let frontend = Frontend { ip, protocol: Protocol::Tcp, port };
        let pools = self.services.values().filter_map(|network| network.frontends.get(&frontend));
        let backends = pools.flat_map(|pool| pool.backends.values());
        backends.filter(|backend| backend.weight > 0).map(|backend| backend.ip).collect()
    }

    /// Returns the addresses to which the host's `port` sends new connections.
    pub(crate) fn published_backends(&self, port: u16) -> BTreeSet<IpAddr> {
        let targets = self.host.ports.iter().filter(|(published, _)| published.port == port);
        targets.flat_map(|(_, target)| self.backends(target.ip(), Some(target.port()))).collect()
    }

    pub(crate) fn balances_to(&self, endpoint: EndpointId) -> bool {
        let mut pools = self.services.values().flat_map(|network| network.frontends.values());
        pools.any(|pool| pool.backends.contains_key(&endpoint))
    }

    /// Returns the next hop from a container in `network` to `ip`: a local port or a remote VTEP.
    pub(crate) fn route(&self, network: NetworkId, ip: IpAddr) -> Option<Route> {
        if self.ports_of(network).any(|(_, port)| port.ips.contains(&ip)) {
            return Some(Route::Local);
        }
        let remotes = self.networks.get(&network)?.remotes.values();
        let mut found = remotes.filter(|station| station.ips.contains(&ip));
        found.next().map(|station| Route::Remote(station.vtep))
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Route {
    Local,
    Remote(VtepAddr),
}
