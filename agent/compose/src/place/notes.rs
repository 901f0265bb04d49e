//! Describes the effects of a new placement. Performs no I/O.

use std::{collections::BTreeSet, path::Path};

use weft_host::container::labels::is_replicated;
use weft_terminal::output::join_with_and;

use super::{
    host_resources::{self, calls_host},
    installation,
    placement::Placement,
    volumes,
};
use crate::{
    read::hosts::{Readiness, join_names},
    review::advice::{Advice, Relevance},
};

pub(crate) fn all(placement: &Placement<'_>, directory: &Path) -> Vec<Advice> {
    let project = placement.layout.project;
    let mut advice = unnamed_duplicates(placement);

    for group in &placement.groups {
        advice.extend(followers(placement, group));
    }
    for name in
        project.services_where(|name, _| placement.is_moved(name) && !placement.is_dormant(name))
    {
        advice.extend(duplicate(placement, name));
        advice.extend(resources(placement, name, directory));
        advice.extend(ports(placement, name));
        advice.extend(own_profile(placement, name));
    }
    for name in project.service_names() {
        advice.extend(separated_dormant(placement, name));
        advice.extend(lost_sight(placement, name));
        advice.extend(taken_ports(placement, name));
    }

    advice.extend(remote_conditions(placement));
    advice.extend(other_hosts(placement));
    advice
}

/// Reports which containers the first `up` with the override recreates. `changed` lists the
/// services whose settings differ. Returns `None` if the project has no containers yet.
pub(crate) fn recreated(placement: &Placement<'_>, changed: &[&str]) -> Option<Advice> {
    if !placement.hosts.iter().any(|host| host.has_containers()) {
        return None;
    }

    // Compose recreates a container that stays on its host if it leaves a bridge network, lacks a
    // weft network, or gets other settings. `places` has one phrase per host for the message.
    let layout = placement.layout;
    let mut services = BTreeSet::new();
    let mut places = Vec::new();
    for host in &placement.hosts {
        let mut containers = BTreeSet::new();
        for container in &host.part.containers {
            let service = container.service.as_str();
            let is_outdated = layout.is_on_bridge(host)
                || layout.lacks_network(service, host)
                || changed.contains(&service);
            if is_outdated && placement.record.places(service, host.id) {
                services.insert(service);
                containers.insert(&container.name);
            }
        }
        if !containers.is_empty() {
            places.push(format!("{} on {}", join_with_and(containers), host.name));
        }
    }

    if places.is_empty() {
        let problem = "Compose recreates no container for the override".into();
        let remedy = "use plain Compose commands from now on";
        return Some(Advice::note("stateful-service", &[], problem, remedy));
    }

    let problem = format!("Compose recreates {}", places.join(", and "));
    let remedy = "they keep their volumes, so save only the files outside those";
    Some(Advice::note(
        "stateful-service",
        &services.into_iter().collect::<Vec<_>>(),
        problem,
        remedy,
    ))
}

/// Reports the services that get separate data on several hosts only because they must run with a
/// service named in `--place`.
pub(crate) fn unnamed_duplicates(placement: &Placement<'_>) -> Vec<Advice> {
    let mut advice = Vec::new();
    for group in &placement.groups {
        for &name in group.iter().filter(|name| is_unnamed_duplicate(placement, name)) {
            let hosts = placement.record.hosts_of(name);
            let problem = format!(
                "you did not name {name}, but it gets separate data on each of {}, because {}",
                join_with_and(&hosts),
                placement.layout.reasons(group)
            );
            let remedy = format!(
                "name one host, or {}. If separate data is intended, add --place {name}={}",
                placement.layout.separation(group),
                hosts.join(",")
            );
            advice.push(Advice::note("stateful-service", &[name], problem, remedy));
        }
    }
    advice
}

/// Returns whether a service that the operator has not named gets more hosts, each with separate
/// data.
fn is_unnamed_duplicate(placement: &Placement<'_>, name: &str) -> bool {
    let copies_before = placement.before.get(name).map_or(0, BTreeSet::len);
    placement.record.services[name].len() > copies_before
        && splits_data(placement, name)
        && !placement.requests.contains_key(name)
        && !placement.is_dormant(name)
}

/// Reports a dormant service that cannot follow all of the services which it is tied to.
fn separated_dormant(placement: &Placement<'_>, name: &str) -> Option<Advice> {
    if !placement.is_dormant(name) {
        return None;
    }
    let hosts = &placement.record.services;
    let anchor =
        placement.anchors(name).into_iter().find(|anchor| hosts[*anchor] != hosts[name])?;

    let pair = BTreeSet::from([name, anchor]);
    let problem = format!(
        "{name} has other hosts than {anchor}, so it will not work once you enable its profile, \
         because {}",
        placement.layout.reasons(&pair)
    );
    let remedy = format!(
        "before you start it, move them together with --place {name}={}, or {}",
        placement.record.hosts_of(anchor).join(","),
        placement.layout.separation(&pair)
    );
    Some(Advice::note("shared-volume", &[name, anchor], problem, remedy))
}

