//! Persists Docker's networks, pools and endpoints in `docker.json`.
//!
//! Docker sends a network's settings only once, at creation, so they must survive agent restarts.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use weft_api::types::PortRequest;
use weft_control::refusal::{Refusal, refuse};
use weft_model::{CollectTree as _, EndpointId, Family, Label, MacAddr, NetworkId};
use weft_storage::{FileError, LoadError, StateFile};

use super::{
    desired::{DesiredNetwork, Range},
    protocol::EngineId,
};

/// The persisted state of the Docker driver.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct RegistryState {
    pub(super) pools: BTreeMap<String, Pool>,
    pub(super) networks: BTreeMap<EngineId, DockerNetwork>,
    pub(super) endpoints: BTreeMap<EngineId, DockerEndpoint>,
    /// The daemon's last known default address for published ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) default_binding: Option<IpAddr>,
    /// Whether each container's Compose labels come from its image, by container ID. It covers only
    /// the containers whose own files leave that open.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) inherits_labels: BTreeMap<String, bool>,
    /// The addresses of deleted endpoints, for which Docker is about to call `ReleaseAddress`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) unreleased: Vec<Unreleased>,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Unreleased {
    network: EngineId,
    address: IpAddr,
    /// The time of the deletion, in seconds since the Unix epoch.
    since: u64,
}

