//! The commands that bring each host to a placement. None of them deletes data. Performs no I/O.

use std::collections::BTreeSet;

use weft_model::{command, shell::ShellCommand};

use super::plan::Step;
use crate::{
    common::output::join_with_and,
    compose::{
        place::{drift::leave_bridges, order::order, placement::Placement},
        read::hosts::Host,
    },
};

/// Returns the steps that apply a placement which moves no data.
pub(crate) fn all(placement: &Placement<'_>, compose: &ShellCommand) -> Vec<Step> {
    let hosts = hosts_in_order(placement);

    let mut steps = Vec::new();
    steps.extend(hosts.iter().flat_map(|host| preparation(placement, host, compose)));
    steps.extend(hosts.iter().filter_map(|host| removal(placement, host, compose)));
    steps.extend(hosts.iter().flat_map(|host| start(placement, host, compose)));
    steps
}

/// Adds the `--place` options to a `weft compose deploy` command. It names the `moving` services
/// too, because a deployment moves only the data of named services.
pub(crate) fn with_places(
    deploy: ShellCommand,
    placement: &Placement<'_>,
    moving: &[&str],
) -> ShellCommand {
    let requested = placement.requests.keys().map(String::as_str);
    let unnamed = moving.iter().copied().filter(|service| !placement.is_named(service));

    let mut places = Vec::new();
    for service in requested.chain(unnamed) {
        places.push(format!("{service}={}", placement.record.hosts_of(service).join(",")));
    }
    deploy.option("place", places)
}

/// Returns the hosts that will run services, in the order of their dependencies, followed by the
/// hosts that only lose services.
pub(crate) fn hosts_in_order<'a>(placement: &Placement<'a>) -> Vec<&'a Host> {
    let by_name = placement.record.by_name();
    let ordered = order(placement.layout.project, &by_name);

    let mut hosts = placement.hosts_where(|host| {
        ordered.contains(&host.name.as_str())
            || host.has_containers()
            || by_name.keys().any(|service| placement.was_on(service, host))
    });
    hosts.sort_by_key(|host| {
        ordered.iter().position(|name| *name == host.name).unwrap_or(usize::MAX)
    });
    hosts
}

/// Returns the steps after which Compose can create the project's networks on `host`.
pub(crate) fn preparation(
    placement: &Placement<'_>,
    host: &Host,
    compose: &ShellCommand,
) -> Vec<Step> {
    let mut steps = Vec::new();

    let creations: Vec<_> = externals(placement, host)
        .iter()
        .map(|arguments| command!("docker {}", arguments).to_string())
        .collect();
    if !creations.is_empty() {
        let purpose =
            "create the external networks and volumes (add their options if its services use them)";
        steps.push(Step::new(&host.name, purpose, creations.join(" && ")));
    }

    if let Some(leave) = leave_bridges(placement.layout, host, compose) {
        steps.push(Step::new(&host.name, "leave the bridge", leave));
    }
    steps
}

/// Returns the arguments of `docker` that create each external network and volume that only other
/// hosts have. Compose requires them all, even on a host whose services do not use them.
pub(crate) fn externals<'a>(placement: &Placement<'a>, host: &Host) -> Vec<Vec<&'a str>> {
    if !host.part.docker {
        return Vec::new();
    }
    let project = placement.layout.project;
    let mut commands = Vec::new();

    for network in project.networks.values() {
        let name = network.name.as_str();
        if !network.external || host.driver_of(name).is_some() {
            continue;
        }
        match placement.hosts.iter().find_map(|other| other.driver_of(name)) {
            Some("weft") => {
                commands.push(vec![
                    "network",
                    "create",
                    "-d",
                    "weft",
                    "--ipam-driver",
                    "weft",
                    name,
                ]);
            }
            Some(_) => commands.push(vec!["network", "create", name]),
            None => {}
        }
    }

    for volume in project.volumes.values().filter(|volume| volume.external) {
        let exists = placement.hosts.iter().any(|other| other.part.volumes.contains(&volume.name));
        if exists && !host.part.volumes.contains(&volume.name) {
            commands.push(vec!["volume", "create", &volume.name]);
        }
    }
    commands
}

