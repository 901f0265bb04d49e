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
use weft_control::refusal::{Refusal, refuse};
use weft_model::{CollectTree as _, EndpointId, Family, Label, MacAddr, NetworkId};
use weft_storage::{FileError, LoadError, Persisted, StateFile};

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
}

impl DockerEndpoint {
    /// Returns whether the endpoint has an address of `family`.
    pub(super) fn has(&self, family: Family) -> bool {
        self.addresses.iter().any(|ip| Family::of(*ip) == family)
    }
}

impl RegistryState {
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

/// The Docker driver's persistent store.
pub(super) type Registry = Persisted<RegistryState>;

/// Opens the registry in `state_dir`, or starts empty if the file does not exist.
///
/// # Errors
///
/// Fails if the file is unreadable, corrupt or in an unsupported format.
pub(super) fn open(state_dir: &Path) -> Result<Registry, RegistryError> {
    let file = StateFile::new(state_dir.join("docker.json")).versioned(VERSION);
    let known = file.load().map_err(|error| match error {
        LoadError::Unreadable(error) => {
            let source = io::Error::new(error.kind(), error);
            RegistryError::Unreadable { path: file.path().into(), source }
        }
        LoadError::Corrupt { path, source } => RegistryError::Invalid { path, source },
        LoadError::Version { path, version } => RegistryError::Version { path, version },
    })?;
    Ok(Persisted::new(file, known.unwrap_or_default()))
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

    #[tokio::test]
    async fn registry_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        let id: EngineId = "4d4a39a0dace".to_owned().try_into().unwrap();
        let registry = open(dir.path()).unwrap();
        let network = DockerNetwork { wanted: DesiredNetwork::default(), network: None, since: 0 };
        registry.change(|known| known.networks.insert(id.clone(), network.clone())).await.unwrap();

        let again = open(dir.path()).unwrap();
        assert_eq!(again.read(|known| known.networks.get(&id).cloned()).await, Some(network));
        let path = dir.path().join("docker.json");
        let flipped = fs::read_to_string(&path).unwrap().replace("4d4a", "4d4c");
        for damaged in [&flipped, "{\"version\":1,\"netw"] {
            fs::write(&path, damaged).unwrap();
            assert!(matches!(open(dir.path()), Err(RegistryError::Invalid { .. })));
        }
    }
}
