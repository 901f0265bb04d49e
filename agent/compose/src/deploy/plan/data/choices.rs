//! Runs the planner, explains its refusals, and applies the operator's answers.
//!
//! The planner works on one item at a time, which is a volume or a path with data. If it cannot
//! tell which copy of an item is current, the command fails and lists the options.
//!
//! The operator answers by creating an empty file in the project's directory, and repeating the
//! command. The file's name has the number of the next deployment, so a file that is left over or
//! committed to Git never answers a later question.

use std::path::PathBuf;

use anyhow::ensure;
use weft_shell::command;
use weft_terminal::output::join_with_and;

use super::{
    planner::{Choice, Observation, Plan, PlanError, Usage},
    survey::Surveyed,
};
use crate::{
    deploy::{
        facts::{data::DataFacts, fleet::Fleet, records::Slot},
        plan::guards::unreachable,
    },
    read::own_file::file_name,
};

pub(crate) const PREFIX: &str = ".weft-choice.";

/// Plans each item. If some items have no safe plan, fails with an explanation for each of them.
pub(crate) fn plan_all(
    items: &mut [Surveyed],
    fleet: &Fleet,
    facts: &DataFacts,
) -> anyhow::Result<()> {
    let mut refusals = Vec::new();
    for surveyed in items {
        match plan(surveyed, fleet, facts) {
            Ok(plan) => surveyed.plan = plan,
            // Leave a dormant service's data as it is. The question returns with its profile.
            Err(_) if !surveyed.usage.is_active && !surveyed.situation.is_named => {}
            Err(error) => refusals.push(explain(&error, surveyed, fleet)),
        }
    }
    ensure!(refusals.is_empty(), "{}", refusals.join("\n"));
    Ok(())
}

/// Plans the move of one volume or path. If the planner needs a choice between copies, plans again
/// with the operator's answer. Returns the planner's error if the operator has not answered.
fn plan(surveyed: &mut Surveyed, fleet: &Fleet, facts: &DataFacts) -> Result<Plan, PlanError> {
    let options = match surveyed.situation.plan() {
        Err(PlanError::SeveralCopies(options) | PlanError::OnlyOldCopies(options)) => options,
        decided => return decided,
    };

    // If the operator has answered twice, the later answer counts.
    let answered_at =
        |choice: &Choice| facts.answers.get(&file_name(&answer_file(choice, surveyed, fleet)));
    let answer =
        options.into_iter().filter(|choice| answered_at(choice).is_some()).max_by_key(answered_at);
    surveyed.situation.choice = answer;
    surveyed.situation.plan()
}

/// Returns the path of the file that the operator creates to select `choice`. The name does not
/// include the item, so one answer covers all items of the services that run together, such as a
/// database's data volume and its log volume.
fn answer_file(choice: &Choice, surveyed: &Surveyed, fleet: &Fleet) -> PathBuf {
    let answer = match choice {
        Choice::Keep(hosts) => format!("keep-{}", fleet.sorted_names(hosts).join(",")),
        Choice::Restore(host, Slot::Retired) => format!("restore-{}", fleet.name(*host)),
        Choice::Restore(host, Slot::Incoming) => format!("accept-{}", fleet.name(*host)),
        Choice::Restore(host, Slot::Parked | Slot::Place) => {
            format!("attach-{}", fleet.name(*host))
        }
        Choice::Empty => "empty".into(),
    };
    let service = surveyed.usage.group.first().map_or("", String::as_str);
    fleet.workspace.directory.join(format!("{PREFIX}{}.{service}.{answer}", fleet.next_revision()))
}

/// Returns the message for an item without a safe plan, including how to continue.
fn explain(error: &PlanError, surveyed: &Surveyed, fleet: &Fleet) -> String {
    let item = &surveyed.item;
    let service = surveyed.usage.first_service();
    match error {
        PlanError::SeveralCopies(options) => {
            format!(
                "several copies of {item} may be current for {service}. {}",
                list_options(options, surveyed, fleet)
            )
        }
        PlanError::OnlyOldCopies(options) if *options == [Choice::Empty] => {
            format!(
                "{item} of {service} is missing from its host. {}",
                list_options(options, surveyed, fleet)
            )
        }
        PlanError::OnlyOldCopies(options) => {
            format!(
                "only old or unconfirmed copies of {item} remain for {service}. {}",
                list_options(options, surveyed, fleet)
            )
        }
        PlanError::Unnamed(host) => {
            let host = fleet.name(*host);
            let placed = fleet.sorted_names(&surveyed.usage.after).join(",");
            let read_only_hint = if item.is_path() {
                ". If the service only reads it, add :ro to its mount"
            } else {
                ""
            };
            format!(
                "{item} is on {host}, but {service} is placed on {placed}; move the data with --place \
                 {service}={placed}, or the service with --place {service}={host}{read_only_hint}"
            )
        }
        PlanError::Occupied(host) => {
            let path = &surveyed.places[host].path;
            format!(
                "{item} is not empty on {}, and others may use it; to set its content aside, run `{}` there as root",
                fleet.name(*host),
                set_aside(path, fleet.next_revision(), surveyed.places[host].probe.is_file)
            )
        }
        PlanError::Unreachable(host) => format!(
            "cannot move or locate {item} of {service}, because {}",
            unreachable(&fleet.name(*host))
        ),
    }
}

/// Returns a shell command that moves the content of `path` aside. It empties a directory instead
/// of renaming it, because the directory may be a mount point or a volume.
fn set_aside(path: &str, revision: u64, is_file: bool) -> String {
    let old = format!("{path}.old-{revision}");
    if is_file {
        return command!("mv -n {} {}", path, old).to_string();
    }
    let find = command!(
        "find -H {} -mindepth 1 -maxdepth 1 -not -name .weft-deploy -exec mv -t {}",
        path,
        old
    );
    format!("{} && {find} {{}} +", command!("mkdir {}", old))
}

/// Describes each option, with the command that selects it.
fn list_options(options: &[Choice], surveyed: &Surveyed, fleet: &Fleet) -> String {
    let mut text = String::from("Choose one, and repeat this command. No copy is deleted.");
    for choice in options {
        let purpose = match choice {
            Choice::Keep(hosts) => {
                let hosts = hosts.iter().map(|host| {
                    format!("{} ({})", fleet.name(*host), evidence(&surveyed.situation.hosts[host]))
                });
                format!("keep the data on {}", join_with_and(hosts))
            }
            Choice::Restore(host, slot) => {
                let path =
                    surveyed.situation.hosts[host].copies.path(*slot).map_or("", String::as_str);
                let kind = if *slot == Slot::Retired { "retired" } else { "moved" };
                format!("use the {kind} copy {path} on {}", fleet.name(*host))
            }
            Choice::Empty => "start empty, for example to restore a backup".into(),
        };
        text += &format!(
            "\nTo {purpose}:\n  {}",
            command!("touch {}", answer_file(choice, surveyed, fleet).display())
        );
    }
    text
}

/// Describes the signs that a host's copy is current, to help the operator choose.
fn evidence(observation: &Observation) -> &'static str {
    let is_recorded = observation.copies.current && observation.copies.parked.is_none();
    match (is_recorded, observation.usage == Usage::HasRun) {
        (true, true) => "recorded as current, and used by a container",
        (true, false) => "recorded as current, but not used by a container",
        (false, true) => "used by a container",
        (false, false) => "not used by a container",
    }
}
