//! The decisions of `weft apply`: the changes that a file needs, their order, and the response to a
//! refusal. The CLI and the simulator execute them.

mod run;
mod bare_names;
mod plan;
mod ownership;
mod undeclared;
mod batch;
mod step;
mod keys;

use std::collections::BTreeMap;

use weft_model::{Label, Network};

pub(crate) use self::batch::within_size_limit;
pub use self::{
    batch::Batch,
    keys::{Keys, PolicyKey, of_network, of_policy, of_service, of_settings},
    plan::{Plan, describes, plan},
    run::{Failure, Next, RETRY_DELAY, Run},
    step::{Change, Step},
    undeclared::Undeclared,
};
use crate::request::{CreateNetwork, CreateService, Description, PolicyFields, SettingLists};

/// The label that names the owner of a network or service that `weft apply` created.
pub const OWNER_LABEL: &str = "weft.apply";
/// The owner of the objects from a file without an `owner` key.
pub const DEFAULT_OWNER: &str = "default";

/// The parsed contents of a file for `weft apply`.
#[derive(Clone, Debug)]
pub struct Manifest {
    pub owner: Option<Label>,
    pub networks: Vec<NetworkEntry>,
    /// The audit and learning policies whose flows the file was generated from. Applying the file
    /// removes them.
    pub ends: Vec<Audit>,
}

/// A reference to one revision of an audit or learning policy.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Audit {
    pub network: Label,
    pub name: Label,
    /// The policy's revision, which distinguishes it from a later policy with the same name.
    pub revision: u64,
}

#[derive(Clone, Debug)]
pub struct NetworkEntry {
    pub place: Place,
    pub request: CreateNetwork,
    pub settings: SettingLists,
    /// Whether the network's containers may read the metrics.
    pub metrics: bool,
    pub services: Vec<(Place, CreateService)>,
    /// The policies, without duplicates.
    pub policies: Vec<(Place, PolicyFields)>,
}

/// The position of a TOML table in the file: the line numbers of its header and of its keys.
#[derive(Clone, Debug, Default)]
pub struct Place {
    pub line: usize,
    pub keys: BTreeMap<String, usize>,
}

/// The options that control how `weft apply` treats objects that already exist.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Whether to remove the objects that the file owns and no longer declares.
    pub prune: bool,
    /// Whether the file owns the services and policies on its networks that have no owner, and
    /// takes over those of the default owner that it declares.
    pub adopt: bool,
}

/// The networks that a host knows.
#[derive(Debug, Default)]
pub struct Current(pub Vec<Existing>);

/// A network and its declarations, in the form of the requests that create them.
#[derive(Debug)]
pub struct Existing {
    pub network: Network,
    pub settings: SettingLists,
    /// Whether the network's containers may read the metrics.
    pub metrics: bool,
    pub containers: Vec<Description>,
    pub services: Vec<CreateService>,
    pub policies: Vec<(Label, PolicyFields)>,
}

/// An error in a file, or a reason why the file cannot be applied.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Problem {
    pub line: Option<usize>,
    pub message: String,
}

impl Manifest {
    fn owner(&self) -> &str {
        self.owner.as_ref().map_or(DEFAULT_OWNER, Label::as_str)
    }
}

impl Place {
    /// Returns a problem on the line of `key`, or on the table's line if it has no such key.
    pub fn problem(&self, key: &str, message: impl ToString) -> Problem {
        let line = self.keys.get(key).copied().unwrap_or(self.line);
        Problem { line: Some(line), message: message.to_string() }
    }
}
