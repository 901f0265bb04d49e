//! The TOML file of `weft apply` and `weft export`, which declares networks, services and policies.
//!
//! The keys of a table are the long options of the command that creates the object, so the file
//! needs no parsers of its own.

mod current;
mod plan;
mod read;
mod step;
#[cfg(test)]
mod tests;
mod write;

use std::collections::BTreeMap;

use weft_model::{Label, NetworkSettings, Policy};

pub(super) use self::{current::Current, plan::plan, read::read, step::Step, write::write};
use crate::api::types::{CreateNetwork, CreateService};

/// The label that names the owner of a network or service that `weft apply` created.
const OWNER_LABEL: &str = "weft.apply";
/// The owner of the objects from a file without an `owner` key.
const DEFAULT_OWNER: &str = "default";

/// The contents of a file.
#[derive(Debug)]
pub(super) struct Manifest {
    owner: Option<Label>,
    networks: Vec<NetworkEntry>,
}

#[derive(Debug)]
struct NetworkEntry {
    place: Place,
    request: CreateNetwork,
    settings: NetworkSettings,
    services: Vec<(Place, CreateService)>,
    policies: Vec<(Place, Policy)>,
}

/// The line numbers of a table and of its keys.
#[derive(Debug)]
struct Place {
    line: usize,
    keys: BTreeMap<String, usize>,
}

/// An error in a file, or a reason why the file cannot be applied.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Problem {
    pub(super) line: Option<usize>,
    pub(super) message: String,
}

impl Manifest {
    fn owner(&self) -> &str {
        self.owner.as_ref().map_or(DEFAULT_OWNER, Label::as_str)
    }
}

impl Place {
    /// Returns a problem on the line of `key`, or on the table's line if it has no such key.
    fn problem(&self, key: &str, message: impl ToString) -> Problem {
        let line = self.keys.get(key).copied().unwrap_or(self.line);
        Problem { line: Some(line), message: message.to_string() }
    }
}
