//! The hosts of a deployment.

use std::{collections::BTreeMap, path::Path};

use serde::{Deserialize, Serialize};
use weft_model::NodeId;
use weft_terminal::output::join_with_and;

use super::{
    host::{Host, Readings},
    records::DeploymentRecord,
    records::{Item, Origin},
    workspace::Workspace,
};
use crate::read::record::Nodes;

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Fleet {
    pub(crate) workspace: Workspace,
    pub(crate) here: NodeId,
    /// The names of all members of the cluster.
    pub(crate) members: BTreeMap<NodeId, String>,
    /// The hosts to which the command has logged in.
    pub(crate) hosts: BTreeMap<NodeId, Host>,
    /// The hosts to which it has tried to log in.
    pub(crate) unreachable: Nodes,
}

impl Fleet {
    /// Returns the directory from which the other hosts have their files, unless it is this one.
    pub(crate) fn other_original(&self) -> Option<&Origin> {
        let mut origins = self.others().filter_map(|host| host.files.origin.as_ref());
        origins.find(|origin| {
            origin.node != self.here || Path::new(&origin.directory) != self.workspace.directory
        })
    }

    pub(crate) fn is_member(&self, id: NodeId) -> bool {
        self.members.contains_key(&id)
    }

    /// Returns whether an interrupted deployment has begun to move `item`.
    pub(crate) fn is_moving(&self, item: &Item) -> bool {
        self.hosts.values().any(|host| {
            let Some(copies) = host.copies.get(item) else { return false };
            host.deployment.pending.is_some()
                && (copies.parked.is_some() || copies.incoming.is_some())
        })
    }

    pub(crate) fn local(&self) -> &Host {
        &self.hosts[&self.here]
    }

    pub(crate) fn set_readings(&mut self, readings: BTreeMap<NodeId, Readings>) {
        for (id, readings) in readings {
            self.hosts.entry(id).and_modify(|host| host.readings = readings);
        }
    }

    pub(crate) fn others(&self) -> impl Iterator<Item = &Host> {
        self.hosts.values().filter(|host| host.id != self.here)
    }

    /// Returns the connected hosts: this one, followed by the others by name.
    pub(crate) fn ids(&self) -> Vec<NodeId> {
        let mut ids: Vec<_> = self.hosts.keys().copied().collect();
        ids.sort_by_key(|id| (*id != self.here, &self.hosts[id].name));
        ids
    }

    pub(crate) fn name(&self, id: NodeId) -> String {
        self.members.get(&id).cloned().unwrap_or_else(|| id.short())
    }

    pub(crate) fn sorted_names(&self, nodes: &Nodes) -> Vec<String> {
        let mut names: Vec<String> = nodes.iter().map(|id| self.name(*id)).collect();
        names.sort();
        names
    }

    pub(crate) fn names(&self, nodes: &Nodes) -> String {
        join_with_and(self.sorted_names(nodes))
    }

    /// Returns the Unix time in seconds at which the last complete deployment began, or else 0.
    pub(crate) fn last_deployment(&self) -> i64 {
        self.hosts.values().map(|host| host.mounts.checked / 1_000_000_000).max().unwrap_or(0)
    }

    /// Returns the record of a host that the last deployment has reached. Prefers this host, which
    /// is the last to record the end of its own deployments.
    pub(crate) fn latest_record(&self) -> &DeploymentRecord {
        let records = self.others().chain([self.local()]).map(|host| &host.deployment);
        records.max_by_key(|record| record.revision).expect("this host has a record")
    }

    /// Returns the sequence number of this deployment, which is one more than the highest that any
    /// connected host has recorded.
    pub(crate) fn next_revision(&self) -> u64 {
        self.latest_record().revision + 1
    }
}
