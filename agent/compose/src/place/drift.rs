//! Reports the differences between a placement, its project and the cluster. Performs no I/O.

use std::collections::BTreeSet;

use weft_model::CollectTree as _;
use weft_shell::{ShellCommand, command};
use weft_terminal::output::join_with_and;

use super::{installation, layout::Layout, volumes};
use crate::{
    read::{
        files::Files,
        host_state::HostState,
        hosts::{Host, service_of},
        program::Program,
        project::Project,
        record::Record,
    },
    review::advice::Advice,
};

const REWRITE: &str = "run `weft compose deploy`, or this command with --write";

/// Reports a project name that differs from the override's. Under another name, Compose would apply
/// the override to a separate installation, whose data weft has not checked.
pub(crate) fn of_name(layout: &Layout<'_>, record: &Record) -> Option<Advice> {
    let name = &layout.project.name;
    if *name == record.project {
        return None;
    }

    let problem = format!("the override is for project {}, not for {name}", record.project);
    let remedy = "use that name on every host. A second installation needs its own directory, \
                  without the two files that weft wrote";
    Some(Advice::problem("name-taken", &[], problem, remedy))
}

/// Reports the parts of a placement that only `--place` can correct.
pub(crate) fn of_record(layout: &Layout<'_>, record: &Record) -> Vec<Advice> {
    let members = installation::ids(&layout.state.hosts);
    let mut advice = Vec::new();

    for (name, nodes) in &record.services {
        let gone = record.names(nodes.difference(&members));
        let problem = if !gone.is_empty() && !members.is_empty() {
            format!(
                "{name} is placed on {}, which has been removed or replaced",
                join_with_and(&gone)
            )
        } else if record.undecided.contains(name) {
            format!("{name} started on {} before it was placed", join_with_and(record.names(nodes)))
        } else {
            continue;
        };
        advice.push(Advice::problem("stateful-service", &[name], problem, place_again(name)));
    }
    advice
}

/// Reports the edits of the project that the written files lack.
pub(crate) fn of_files(layout: &Layout<'_>, record: &Record, is_current: bool) -> Vec<Advice> {
    let mut advice = Vec::new();
    advice.extend(added_services(layout, record));
    advice.extend(removed_services(layout, record));
    for group in layout.groups() {
        advice.extend(split_group(layout, record, &group));
    }

    if advice.is_empty() && !is_current {
        let problem = "the written files do not match the project".into();
        advice.push(Advice::problem("unsupported", &[], problem, REWRITE));
    }
    advice
}

/// Reports the hosts that have not applied the placement.
pub(crate) fn of_containers(
    layout: &Layout<'_>,
    record: &Record,
    compose: &ShellCommand,
) -> Vec<Advice> {
    let foreign_hosts =
        installation::foreign(layout, |host| installation::is_recorded(layout, record, host));
    let foreign_ids = installation::ids(foreign_hosts);

    let mut advice = Vec::new();
    for host in layout.state.hosts.iter().filter(|host| !foreign_ids.contains(&host.id)) {
        for name in layout.project.service_names() {
            advice.extend(unmoved_data(layout, record, name, host));
        }
        match remaining_bridges(layout, host, compose) {
            Some(problem) => advice.push(problem),
            None => advice.extend(misplaced_services(record, host, compose)),
        }
    }
    advice
}

/// Reports a project without an override whose bridges are weft networks on this host. Only an
/// override makes them so, and `git stash -u` or `git clean` removes it.
pub(crate) fn missing_override(project: &Project, state: &HostState) -> Option<Advice> {
    let is_converted = project.networks.values().any(|network| {
        let reported = state.hosts.first().and_then(|here| here.driver_of(&network.name));
        !network.external
            && !state.is_weft(network)
            && state.existing_driver(network).or(reported) == Some("weft")
    });
    if !is_converted {
        return None;
    }

    let own =
        state.endpoints.iter().filter(|endpoint| service_of(endpoint, &project.name).is_some());
    let hosts: BTreeSet<_> = own.map(|endpoint| endpoint.node.to_string()).collect_tree();
    let mut problem = String::from("weft's override is missing from this directory");
    if !hosts.is_empty() {
        problem += &format!(", although the project runs with it on {}", join_with_and(hosts));
    }
    let remedy = "restore its two files, for example with `git stash pop`, or copy them from \
                  another of the project's hosts";
    Some(Advice::problem("network-not-weft", &[], problem, remedy))
}

/// Returns the problem of an override that Compose does not load.
pub(crate) fn not_loaded(program: &Program, files: &Files) -> Advice {
    let name = files.placed.as_ref().map_or_default(|file| file.path.to_string_lossy());
    let cause = match files.hiding_file() {
        Some(hiding) => format!("Compose loads {} instead of {name}", hiding.display()),
        None if !files.is_placed() => {
            format!("weft will write {name}, which Compose does not load by itself")
        }
        None => format!("Compose does not load {name} after the project's files"),
    };
    let problem = format!("{cause}, so it can ignore the placement");

    let remedy = match files.missing_line() {
        Some(line) => {
            format!("put `{line}` in {}, and omit -f from now on", program.variables_source())
        }
        None => "run Compose without -f".into(),
    };
    Advice::problem("network-not-weft", &[], problem, remedy)
}