/// An IPAM pool that Docker requested.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Pool {
    pub(super) range: Range,
    /// The weft network named by `--ipam-opt weft.network`.
    pub(super) name: Option<Label>,
    /// The Docker network that uses the pool, once that network exists.
    pub(super) network: Option<EngineId>,
    /// The time of allocation, in seconds since the Unix epoch.
    pub(super) since: u64,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct DockerNetwork {
    pub(super) wanted: DesiredNetwork,
    /// The bound weft network, or `None` until the binding is known.
    pub(super) network: Option<NetworkId>,
    /// The time of creation, in seconds since the Unix epoch.
    pub(super) since: u64,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct DockerEndpoint {
    pub(super) network: EngineId,
    /// The endpoint's addresses, with IPv4 first.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) mac: MacAddr,
    /// The sandbox attachment, while the endpoint is joined to a sandbox.
    pub(super) joined: Option<SandboxAttachment>,
    /// The time of creation or of the last `Join`, in seconds since the Unix epoch.
    pub(super) since: u64,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct SandboxAttachment {
    /// The path at which Docker mounts the sandbox's network namespace.
    pub(super) sandbox: PathBuf,
    pub(super) endpoint: EndpointId,
    /// The container's ID, if it was known at `Join`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) container: Option<String>,
    /// All of the container's ports, if some wait for the daemon's default address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) deferred_ports: Option<Ports>,
}

/// The ports to publish on a container's gateway.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Ports {
    pub(super) requests: Vec<PortRequest>,
    /// Whether another interface has the default route for IPv6.
    pub(super) is_split: bool,
}

impl DockerEndpoint {
    /// Returns whether the endpoint has an address of `family`.
    pub(super) fn has(&self, family: Family) -> bool {
        self.addresses.iter().any(|ip| Family::of(*ip) == family)
    }
}

impl RegistryState {
    /// Returns the weft networks that are bound to a Docker network.
    pub(super) fn bound(&self) -> BTreeSet<NetworkId> {
        self.networks.values().filter_map(|docker| docker.network).collect_tree()
    }

    /// Removes an endpoint whose addresses Docker releases next.
    pub(super) fn delete_endpoint(&mut self, id: &EngineId, now: u64) {
        let Some(DockerEndpoint { network, addresses, .. }) = self.endpoints.remove(id) else {
            return;
        };
        self.expire_unreleased(now);
        let unreleased = |address| Unreleased { network: network.clone(), address, since: now };
        self.unreleased.extend(addresses.into_iter().map(unreleased));
    }

    /// Returns whether a release of `address` belongs to an endpoint that is already deleted.
    pub(super) fn take_unreleased(
        &mut self,
        network: &EngineId,
        address: IpAddr,
        now: u64,
    ) -> bool {
        self.expire_unreleased(now);
        let found =
            self.unreleased.iter().position(|it| it.network == *network && it.address == address);
        found.map(|at| self.unreleased.remove(at)).is_some()
    }

    fn expire_unreleased(&mut self, now: u64) {
        self.unreleased.retain(|it| it.since.abs_diff(now) < RELEASE_SECONDS);
    }

    /// Returns the weft network of a Docker endpoint.
    pub(super) fn network_of(&self, endpoint: &DockerEndpoint) -> Option<NetworkId> {
        self.networks.get(&endpoint.network)?.network
    }

    /// Returns the endpoints of a Docker network.
    pub(super) fn endpoints_of(
        &self,
        network: &EngineId,
    ) -> impl Iterator<Item = (&EngineId, &DockerEndpoint)> {
        self.endpoints.iter().filter(move |(_, endpoint)| endpoint.network == *network)
    }

    /// Returns the source addresses of the weft networks' egress traffic. If several Docker networks
    /// are bound to one weft network, the oldest one's address applies.
    pub(super) fn egress_sources(&self) -> BTreeSet<(NetworkId, IpAddr)> {
        let mut networks: Vec<_> = self.networks.values().collect();
        networks.sort_by_key(|docker| docker.since);
        let mut chosen = BTreeMap::new();
        for docker in networks {
            let Some(network) = docker.network else { continue };
            for &source in &docker.wanted.sources {
                chosen.entry((network, Family::of(source))).or_insert((network, source));
            }
        }
        chosen.into_values().collect_tree()
    }

    /// Checks that the source addresses of the Docker network `id` apply.
    pub(super) fn check_sources(&self, id: &EngineId) -> Result<(), Refusal> {
        let Some(DockerNetwork { wanted, network: Some(network), .. }) = self.networks.get(id)
        else {
            return Ok(());
        };
        let applied = self.egress_sources();
        match wanted.sources.iter().find(|source| !applied.contains(&(*network, **source))) {
            Some(source) => refuse(
                "options",
                format!(
                    "cannot use the source address {source}: another Docker network on this host \
                     sets a different one for the same weft network"
                ),
            ),
            None => Ok(()),
        }
    }
}

/// The time for which Docker may retry a `ReleaseAddress`, with headroom.
const RELEASE_SECONDS: u64 = 60;

pub(super) type RegistryFile = StateFile<RegistryState>;

/// Opens the registry in `state_dir`, or starts empty if the file does not exist.
///
/// # Errors
///
/// Fails if the file is unreadable, corrupt or in an unsupported format.
pub(super) fn open(state_dir: &Path) -> Result<(RegistryFile, RegistryState), RegistryError> {
    let file = StateFile::new(state_dir.join("docker.json")).versioned(VERSION);
    let known = file.load().map_err(|error| match error {
        LoadError::Unreadable(error) => {
            let source = io::Error::new(error.kind(), error);
            RegistryError::Unreadable { path: file.path().into(), source }
        }
        LoadError::Corrupt { path, source } => RegistryError::Invalid { path, source },
        LoadError::Version { path, version } => RegistryError::Version { path, version },
    })?;
    Ok((file, known.unwrap_or_default()))
}

const VERSION: u32 = 1;

#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("cannot read {}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error(
        "{} is corrupt (restore it from a backup, or delete it and recreate the Docker networks)",
        path.display()
    )]
    Invalid { path: PathBuf, source: serde_json::Error },
    #[error("{} has format version {version}, but this agent supports version {VERSION}; install the \
     weft version that wrote it", path.display())]
    Version { path: PathBuf, version: u32 },
    #[error("cannot write {} (check free disk space and directory permissions)", path.display())]
    Unwritable { path: PathBuf, source: FileError },
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn older_network_keeps_its_source_address() {
        let (mut known, network) = (RegistryState::default(), NetworkId::from([1; 16]));
        let id = |text: &str| EngineId::try_from(text.repeat(12)).unwrap();
        let [old, new] = [1, 2].map(|n| IpAddr::from([192, 0, 2, n]));
        for (name, source, since) in [("a", new, 2), ("b", old, 1)] {
            let wanted = DesiredNetwork { sources: [source].into(), ..DesiredNetwork::default() };
            known
                .networks
                .insert(id(name), DockerNetwork { wanted, network: Some(network), since });
        }
        assert_eq!(known.egress_sources(), [(network, old)].into());
        known.check_sources(&id("b")).unwrap();
        assert!(known.check_sources(&id("a")).unwrap_err().message.contains("192.0.2.2"));
    }

    #[test]
    fn registry_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        let id: EngineId = "4d4a39a0dace".to_owned().try_into().unwrap();
        let (file, mut known) = open(dir.path()).unwrap();
        let network = DockerNetwork { wanted: DesiredNetwork::default(), network: None, since: 0 };
        known.networks.insert(id, network);
        file.write(&known).unwrap();
        assert_eq!(open(dir.path()).unwrap().1, known);

        let path = dir.path().join("docker.json");
        let flipped = fs::read_to_string(&path).unwrap().replace("4d4a", "4d4c");
        for damaged in [&flipped, "{\"version\":1,\"netw"] {
            fs::write(&path, damaged).unwrap();
            assert!(matches!(open(dir.path()), Err(RegistryError::Invalid { .. })));
        }
    }
}
