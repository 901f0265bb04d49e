//! Plans the changes to each host's copy of the project's directory.

pub(crate) mod update;

use std::collections::BTreeMap;

use weft_executor::paths::dotted;
use weft_model::NodeId;

use self::update::Update;
use super::data::{DataPlan, planner::Action};
use crate::deploy::facts::{files::FileFacts, fleet::Fleet, records::Item};

/// Returns the update of each host other than this one.
pub(crate) fn updates(
    facts: &FileFacts,
    fleet: &Fleet,
    data: &DataPlan,
) -> BTreeMap<NodeId, Update> {
    let mut updates = BTreeMap::new();
    for (&host, files) in &facts.hosts {
        let mut update = files.comparison.plan();
        update.record.origin.clone_from(&files.origin);

        // Remember the version of a single file that leaves this host as data. If the operator adds
        // `:ro` to its mount, a copy that no service has written can then be replaced.
        let is_from_here =
            |action| matches!(action, Action::Receive { from, .. } if from == fleet.here);
        for surveyed in data.items.iter().filter(|surveyed| surveyed.plan.has(host, is_from_here)) {
            if let Item::ProjectPath(path) = &surveyed.item
                && let Some(version) = facts.data_files.get(&dotted(path))
            {
                update.record.seeded.insert(dotted(path), version.clone());
            }
        }
        updates.insert(host, update);
    }
    updates
}