/// Returns the command that stops the project and removes its bridges, to free their names and
/// subnets. Returns `None` if the host has no such bridge.
///
/// Compose cannot do this itself: `down` would detach anonymous volumes, and older versions of Compose
/// keep a network whose driver has changed.
fn leave_bridges(layout: &Layout<'_>, host: &Host, compose: &ShellCommand) -> Option<String> {
    let bridges = layout.bridges(host);
    if bridges.is_empty() {
        return None;
    }

    let mut compose = compose.clone();
    let mut services = layout.project.services();
    if services.any(|(name, service)| !service.profiles.is_empty() && host.runs(name)) {
        compose = compose.option("profile", "*");
    }
    Some(format!("{compose} stop && {}", command!("docker network rm {}", bridges)))
}

/// Reports the project's services that the override does not place.
fn added_services(layout: &Layout<'_>, record: &Record) -> Option<Advice> {
    let added = layout.project.services_where(|name, _| !record.services.contains_key(name));
    let first = added.first()?;

    let problem = format!(
        "the override lacks {}, which Compose therefore starts on every host",
        join_with_and(&added)
    );
    Some(Advice::problem("stateful-service", &added, problem, place_again(first)))
}

/// Reports the services that the override places, but the project no longer has.
fn removed_services(layout: &Layout<'_>, record: &Record) -> Option<Advice> {
    let mut removed: Vec<_> = record.services.keys().map(String::as_str).collect();
    removed.retain(|name| !layout.project.services.contains_key(*name));
    if removed.is_empty() {
        return None;
    }

    let problem = format!(
        "Compose rejects the project, because only the override still has {}",
        join_with_and(&removed)
    );
    Some(Advice::problem("unsupported", &removed, problem, REWRITE))
}

/// Reports a group of services that must share their hosts, but are placed on different ones.
fn split_group(layout: &Layout<'_>, record: &Record, group: &BTreeSet<&str>) -> Option<Advice> {
    let mut placements = group.iter().filter_map(|name| record.services.get(*name));
    let first = placements.next()?;
    if placements.all(|nodes| nodes == first) {
        return None;
    }

    let names: Vec<_> = group.iter().copied().collect();
    let problem = format!("{}, but they are on different hosts", layout.reasons(group));
    Some(Advice::problem("shared-volume", &names, problem, place_again(names[0])))
}

/// Reports a service with data that has run on `host`, and on none of the hosts it is placed on.
fn unmoved_data(layout: &Layout<'_>, record: &Record, name: &str, host: &Host) -> Option<Advice> {
    let nodes = record.services.get(name)?;
    let mut targets = layout.state.hosts.iter().filter(|target| nodes.contains(&target.id));
    // The data may already be on a target if the service has run there, or if that host's Docker
    // could not be inspected.
    let may_have_moved = targets.any(|target| !target.part.docker || target.has_run(name));
    if may_have_moved || !host.has_run(name) || !volumes::has_data(layout, name) {
        return None;
    }

    let problem = format!("the data of {name} is still on {}", host.name);
    let remedy = format!(
        "to move it, pass --place {name}={} to `weft compose deploy`",
        record.names(nodes).join(",")
    );
    Some(Advice::problem("stateful-service", &[name], problem, remedy))
}

fn remaining_bridges(layout: &Layout<'_>, host: &Host, compose: &ShellCommand) -> Option<Advice> {
    let leave = leave_bridges(layout, host, compose)?;
    let bridges = join_with_and(layout.bridges(host));

    let problem = format!("{bridges} is not a weft network on {}", host.name);
    let remedy = format!("there, run `{leave} && {compose} up -d --force-recreate`");
    Some(Advice::problem("network-not-weft", &[], problem, remedy))
}

/// Reports the services that run on `host`, although the override places them elsewhere.
fn misplaced_services(record: &Record, host: &Host, compose: &ShellCommand) -> Option<Advice> {
    let mut misplaced: Vec<_> = record.services.keys().map(String::as_str).collect();
    misplaced.retain(|name| host.runs(name) && !record.places(name, host.id));
    if misplaced.is_empty() {
        return None;
    }

    let problem = format!(
        "{} runs {}, which the override places elsewhere",
        host.name,
        join_with_and(&misplaced)
    );
    let remedy = format!(
        "run `weft compose deploy`, or give that host the latest override and run `{compose} up -d` \
         there"
    );
    Some(Advice::problem("stateful-service", &misplaced, problem, remedy))
}

fn place_again(service: &str) -> String {
    format!("pass --place {service}=HOST to `weft compose deploy`, or to this command with --write")
}
