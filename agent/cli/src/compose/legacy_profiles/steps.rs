//! The commands that select each host's profiles, and their limits. Performs no I/O.

use std::collections::BTreeSet;

use weft_model::{CollectTree as _, command, shell::ShellCommand};

use super::groups::Profiles;
use crate::{
    common::output::join_with_and,
    compose::{
        by_hand::plan::Step,
        place::{
            layout::Layout,
            order::{order, remote_needs},
        },
        read::record::{Hosts, services_on, used_hosts},
        review::advice::Advice,
    },
};

/// Returns the steps that release this host's networks, and then start each host's services.
/// `original` runs Compose without the generated file, and `with_file` runs it with that file.
pub(super) fn all(
    profiles: &Profiles<'_>,
    hosts: &Hosts,
    original: &ShellCommand,
    with_file: &ShellCommand,
) -> Vec<Step> {
    let mut steps = Vec::from_iter(release_networks(profiles, hosts, original));
    for host in order(profiles.layout.project, hosts) {
        steps.push(start(profiles, hosts, host, with_file));
    }
    steps
}

/// Returns the step that removes this host's bridges and leaving containers, or `None` if there are
/// none. It avoids `down`, which would detach anonymous volumes, and keeps every container that has
/// a volume.
fn release_networks(
    profiles: &Profiles<'_>,
    hosts: &Hosts,
    compose: &ShellCommand,
) -> Option<Step> {
    let Layout { project, state, .. } = profiles.layout;
    let bridges = profiles.layout.local_bridges();
    let existing = project.services_where(|name, _| state.has_container(name));

    let staying = services_on(hosts, state.here());
    let mut removed = existing.clone();
    removed.retain(|name| {
        profiles.enabled.contains(name) && !staying.contains(name) && !state.mounts_volume(name)
    });

    let mut commands = Vec::new();
    if !bridges.is_empty() && !existing.is_empty() {
        commands.push(format!("{compose} {}", command!("stop {}", existing)));
    }
    if !removed.is_empty() {
        commands.push(format!("{compose} {}", command!("rm -sf {}", removed)));
    }
    if !bridges.is_empty() {
        commands.push(command!("docker network rm {}", bridges).to_string());
    }
    if commands.is_empty() {
        return None;
    }

    let purpose = "retire the present containers, which lose their files outside volumes";
    Some(Step::new(state.here(), purpose, commands.join(" && ")))
}

/// Returns the step that enables the profiles of `host`, and starts its services.
fn start(profiles: &Profiles<'_>, hosts: &Hosts, host: &str, compose: &ShellCommand) -> Step {
    let layout = profiles.layout;
    let services = services_on(hosts, host);
    let selected: BTreeSet<_> =
        services.iter().map(|name| profiles.of(name).remove(0)).collect_tree();
    let compose = compose.clone().option("profile", Vec::from_iter(selected));

    // Recreate the stopped containers, because they still refer to the removed network.
    let left_bridge = host == layout.state.here() && !layout.local_bridges().is_empty();
    let mut line = format!("{compose} {}", command!("up -d").flag("force-recreate", left_bridge));

    // Wait only for the services that other hosts need, because `--wait` fails if a job exits.
    let awaited = Vec::from_iter(services.iter().filter(|name| is_awaited(layout, hosts, name)));
    if !awaited.is_empty() {
        line += &format!(" && {compose} {}", command!("up -d --no-deps --wait {}", awaited));
    }
    Step::new(host, format!("start {}", join_with_and(&services)), line).starting(&services)
}

/// Returns whether another host needs `service` to be healthy.
fn is_awaited(layout: &Layout<'_>, hosts: &Hosts, service: &str) -> bool {
    used_hosts(hosts)
        .into_iter()
        .flat_map(|host| remote_needs(layout.project, hosts, host))
        .any(|(needed, dependency)| needed == service && dependency.condition == "service_healthy")
}

/// Reports the health conditions that the file makes optional.
pub(super) fn waits(profiles: &Profiles<'_>) -> Option<Advice> {
    let mut waiting = BTreeSet::new();
    let mut awaited = BTreeSet::new();
    for &name in &profiles.enabled {
        for (other, dependency) in &profiles.layout.project.services[name].depends_on {
            let is_separate = profiles.group_of(name) != profiles.group_of(other);
            if is_separate && dependency.condition == "service_healthy" {
                waiting.insert(name);
                awaited.insert(other);
            }
        }
    }
    if waiting.is_empty() {
        return None;
    }

    let problem = format!(
        "Compose waits for the health of {} only on the same host, and starts {} even if that \
         fails",
        join_with_and(awaited),
        join_with_and(&waiting)
    );
    let remedy = "run the hosts' commands in order, and stop if one fails or warns";
    Some(Advice::note("required-dependency", &Vec::from_iter(waiting), problem, remedy))
}

/// Reports the services that are disabled by one of the user's own profiles, in two cases: the
/// printed steps stop the service's container and do not start it again, or the service works only
/// on the host of another service.
pub(super) fn own_profiles(profiles: &Profiles<'_>, stops_containers: bool) -> Vec<Advice> {
    let mut advice = Vec::new();
    for (name, service) in profiles.layout.project.services() {
        if profiles.enabled.contains(name) {
            continue;
        }

        let option = command!("--profile {}", service.profiles.first());
        if stops_containers && profiles.layout.state.has_container(name) {
            let problem = format!(
                "the commands stop {name}, and do not start it, because it has its own profile"
            );
            let remedy = format!("add `{option}` before `up` on this host");
            advice.push(Advice::note("shared-profile", &[name], problem, remedy));
        } else if let Some(group) = profiles.group_of(name)
            && let Some(other) = profiles.enabled_in(group).first()
        {
            let problem = format!("{name} works only on the host of {other}");
            let remedy = format!("add `{option}` only to that host's options, also for `run`");
            advice.push(Advice::note("shared-volume", &[name], problem, remedy));
        }
    }
    advice
}
