//! Describes what happens to the services' data, apart from the copies between hosts.

use weft_executor::protocol::data::Content;
use weft_terminal::output::join_with_and;

use super::sections::Sections;
use crate::deploy::{
    facts::{
        fleet::Fleet,
        records::{Item, Slot},
    },
    plan::{
        data::{
            planner::{Action, Observation, Usage},
            survey::Surveyed,
        },
        deployment::Deployment,
    },
};

pub(crate) fn add(sections: &mut Sections, deployment: &Deployment<'_>, fleet: &Fleet) {
    for surveyed in &deployment.release.data.items {
        add_steps(sections, surveyed, deployment);
        add_copies_left(sections, surveyed, fleet);
    }

    for id in fleet.ids() {
        let blocked = deployment.release.data.items_with(id, Action::Block);
        let items: Vec<_> = blocked.map(|surveyed| surveyed.item.to_string()).collect();
        if !items.is_empty() {
            sections.routine.push(format!(
                "{} will get a placeholder for {}, so that no service starts there without that data.",
                fleet.name(id),
                join_with_and(items)
            ));
        }

        let mut items = deployment.release.data.items.iter();
        if items
            .any(|surveyed| surveyed.plan.has(id, |action| matches!(action, Action::HandOver(_))))
        {
            sections.risks.push(format!(
                "If a backup job or a script on {} uses the data that leaves, move it yourself.",
                fleet.name(id)
            ));
        }
    }
}

fn add_steps(sections: &mut Sections, surveyed: &Surveyed, deployment: &Deployment<'_>) {
    let fleet = &deployment.release.facts.fleet;
    let Surveyed { item, situation, plan, usage, places } = surveyed;
    for step in &plan.steps {
        let host = fleet.name(step.host);
        let observation = &situation.hosts[&step.host];
        let place = &places[&step.host];
        let is_started =
            !usage.services.is_disjoint(&deployment.release.workload.created[&step.host]);

        match step.action {
            Action::Adopt(slot) if slot != Slot::Place => {
                if let Some(path) = observation.copies.path(slot) {
                    sections.changes.push(format!("{item} will continue from {path} on {host}."));
                }
            }
            Action::Retire if observation.content == Content::Filled => {
                let store = &place.probe.store;
                sections
                    .changes
                    .push(format!("The old copy of {item} on {host} will be kept in {store}."));
            }
            Action::Forget if !observation.shares_with.is_empty() => {
                let others = fleet.names(&observation.shares_with);
                sections
                    .changes
                    .push(format!("{host} shares {item} with {others}, so it needs no copy."));
            }
            Action::Open if is_started && !is_already_empty(observation) => {
                sections.changes.push(format!("{item} will start empty on {host}."));
            }
            Action::HandOver(_) if step.host == fleet.here => {
                // A database's directory is not edited by hand, but a single file may be.
                let may_be_configuration = place.probe.is_file || usage.is_in_etc;
                if matches!(item, Item::ProjectPath(_)) && may_be_configuration {
                    sections.risks.push(format!(
                        "{item} counts as data, and leaves this directory. If you edit it here, add \
                         :ro to its mount instead, or list it under files in x-weft."
                    ));
                }
            }
            _ => {}
        }
    }
}

/// Returns whether containers already use the volume or path, and it is recorded as current without
/// content. The operator then needs no warning that it will start empty.
fn is_already_empty(observation: &Observation) -> bool {
    let copies = &observation.copies;
    copies.current && !copies.filled && observation.usage != Usage::NoContainer
}

/// Warns of each host that keeps an unused copy of the item at its original path.
fn add_copies_left(sections: &mut Sections, surveyed: &Surveyed, fleet: &Fleet) {
    for host in &surveyed.plan.left {
        let mut line = format!(
            "{} keeps a copy of {} that {} will not use",
            fleet.name(*host),
            surveyed.item,
            surveyed.usage.first_service()
        );
        let users = &surveyed.places[host].other_users;
        if !users.is_empty() {
            line += &format!(", and it stays mounted in {}", join_with_and(users));
        }
        sections.risks.push(line + ". Do not copy it over the live data.");
    }
}
