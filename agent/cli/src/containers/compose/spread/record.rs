//! The placements that the written files remember in a comment.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_model::{ClusterId, CollectTree as _, NodeId};

/// The start of the comment with the [`Hosts`] of the file with profiles.
pub(super) const HOSTS: &str = "# Hosts: ";
/// The start of the comment with the [`Record`] of the override.
pub(super) const RECORD: &str = "# Placement: ";

/// The names of each service's hosts.
pub(super) type Hosts = BTreeMap<String, Vec<String>>;
pub(super) type Nodes = BTreeSet<NodeId>;

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Record {
    pub(super) project: String,
    /// The name of the project's first Compose file. Several projects can share a directory.
    pub(super) file: String,
    pub(super) cluster: ClusterId,
    pub(super) services: BTreeMap<String, Nodes>,
    /// The names of the hosts that have or had a part of this installation.
    pub(super) hosts: BTreeMap<NodeId, String>,
    /// The other members at the last `--place`, on which Compose starts nothing.
    pub(super) idle: Nodes,
    /// The members with a separate installation, on which Compose must reject the files.
    pub(super) foreign: Nodes,
    /// The services that started on several hosts because the override lacked them.
    pub(super) undecided: BTreeSet<String>,
}

impl Record {
    pub(super) fn names<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<String> {
        let name = |id| self.hosts.get(id).cloned().unwrap_or_else(|| NodeId::to_string(id));
        let mut names = Vec::from_iter(nodes.into_iter().map(name));
        names.sort();
        names
    }

    pub(super) fn by_name(&self) -> Hosts {
        self.services.iter().map(|(name, nodes)| (name.clone(), self.names(nodes))).collect_tree()
    }

    pub(super) fn places(&self, service: &str, node: NodeId) -> bool {
        self.services.get(service).is_some_and(|it| it.contains(&node))
    }
}
