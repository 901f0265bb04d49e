//! Requests for Docker's containers, volumes and networks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ListContainers {
    /// Selects the containers with this Compose project's label. `None` selects all, apart from the
    /// executor's own.
    pub project: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Containers {
    /// The Unix time on the host's clock, in nanoseconds.
    pub observed: i64,
    /// The output of `docker inspect`, without the environment, which has other projects' secrets.
    ///
    /// Compose may have been run through a link to a project's directory. The source of each mount
    /// has the real directory in its place, so that paths can be compared.
    pub inspections: Vec<Value>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ControlContainers {
    pub verb: ContainerVerb,
    pub names: Vec<String>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum ContainerVerb {
    Start,
    Stop,
    Restart,
    /// Removes stopped containers, but not their volumes.
    Remove,
}

/// Returns the last lines that a container has written to either stream.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ReadLog {
    pub container: String,
    pub lines: u32,
}

/// Returns the SHA-256 checksum of a file in a container, or `None` if it is missing.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ChecksumInContainer {
    pub container: String,
    pub path: String,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Volume {
    pub name: String,
    pub driver: String,
    pub options: BTreeMap<String, String>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

impl Volume {
    pub fn is_placeholder(&self) -> bool {
        self.option("device") == super::data::PLACEHOLDER
    }

    /// Returns whether the volume's data is on a device, a server or a plugin, rather than in
    /// Docker's directory.
    pub fn is_mounted_storage(&self) -> bool {
        let has_real_device = !self.option("device").is_empty() && !self.is_placeholder();
        self.driver != "local" || has_real_device
    }

    pub fn option(&self, key: &str) -> &str {
        self.options.get(key).map_or("", String::as_str)
    }
}

/// Creates a local volume, unless one has the name.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct CreateVolume {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub options: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct RemoveVolume {
    pub name: String,
}

/// Creates a network, unless one has the name. An agent may add it to Docker at any time.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct CreateNetwork {
    pub name: String,
    pub driver: NetworkDriver,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum NetworkDriver {
    Bridge,
    Weft,
}

/// Describes a network with the driver `bridge`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct InspectBridge {
    pub name: String,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Bridge {
    pub interface: String,
    pub subnets: Vec<String>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct RemoveNetwork {
    pub name: String,
}
