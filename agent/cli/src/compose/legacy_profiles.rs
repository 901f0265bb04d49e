//! Writes `compose.weft.yaml`, in which a service runs only where its profile is selected.
//!
//! This is how release 0.5.0 spread a project. It is kept for the projects and scripts that use
//! `weft compose check --write` without `--place`. A placement needs nothing from this module.

mod steps;
mod proposal;
mod groups;
#[cfg(test)]
mod tests;

use anyhow::{Context as _, ensure};

use self::groups::Profiles;
use super::{
    by_hand::plan::Plan,
    place::{installation, layout::Layout},
    read::{
        files::{Files, MIN_COMPOSE},
        host_state::HostState,
        hosts::Host,
        own_file::OwnFile,
        program::Program,
        project::Project,
        record::{Hosts, Record, used_hosts},
    },
    review::{Outcome, advice::Advice},
    write::{limits, new_file::NewFile},
};
use crate::common::output::join_with_and;

/// Proposes each service's hosts, writes the file with profiles, and returns the advice and
/// commands.
///
/// Other hosts may already run a project with the same name on weft. If that is a separate
/// installation, no commands are returned, because running them would join the two.
pub(crate) fn write(
    program: &Program,
    files: &Files,
    project: &Project,
    state: &HostState,
) -> anyhow::Result<(Outcome, Plan)> {
    let file = files.profiles.as_ref().context("there is no file to write")?;
    let layout = Layout::new(project, state, files.earlier());
    let profiles = Profiles::new(&layout, &program.run(&["config", "--services"])?, &Hosts::new());
    ensure!(
        !profiles.enabled.is_empty(),
        "every service has a profile; set COMPOSE_PROFILES to those that you use"
    );

    let earlier = files.proposed();
    let foreign = foreign_hosts(&layout, &earlier);
    let other = OtherInstallation::classify(&foreign, state, project);
    let is_separate = other == OtherInstallation::Separate;
    let hosts = if is_separate {
        proposal::all_here(&profiles)
    } else {
        proposal::choose(&profiles, &earlier)?
    };

    // Later runs reuse the hosts that the file records, so do not record a guess.
    let recorded = if is_well_informed(state, other) { &hosts } else { &earlier };
    let merged = write_verified(program, file, &profiles, recorded)?;

    let stops_containers = !is_separate && !layout.local_bridges().is_empty();
    let mut advice = limits::all(&layout, &hosts);
    advice.extend(steps::waits(&profiles));
    advice.extend(steps::own_profiles(&profiles, stops_containers));
    advice.extend(other_installation(&layout, &foreign));

    let mut plan = Plan::new(&layout, &hosts, &file.path, &files.directory()?);
    plan.introduction.push(format!("Wrote {}.", file.path.display()));
    if !is_separate {
        let original = program.command_line(&project.name, None);
        let with_file = program.command_line(&project.name, Some(&file.path));
        plan.commands = steps::all(&profiles, &hosts, &original, &with_file);
        introduce_commands(&mut plan);
    }
    Ok((Outcome { project: merged, hosts, advice }, plan))
}

/// How this directory relates to an installation of a project with the same name on other hosts.
#[derive(Clone, Copy, PartialEq)]
enum OtherInstallation {
    /// No host outside the previous file runs the project on weft.
    Absent,
    /// This host has its own containers or volumes of the project, so there are two installations.
    Separate,
    /// This host has nothing of the project, so the directory may be a new checkout of the
    /// installation on the other hosts.
    PossiblySame,
}

impl OtherInstallation {
    /// `foreign` lists the hosts that run the project on weft, but are not in the previous file.
    fn classify(foreign: &[&Host], state: &HostState, project: &Project) -> Self {
        if foreign.is_empty() {
            Self::Absent
        } else if state.has_part_of(project) {
            Self::Separate
        } else {
            Self::PossiblySame
        }
    }
}

/// Returns whether a proposal rests on complete information: other hosts and Docker's drivers are
/// known, and there is no doubt about which installation this directory belongs to.
fn is_well_informed(state: &HostState, other: OtherInstallation) -> bool {
    state.hosts.len() > 1 && state.drivers.is_some() && other != OtherInstallation::PossiblySame
}

/// Returns the file with profiles for a new placement, or `None` if the project has no such file.
pub(super) fn updated(
    program: &Program,
    files: &Files,
    layout: &Layout<'_>,
    record: &Record,
) -> anyhow::Result<Option<NewFile>> {
    let Some(file) = &files.profiles else { return Ok(None) };
    let hosts = record.by_name();
    let profiles = Profiles::new(layout, &program.run(&["config", "--services"])?, &hosts);
    Ok(Some(NewFile::new(file, &profiles.body(&hosts))))
}

/// Returns the hosts on which another installation of the project already uses weft.
fn foreign_hosts<'a>(layout: &Layout<'a>, earlier: &Hosts) -> Vec<&'a Host> {
    let recorded = used_hosts(earlier);
    let mut foreign = installation::foreign(layout, |host| recorded.contains(&host.name));
    foreign.retain(|host| host.is_on_weft());
    foreign
}

/// Reports the installation on the `foreign` hosts, if there are any.
fn other_installation(layout: &Layout<'_>, foreign: &[&Host]) -> Option<Advice> {
    if foreign.is_empty() {
        return None;
    }
    let problem = installation::problem(layout, foreign) + ", and this file would join the two";
    Some(Advice::note("name-taken", &[], problem, installation::REMEDY))
}

/// Writes the file if Compose applies all of it, and returns the resulting project.
fn write_verified(
    program: &Program,
    file: &OwnFile,
    profiles: &Profiles<'_>,
    hosts: &Hosts,
) -> anyhow::Result<Project> {
    let body = profiles.body(hosts);
    let merged = program
        .merging(&body)
        .project()
        .with_context(|| format!("cannot write {}", file.path.display()))?;
    ensure!(
        profiles.is_applied_in(&merged),
        "Compose ignores !override or !reset; install {MIN_COMPOSE} or later"
    );

    NewFile::write_all(&[NewFile::new(file, &body)])?;
    Ok(merged)
}

fn introduce_commands(plan: &mut Plan) {
    let options = "Every Compose command needs the options below. To use plain commands and choose \
                   the hosts, use `weft compose deploy`.";
    plan.introduction.push(options.into());

    let mut needed = vec!["the project's files", "images", "secrets", "variables"];
    needed.extend(plan.paths.iter().map(String::as_str));
    let needed = join_with_and(needed);
    plan.introduction.push(format!("Give the other hosts {needed}. Then run, in this order:"));
}
