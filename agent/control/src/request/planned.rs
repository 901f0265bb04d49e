//! The changes that a client intends to make, by whose result the controller judges a new policy.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::{Label, Policy};

/// The changes to policies and services that are yet to be made, by the name or ID of their network.
#[derive(Clone, Debug, Default)]
pub struct Planned(BTreeMap<String, PlannedOnNetwork>);

/// The planned changes to one network.
#[derive(Clone, Debug, Default)]
pub struct PlannedOnNetwork {
    pub added: Vec<Policy>,
    /// The names of the policies to remove.
    pub removed: BTreeSet<Label>,
    /// The names of the services to create.
    pub services: BTreeSet<Label>,
}

impl Planned {
    /// Returns the changes to the network with this name or ID, for editing.
    pub fn on(&mut self, network: impl ToString) -> &mut PlannedOnNetwork {
        self.0.entry(network.to_string()).or_default()
    }

    pub(crate) fn networks(&self) -> impl Iterator<Item = (&String, &PlannedOnNetwork)> {
        self.0.iter()
    }
}
