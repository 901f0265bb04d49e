//! Reports the differences between a placement, its project and the cluster. Performs no I/O.

use weft_model::{command, shell::ShellCommand};

use super::volumes;
use crate::containers::compose::{
    advice::{Advice, Level, some},
    hosts::Host,
    spread::{installation, layout::Layout, record::Record},
};

const REWRITE: &str = "run this command with --write, and copy the directory to the other hosts";

/// Compose applies an override under any name, but only one installation's data was checked.
pub(super) fn of_name(layout: &Layout<'_>, record: &Record) -> Option<Advice> {
    let (own, recorded) = (&layout.project.name, &record.project);
    let problem = format!("the override is for project {recorded}, not for {own}");
    let remedy = "use that name on every host. A second installation needs its own directory, without the two files that weft wrote";
    (own != recorded).then(|| Level::Problem.advice("name-taken", &[], problem, remedy))
}

/// Reports the parts of a placement that only `--place` can correct.
pub(super) fn of_record(layout: &Layout<'_>, record: &Record) -> Vec<Advice> {
    let (members, mut all) = (installation::ids(&layout.surroundings.hosts), Vec::new());
    for (name, nodes) in &record.services {
        let gone = record.names(nodes.difference(&members));
        let problem = if !gone.is_empty() && !members.is_empty() {
            format!("{name} is placed on {}, which has been removed or replaced", some(&gone))
        } else if record.undecided.contains(name) {
            format!("{name} started on {} before it was placed", some(&record.names(nodes)))
        } else {
            continue;
        };
        let remedy = format!("run this command with --write --place {name}=HOST");
        all.push(Level::Problem.advice("stateful-service", &[name], problem, remedy));
    }
    all
}

/// Reports the edits of the project that the written files lack.
pub(super) fn of_files(layout: &Layout<'_>, record: &Record, is_current: bool) -> Vec<Advice> {
    let (project, mut all) = (layout.project, Vec::new());
    let added = Vec::from_iter(
        project.services().map(|it| it.0).filter(|it| !record.services.contains_key(*it)),
    );
    if let Some(first) = added.first() {
        let problem = format!(
            "the override lacks {}, which Compose therefore starts on every host",
            some(&added)
        );
        let remedy = format!("run this command with --write --place {first}=HOST");
        all.push(Level::Problem.advice("stateful-service", &added, problem, remedy));
    }
    let removed = Vec::from_iter(
        record.services.keys().map(String::as_str).filter(|it| !project.services.contains_key(*it)),
    );
    if !removed.is_empty() {
        let problem = format!(
            "Compose rejects the project, because only the override still has {}",
            some(&removed)
        );
        all.push(Level::Problem.advice("unsupported", &removed, problem, REWRITE));
    }
    for group in layout.groups(&|_, _| false) {
        let placed = Vec::from_iter(group.iter().filter_map(|it| record.services.get(*it)));
        if placed.iter().any(|it| *it != placed[0]) {
            let problem = format!("{}, but they are on different hosts", layout.reasons(&group));
            let names = Vec::from_iter(group);
            let remedy = format!("run this command with --write --place {}=HOST", names[0]);
            all.push(Level::Problem.advice("shared-volume", &names, problem, remedy));
        }
    }
    if all.is_empty() && !is_current {
        all.push(Level::Problem.advice(
            "unsupported",
            &[],
            "the written files do not match the project".into(),
            REWRITE,
        ));
    }
    all
}

/// Reports the hosts that have not applied the placement.
pub(super) fn of_containers(
    layout: &Layout<'_>,
    record: &Record,
    compose: &ShellCommand,
) -> Vec<Advice> {
    let foreign = installation::ids(installation::foreign(layout, |it| {
        installation::is_recorded(layout, record, it)
    }));
    let mut all = Vec::new();
    for host in layout.surroundings.hosts.iter().filter(|it| !foreign.contains(&it.id)) {
        let names = record.services.keys().map(String::as_str);
        let strays =
            Vec::from_iter(names.filter(|it| host.runs(it) && !record.places(it, host.id)));
        for (name, nodes) in
            record.services.iter().filter(|it| layout.project.services.contains_key(it.0))
        {
            let mut placed = layout.surroundings.hosts.iter().filter(|it| nodes.contains(&it.id));
            if host.has_run(name)
                && volumes::has_data(layout, name)
                && placed.all(|it| it.part.docker && !it.has_run(name))
            {
                let problem = format!("the data of {name} is still on {}", host.name);
                let remedy = format!(
                    "run this command with --write --place {name}={} for the steps that copy it",
                    record.names(nodes).join(",")
                );
                all.push(Level::Problem.advice("stateful-service", &[name], problem, remedy));
            }
        }
        if let Some(release) = leave_bridges(layout, host, compose) {
            let problem =
                format!("{} is not a weft network on {}", some(&layout.bridges(host)), host.name);
            let remedy = format!("there, run `{release} && {compose} up -d --force-recreate`");
            all.push(Level::Problem.advice("network-not-weft", &[], problem, remedy));
        } else if !strays.is_empty() {
            let problem = format!(
                "{} runs {}, which the override places elsewhere",
                host.name,
                some(&strays)
            );
            let remedy =
                format!("give all hosts the latest files, and run `{compose} up -d` on each");
            all.push(Level::Problem.advice("stateful-service", &strays, problem, remedy));
        }
    }
    all
}

/// Returns the command that frees the names and subnets of a host's bridges. `down` would detach
/// anonymous volumes, and older releases of Compose keep a network whose driver has changed.
pub(super) fn leave_bridges(
    layout: &Layout<'_>,
    host: &Host,
    compose: &ShellCommand,
) -> Option<String> {
    let bridges = layout.bridges(host);
    let has_profile =
        layout.project.services().any(|(name, it)| !it.profiles.is_empty() && host.runs(name));
    let compose = compose.clone().option("profile", has_profile.then_some("*"));
    (!bridges.is_empty())
        .then(|| format!("{compose} stop && {}", command!("docker network rm {}", bridges)))
}
