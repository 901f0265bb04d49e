//! Finds the data paths whose copies on other hosts lack the operator's edits.

use std::path::Path;

use weft_executor::{
    paths::{Paths, dotted},
    tree::Tree,
};
use weft_model::CollectTree as _;

use crate::{
    deploy::{
        facts::{data::DataFacts, records::Item},
        observe::observer::Observer,
        plan::data::{DataPlan, planner::Action, survey::Surveyed},
    },
    read::record::Nodes,
};

/// Compares the single files that are data, and the directories in which Git tracks files.
pub(in super::super) fn add_diverging_hosts(
    facts: &mut DataFacts,
    data: &DataPlan,
    observer: &Observer<'_>,
) -> anyhow::Result<()> {
    let fleet = observer.fleet;
    for surveyed in &data.items {
        let Item::ProjectPath(path) = &surveyed.item else { continue };
        let files = editable_files(&dotted(path), surveyed, observer)?;
        let hosts = other_holders(surveyed, observer);
        if files.is_empty() || hosts.is_empty() {
            continue;
        }

        let compared = hosts.iter().chain([&fleet.here]).map(|id| &fleet.hosts[id]);
        let copies =
            observer.connections.read_each(compared, &surveyed.item.to_string(), |host, _| {
                observer.describe(host, files.clone())
            })?;
        let diverging = hosts
            .into_iter()
            .filter(|host| !has_same_contents(&copies[host], &copies[&fleet.here]));
        facts.paths.entry(surveyed.item.clone()).or_default().diverging_hosts =
            diverging.collect_tree();
    }
    Ok(())
}

fn editable_files(
    path: &Path,
    surveyed: &Surveyed,
    observer: &Observer<'_>,
) -> anyhow::Result<Paths> {
    if surveyed.places[&observer.fleet.here].probe.is_file {
        return Ok(Paths::from_iter([path]));
    }
    let Some(git) = &observer.git else { return Ok(Paths::default()) };
    let mut files: Paths = git.files_in(path).collect();

    // If no service uses the directory here, a new file in it is the operator's.
    let is_used_here =
        (&surveyed.usage.before | &surveyed.usage.after).contains(&observer.fleet.here);
    if !files.is_empty() && !is_used_here {
        files.extend(&git.untracked(path)?);
    }
    Ok(files)
}

/// Returns the other hosts on which the services continue with the copy that is already there.
fn other_holders(surveyed: &Surveyed, observer: &Observer<'_>) -> Nodes {
    let mut hosts = &surveyed.plan.usable & &surveyed.usage.after;
    hosts.retain(|host| {
        *host != observer.fleet.here && !surveyed.plan.has(*host, |action| action == Action::Attach)
    });
    hosts
}

fn has_same_contents(remote: &Tree, local: &Tree) -> bool {
    local
        .iter()
        .all(|(path, entry)| remote.get(path).is_some_and(|other| other.content == entry.content))
}