/// Reports a group in which a service moves although the operator did not name it.
fn followers(placement: &Placement<'_>, group: &BTreeSet<&str>) -> Option<Advice> {
    let has_follower = group
        .iter()
        .any(|name| placement.is_moved(name) && !placement.requests.contains_key(*name));
    if group.len() == 1 || !has_follower {
        return None;
    }

    let reasons = placement.layout.reasons(group);
    let problem = format!("{} move together, because {reasons}", join_with_and(group));
    let remedy = format!("to separate them, {}", placement.layout.separation(group));
    Some(Advice::note("shared-volume", &group.iter().copied().collect::<Vec<_>>(), problem, remedy))
}

/// Reports a service that has separate data on several hosts, unless [`unnamed_duplicates`] reports
/// it.
fn duplicate(placement: &Placement<'_>, name: &str) -> Option<Advice> {
    if !splits_data(placement, name) || is_unnamed_duplicate(placement, name) {
        return None;
    }

    let hosts = join_with_and(placement.record.hosts_of(name));
    let problem =
        format!("{name} has separate data on each of {hosts}, and its clients reach any of them");
    let remedy =
        "name one host, or label the service `weft.replicated: \"true\"` if that is intended";
    Some(Advice::note("stateful-service", &[name], problem, remedy).relevant(Relevance::Never))
}

/// Returns whether a service with data is placed on several hosts without being labelled as
/// replicated.
pub(crate) fn splits_data(placement: &Placement<'_>, name: &str) -> bool {
    placement.record.services[name].len() > 1
        && volumes::has_data(placement.layout, name)
        && !is_replicated(&placement.layout.project.services[name].labels)
}

/// Reports a moved service that has a profile and was stopped on its old host. It does not start
/// on its new host, because it may be a job that has finished.
fn own_profile(placement: &Placement<'_>, name: &str) -> Option<Advice> {
    let profile = placement.layout.project.services[name].profiles.first()?;
    if !placement.lost(name).iter().any(|host| host.has_run(name) && !host.runs(name)) {
        return None;
    }

    let problem = format!("{name} starts only if its profile is enabled");
    let remedy = format!("to start it, add `--profile {profile}` before `up` on its new host");
    Some(Advice::note("shared-profile", &[name], problem, remedy))
}

/// Reports the host resources that a moved service needs on its new hosts.
fn resources(placement: &Placement<'_>, name: &str, directory: &Path) -> Option<Advice> {
    let resources = host_resources::describe(placement.layout, name, directory);
    let new_hosts = placement.gained(name);
    if resources.is_empty() || new_hosts.is_empty() {
        return None;
    }

    let problem = format!("{name} depends on its host for {}", join_with_and(resources));
    let remedy = format!(
        "provide the same on {}. A copy does not follow later changes",
        join_names(&new_hosts)
    );
    Some(Advice::note("writable-config", &[name], problem, remedy))
}

/// Reports a moved service's ports, unless it runs on every host.
fn ports(placement: &Placement<'_>, name: &str) -> Option<Advice> {
    let service = &placement.layout.project.services[name];
    let mut ports = Vec::new();
    for port in &service.ports {
        ports.push(match port.address() {
            Some(_) => format!("{}:{}", port.host_ip, port.mapping()),
            None => port.mapping(),
        });
    }
    if service.uses_host_network() {
        ports.push("its ports".into());
    }

    let is_everywhere = placement.hosts.iter().all(|host| placement.record.places(name, host.id));
    if ports.is_empty() || is_everywhere {
        return None;
    }

    let hosts = join_with_and(placement.record.hosts_of(name));
    let problem = format!("{name} will publish {} only on {hosts}", join_with_and(ports));
    let remedy = "point its clients, proxies and DNS records there";
    // The service's clients keep their host, unless it leaves one.
    let leaves = placement.lost(name).iter().any(|host| host.has_run(name));
    let relevance = if leaves { Relevance::Always } else { Relevance::Never };
    Some(Advice::note("published-port", &[name], problem, remedy).relevant(relevance))
}

