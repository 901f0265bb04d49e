//! Last-writer-wins revisions, which let any node update a service or policy without coordination.

use serde::{Deserialize, Serialize};

use crate::{Label, NodeId};

/// A last-writer-wins record for a named object that any member may change. The highest revision
/// wins, and the higher writer id breaks ties.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Revised<T> {
    pub name: Label,
    /// The write time in Unix seconds, raised if needed to exceed the previous revision.
    pub revision: u64,
    /// The node that wrote this revision. Other nodes replicate the record unchanged.
    pub writer: NodeId,
    pub state: Revision<T>,
}

/// The content of a revision: a definition or a tombstone.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Revision<T> {
    Defined(T),
    Removed,
}

impl<T> Revised<T> {
    /// Returns the definition, or `None` for a tombstone.
    pub fn defined(&self) -> Option<&T> {
        match &self.state {
            Revision::Defined(defined) => Some(defined),
            Revision::Removed => None,
        }
    }

    /// Returns whether this revision wins over `other`.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.revision, self.writer) > (other.revision, other.writer)
    }
}
