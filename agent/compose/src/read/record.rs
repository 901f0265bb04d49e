//! The record of each service's hosts. weft stores it as JSON in a comment of the generated file.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use weft_model::{ClusterId, CollectTree as _, NodeId};

/// The start of the comment with the [`Hosts`] of the file with profiles.
pub(crate) const HOSTS: &str = "# Hosts: ";
/// The start of the comment with the [`Record`] of the override.
pub(crate) const RECORD: &str = "# Placement: ";

/// The names of each service's hosts.
pub(crate) type Hosts = BTreeMap<String, Vec<String>>;
pub(crate) type Nodes = BTreeSet<NodeId>;

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Record {
    pub(crate) project: String,
    /// The name of the project's first Compose file, which distinguishes projects that share a
    /// directory.
    pub(crate) file: String,
    pub(crate) cluster: ClusterId,
    pub(crate) services: BTreeMap<String, Nodes>,
    /// The names of the hosts that have or had a part of this installation.
    pub(crate) hosts: BTreeMap<NodeId, String>,
    /// The cluster's other members at the time of the last `--place`. Compose accepts the generated
    /// files on these hosts, but starts no service there.
    pub(crate) idle: Nodes,
    /// The members with a separate installation, on which Compose must reject the files.
    pub(crate) foreign: Nodes,
    /// The services that started on several hosts because the override lacked them.
    pub(crate) undecided: BTreeSet<String>,
    /// The mount points of the writable files that services on different hosts share. Up to
    /// 0.9.0, a committed file needed no declaration for that.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) shared_files: BTreeSet<String>,
}

impl Record {
    /// Finds the record in the text of an override.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        parse_comment(text, RECORD)
    }

    /// Returns the sorted names of `nodes`. A node without a recorded name is shown by its ID.
    pub(crate) fn names<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<String> {
        let name = |id| self.hosts.get(id).cloned().unwrap_or_else(|| NodeId::to_string(id));
        let mut names: Vec<_> = nodes.into_iter().map(name).collect();
        names.sort();
        names
    }

    pub(crate) fn by_name(&self) -> Hosts {
        self.services.iter().map(|(name, nodes)| (name.clone(), self.names(nodes))).collect_tree()
    }

    pub(crate) fn places(&self, service: &str, node: NodeId) -> bool {
        self.services.get(service).is_some_and(|nodes| nodes.contains(&node))
    }

    /// Returns the names of a service's hosts.
    pub(crate) fn hosts_of(&self, service: &str) -> Vec<String> {
        self.names(self.services.get(service).into_iter().flatten())
    }
}

/// Returns each host with its services, as the rows of a table.
pub(crate) fn host_rows(hosts: &Hosts) -> impl Iterator<Item = [String; 2]> {
    used_hosts(hosts).into_iter().map(move |host| {
        let placed = hosts.iter().filter(|(_, names)| names.contains(host));
        let services: Vec<_> = placed.map(|(service, _)| service.as_str()).collect();
        [host.clone(), services.join(", ")]
    })
}

/// Returns the hosts that have at least one service.
pub(crate) fn used_hosts(hosts: &Hosts) -> BTreeSet<&String> {
    hosts.values().flatten().collect_tree()
}

/// Returns the JSON in the comment that starts with `prefix`.
pub(super) fn parse_comment<T: DeserializeOwned>(text: &str, prefix: &str) -> Option<T> {
    text.lines().find_map(|line| serde_json::from_str(line.strip_prefix(prefix)?).ok())
}