/// Reports a service's ports that another container already publishes on a host where it will
/// start.
fn taken_ports(placement: &Placement<'_>, name: &str) -> Vec<Advice> {
    let service = &placement.layout.project.services[name];
    let starting_hosts = placement.hosts_where(|host| {
        service.profiles.is_empty() && placement.record.places(name, host.id) && !host.runs(name)
    });

    let mut advice = Vec::new();
    for host in starting_hosts {
        for port in &service.ports {
            let Some(published) = &port.published else { continue };
            let host_port = format!("{published}/{}", port.protocol);
            if host.part.taken_ports.contains(&host_port) {
                let problem = format!(
                    "{name} cannot start on {}, where another container publishes {host_port}",
                    host.name
                );
                let remedy = "change the port, or name another host";
                advice.push(Advice::problem("published-port", &[name], problem, remedy));
            }
        }
    }
    advice
}

/// Reports the services that `name` can no longer reach through Docker's socket, the host's
/// network or `host-gateway`.
fn lost_sight(placement: &Placement<'_>, name: &str) -> Option<Advice> {
    let project = placement.layout.project;
    let lost = project.services_where(|other, _| loses_sight_of(placement, name, other));
    if lost.is_empty() {
        return None;
    }

    let uses_socket = project.services[name].has_engine_socket();
    let id = if uses_socket { "docker-socket" } else { "network-mode" };
    let others = join_with_and(&lost);
    let problem = if uses_socket || project.services[name].uses_host_network() {
        let means = if uses_socket { "Docker's socket" } else { "its host's network" };
        format!("{name} uses {means}, so it loses sight of {others} on other hosts")
    } else {
        format!(
            "{name} has `host-gateway`, which does not lead to the ports of {others} on other hosts"
        )
    };
    let services = [&[name], &lost[..]].concat();
    // A user of the socket that shares no network with them is unlikely to need them.
    let networks = &project.services[name].networks;
    let shares_network = |other: &&str| {
        project.services[*other].networks.keys().any(|key| networks.contains_key(key))
    };
    let is_unrelated = uses_socket && !networks.is_empty() && !lost.iter().any(shares_network);
    let relevance = if is_unrelated { Relevance::Never } else { Relevance::Always };
    Some(
        Advice::note(id, &services, problem, "if it needs them, place them on the same host")
            .relevant(relevance),
    )
}

/// Returns whether `name` could reach `other` through their host, and a move now separates them.
fn loses_sight_of(placement: &Placement<'_>, name: &str, other: &str) -> bool {
    let services = &placement.layout.project.services;
    let observer = &services[name];
    // A user of Docker's socket expects to see every replica, so any difference in hosts counts.
    if observer.has_engine_socket() {
        return is_separated(placement, name, other) || is_separated(placement, other, name);
    }

    let listens_on_host = !services[other].ports.is_empty() || services[other].uses_host_network();
    let was_visible = observer.uses_host_network() || (calls_host(observer) && listens_on_host);
    was_visible && is_separated(placement, name, other)
}

/// Reports the conditions in `depends_on` that now cross hosts.
fn remote_conditions(placement: &Placement<'_>) -> Option<Advice> {
    let mut waiting = BTreeSet::new();
    let mut awaited = BTreeSet::new();
    for (name, service) in placement.layout.project.services() {
        for (other, dependency) in &service.depends_on {
            if dependency.condition != "service_started" && is_separated(placement, name, other) {
                waiting.insert(name);
                awaited.insert(other);
            }
        }
    }
    if waiting.is_empty() {
        return None;
    }

    let problem = format!(
        "Compose starts {} without waiting for {} on another host",
        join_with_and(&waiting),
        join_with_and(awaited)
    );
    let remedy = "start the hosts in order, and set `restart` for a service that does not retry";
    // A deployment does wait.
    let advice = Advice::note(
        "required-dependency",
        &waiting.into_iter().collect::<Vec<_>>(),
        problem,
        remedy,
    );
    Some(advice.relevant(Relevance::Never))
}

/// Reports the hosts with a separate installation, and the project's hosts that are unreachable.
fn other_hosts(placement: &Placement<'_>) -> Vec<Advice> {
    let mut advice = Vec::new();
    if !placement.foreign.is_empty() {
        let problem = installation::problem(placement.layout, &placement.foreign);
        advice.push(Advice::note("name-taken", &[], problem, "do not copy these files there"));
    }

    let unchecked = placement.hosts_where(|host| {
        host.readiness == Readiness::Unreachable && placement.record.hosts.contains_key(&host.id)
    });
    if !unchecked.is_empty() {
        let problem = format!(
            "the containers on {} are not checked, because weft or Docker does not respond there",
            join_names(&unchecked)
        );
        advice.push(Advice::note("unsupported", &[], problem, "repeat this command when it does"));
    }
    advice
}

/// Returns whether a move leaves `name` on a host without `other`.
fn is_separated(placement: &Placement<'_>, name: &str, other: &str) -> bool {
    let placed = &placement.record.services;
    let Some(their_hosts) = placed.get(other) else { return false };
    (placement.is_moved(name) || placement.is_moved(other)) && !placed[name].is_subset(their_hosts)
}