/// Returns the step that removes some leaving containers from `host` early: those with a profile,
/// which a plain `up` would skip, and those with a fixed address, which their replacements need.
/// Returns `None` if there are none.
pub(crate) fn removal(
    placement: &Placement<'_>,
    host: &Host,
    compose: &ShellCommand,
) -> Option<Step> {
    let names = placement.layout.project.services_where(|name, service| {
        let is_leaving = host.has_run(name) && !placement.record.places(name, host.id);
        is_leaving && (!service.profiles.is_empty() || service.has_fixed_address())
    });
    if names.is_empty() {
        return None;
    }

    let remove = format!("{compose} {}", command!("rm -sf {}", names));
    Some(Step::new(&host.name, format!("remove {}", join_with_and(names)), remove))
}

/// Returns the steps that start the host's services on their weft networks.
///
/// The main step is `docker compose up -d`. Existing containers must be recreated to join a weft
/// network: all of them if the project used a Docker bridge on this host, and otherwise only those
/// that lack the network.
pub(crate) fn start(placement: &Placement<'_>, host: &Host, compose: &ShellCommand) -> Vec<Step> {
    let layout = placement.layout;
    let services = layout.project.services_where(|name, _| placement.record.places(name, host.id));
    let left_bridge = layout.is_on_bridge(host);
    let mut steps = Vec::new();

    // Recreate the containers that lack a weft network. A host that leaves a bridge skips this,
    // because all of its containers are recreated below.
    let detached = Vec::from_iter(services.iter().filter(|name| layout.lacks_network(name, host)));
    if !left_bridge && !detached.is_empty() {
        let recreate = command!("up -d --no-deps --force-recreate {}", detached);
        steps.push(Step::new(&host.name, "join the network", format!("{compose} {recreate}")));
    }

    // Enable the profiles of the services that the earlier steps have stopped. `up` then starts
    // those services, and all services without a profile.
    let profiles = interrupted_profiles(placement, host, &services);
    let (enabled, mut disabled): (Vec<_>, Vec<_>) = services.into_iter().partition(|name| {
        let required = &layout.project.services[*name].profiles;
        required.is_empty() || required.iter().any(|profile| profiles.contains(profile))
    });

    // After a bridge, force the recreation, because the containers still refer to that network.
    let up = command!("up -d").flag("force-recreate", left_bridge);
    let apply = format!("{} {up}", compose.clone().option("profile", Vec::from_iter(profiles)));
    steps.push(Step::new(&host.name, "apply the placement", apply).starting(&enabled));

    // `up` skips the services whose profiles are disabled, so recreate their containers separately.
    disabled.retain(|name| host.containers_of(name).next().is_some());
    if left_bridge && !disabled.is_empty() {
        let recreate = command!("up --no-start --no-deps --force-recreate {}", disabled);
        let purpose = "reconnect the stopped containers";
        steps.push(Step::new(&host.name, purpose, format!("{compose} {recreate}")));
    }
    steps
}

/// Returns the profiles to enable, so that `up` restarts those `services` that an earlier step
/// stops on `host` or on their old host.
fn interrupted_profiles<'a>(
    placement: &Placement<'a>,
    host: &Host,
    services: &[&str],
) -> BTreeSet<&'a String> {
    let mut profiles = BTreeSet::new();
    for &name in services {
        let stops_here = placement.layout.is_on_bridge(host) && host.runs(name);
        let stops_elsewhere = placement.lost(name).iter().any(|former| former.runs(name));
        if stops_here || stops_elsewhere {
            profiles.extend(placement.layout.project.services[name].profiles.first());
        }
    }
    profiles
}
