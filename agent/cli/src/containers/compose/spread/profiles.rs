//! Writes `compose.weft.yaml`, in which a service runs only where its profile is selected.

mod steps;
mod proposal;
mod groups;
#[cfg(test)]
mod tests;

use anyhow::{Context as _, ensure};
use weft_model::CollectTree as _;

use self::groups::Profiles;
use super::{
    MIN_COMPOSE,
    files::Files,
    installation,
    layout::Layout,
    limits,
    plan::{Outcome, Plan},
    record::Hosts,
};
use crate::containers::compose::{
    advice::{Level, some},
    program::Program,
    project::Project,
    surroundings::Surroundings,
};

pub(super) fn write(
    program: &Program,
    files: &Files,
    project: &Project,
    surroundings: &Surroundings,
) -> anyhow::Result<Outcome> {
    let file = files.profiles.as_ref().context("there is no file to write")?;
    let (layout, earlier) = (Layout::new(project, surroundings, files.earlier()), files.proposed());
    let profiles = Profiles::new(&layout, &program.run(&["config", "--services"])?, &Hosts::new());
    ensure!(
        !profiles.enabled.is_empty(),
        "every service has a profile; set COMPOSE_PROFILES to those that you use"
    );
    let mut foreign = installation::foreign(&layout, |host| {
        earlier.values().flatten().any(|it| *it == host.name)
    });
    foreign.retain(|it| it.is_on_weft());
    // Without a trace of the project on this host, the directory may be a new checkout of the other one.
    let is_separate = !foreign.is_empty()
        && (!surroundings.containers.is_empty()
            || project.volumes.values().any(|it| surroundings.stored.contains(&it.name)));
    let hosts = if is_separate {
        profiles
            .enabled
            .iter()
            .map(|it| (it.to_string(), vec![surroundings.here().into()]))
            .collect_tree()
    } else {
        proposal::choose(&profiles, &earlier)?
    };
    let is_informed = surroundings.hosts.len() > 1 && surroundings.drivers.is_some();
    let body = profiles.body(if is_informed && (is_separate || foreign.is_empty()) {
        &hosts
    } else {
        &earlier
    });
    let merged = program
        .merging(&body)
        .project()
        .with_context(|| format!("cannot write {}", file.path.display()))?;
    ensure!(
        profiles.is_applied_in(&merged),
        "Compose ignores !override or !reset; install {MIN_COMPOSE} or later"
    );
    file.draft(&body)?.commit()?;

    let mut advice = limits::all(&layout, &hosts);
    advice.extend(steps::waits(&profiles));
    advice
        .extend(steps::own_profiles(&profiles, !is_separate && !layout.local_bridges().is_empty()));
    if !foreign.is_empty() {
        let problem =
            installation::problem(&layout, &foreign) + ", and this file would join the two";
        advice.push(Level::Note.advice("name-taken", &[], problem, installation::REMEDY));
    }
    let mut plan = Plan::new(&layout, &hosts, &file.path, &files.directory()?);
    plan.introduction.push(format!("Wrote {}.", file.path.display()));
    if !is_separate {
        let needed = ["the project's files", "images", "secrets", "variables"];
        let needed =
            some(&Vec::from_iter(needed.into_iter().chain(plan.paths.iter().map(String::as_str))));
        plan.introduction.extend([
            "Every Compose command needs the options below. To use plain commands and choose the hosts, add --place.".into(),
            format!("Give the other hosts {needed}. Then run, in this order:"),
        ]);
        let commands = [None, Some(&file.path)].map(|it| program.command_line(&project.name, it));
        plan.commands = steps::all(&profiles, &hosts, commands);
    }
    Ok(Outcome { project: merged, hosts, advice, plan: Some(plan) })
}

/// Returns the file's text for the hosts from `--place`.
pub(super) fn body(
    program: &Program,
    layout: &Layout<'_>,
    hosts: &Hosts,
) -> anyhow::Result<String> {
    Ok(Profiles::new(layout, &program.run(&["config", "--services"])?, hosts).body(hosts))
}
