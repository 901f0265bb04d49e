//! The commands that bring each host to a placement. None of them deletes data. Performs no I/O.

use std::{collections::BTreeSet, path::Path};

use weft_model::{CollectTree as _, command, shell::ShellCommand};

use super::{
    drift::leave_bridges,
    notes::relative,
    placement::Placement,
    volumes::{self, Destination, Stored},
};
use crate::containers::compose::{
    advice::some,
    hosts::Host,
    spread::plan::{Plan, Step, order, services_on},
};

/// A small image with `tar`. A container can read a volume without `sudo`.
const TOOLS: &str = "alpine";
const SET_ASIDE: &str =
    r#"to=$(mktemp -dp /old) && find /data -mindepth 1 -maxdepth 1 -exec mv {} "$to" \;"#;

pub(super) fn introduction(
    placement: &Placement<'_>,
    plan: &Plan,
    written: &str,
    directory: &Path,
) -> Vec<String> {
    let mut lines = match &plan.env {
        None => vec![format!("Wrote {written}. The next Compose command applies them.")],
        Some(line) => vec![
            format!("Wrote {written}."),
            "Put this line in .env. The next Compose command without -f then applies them:".into(),
            format!("  {line}"),
        ],
    };
    let others =
        plan.commands.iter().map(|it| &it.host).filter(|it| **it != placement.hosts[0].name);
    let others = Vec::from_iter(others.collect_tree::<BTreeSet<_>>());
    if !others.is_empty() {
        lines.push(format!("Copy this directory to the same path on {}.", some(&others)));
        let sources =
            placement.record.services.keys().flat_map(|it| volumes::sources(placement.layout, it));
        let data = Vec::from_iter(
            sources.filter_map(|it| relative(it, directory)).collect_tree::<BTreeSet<_>>(),
        );
        lines.extend(
            (!data.is_empty()).then(|| format!("Do not overwrite their data in {}.", some(&data))),
        );
    }
    lines
}

pub(super) fn all(placement: &Placement<'_>, compose: &ShellCommand) -> Vec<Step> {
    let (layout, by_name) = (placement.layout, placement.record.by_name());
    let ordered = order(layout.project, &by_name);
    let position = |host: &Host| ordered.iter().position(|it| *it == host.name);
    let mut hosts = placement.hosts_where(|it| {
        position(it).is_some()
            || !it.part.containers.is_empty()
            || by_name.keys().any(|name| placement.was_on(name, it))
    });
    hosts.sort_by_key(|it| position(it).unwrap_or(usize::MAX));
    let mut all = Vec::new();
    for host in &hosts {
        all.extend(externals(placement, host));
        all.extend(
            leave_bridges(layout, host, compose)
                .map(|it| Step::new(&host.name, "leave the bridge", it)),
        );
    }
    all.extend(copies(placement, compose));
    all.extend(hosts.iter().filter_map(|host| removal(placement, host, compose)));
    for host in hosts {
        let (services, is_stopped) =
            (services_on(&by_name, &host.name), !layout.bridges(host).is_empty());
        let interrupted = services.iter().filter(|name| {
            is_stopped && host.runs(name) || placement.lost(name).iter().any(|it| it.runs(name))
        });
        let profiles: BTreeSet<_> = interrupted
            .filter_map(|it| layout.project.services[*it].profiles.first())
            .collect_tree();
        // A stopped container still refers to the removed network.
        let up = command!("up -d").flag("force-recreate", is_stopped);
        let command =
            format!("{} {up}", compose.clone().option("profile", Vec::from_iter(profiles)));
        all.push(Step::new(&host.name, "apply the placement", command).starting(&services));
    }
    all
}

/// Compose requires every external network and volume on each host.
fn externals(placement: &Placement<'_>, host: &Host) -> Option<Step> {
    let (project, hosts) = (placement.layout.project, &placement.hosts);
    let networks = project
        .networks
        .values()
        .filter(|it| it.external && !host.part.networks.contains_key(&it.name));
    let networks = networks.filter_map(|network| {
        Some(match hosts.iter().find_map(|it| it.part.networks.get(&network.name))?.as_str() {
            "weft" => command!("docker network create -d weft --ipam-driver weft {}", network.name),
            _ => command!("docker network create {}", network.name),
        })
    });
    let volumes =
        project.volumes.values().filter(|it| it.external && !host.part.volumes.contains(&it.name));
    let volumes =
        volumes.filter(|volume| hosts.iter().any(|it| it.part.volumes.contains(&volume.name)));
    let all = networks.chain(volumes.map(|it| command!("docker volume create {}", it.name)));
    let command = Vec::from_iter(all.map(|it| it.to_string())).join(" && ");
    let purpose =
        "create the external networks and volumes (add their options if its services use them)";
    (host.part.docker && !command.is_empty()).then(|| Step::new(&host.name, purpose, command))
}

/// Removes the leaving containers that a plain `up` would skip, or whose address the new ones need.
fn removal(placement: &Placement<'_>, host: &Host, compose: &ShellCommand) -> Option<Step> {
    let project = placement.layout.project;
    let fixed = Vec::from_iter(
        project.networks.keys().flat_map(|it| project.fixed_addresses(it)).map(|it| it.0),
    );
    let names = project
        .services()
        .filter(|(name, it)| !it.profiles.is_empty() || fixed.contains(name))
        .map(|it| it.0);
    let names = Vec::from_iter(
        names.filter(|it| host.has_run(it) && !placement.record.places(it, host.id)),
    );
    let command = format!("{compose} {}", command!("rm -sf {}", names));
    (!names.is_empty()).then(|| Step::new(&host.name, format!("remove {}", some(&names)), command))
}

fn copies(placement: &Placement<'_>, compose: &ShellCommand) -> Vec<Step> {
    let (mut all, mut done) = (Vec::new(), BTreeSet::new());
    for group in placement.groups.iter().filter(|it| it.iter().any(|it| placement.is_named(it))) {
        for (from, to) in routes(placement, group) {
            let stored = group.iter().flat_map(|name| {
                volumes::stored(placement.layout, name, from).into_iter().map(move |it| (*name, it))
            });
            let mut stored = Vec::from_iter(stored.filter(|it| done.insert((it.1.source, to.id))));
            // A directory's copy includes its subdirectories.
            let sources = Vec::from_iter(stored.iter().map(|it| it.1.source));
            stored.retain(|(_, own)| {
                !sources.iter().any(|it| *it != own.source && Path::new(own.source).starts_with(it))
            });
            let is_needed = |name: &&str| {
                placement.layout.project.services[*name].profiles.is_empty()
                    || stored.iter().any(|it| it.0 == *name)
            };
            let names = Vec::from_iter(group.iter().copied().filter(is_needed));
            let create = format!("{compose} {}", command!("up --no-start --no-deps {}", names));
            all.extend((!stored.is_empty()).then(|| {
                Step::new(&to.name, format!("create the volumes of {}", some(&names)), create)
            }));
            all.extend(stored.iter().flat_map(|(name, it)| copy(placement, name, it, [from, to])));
        }
    }
    all
}

/// Pairs each new host of a group with an old one. The last placement may not have been applied, so
/// containers outrank it.
fn routes<'a>(placement: &Placement<'a>, group: &BTreeSet<&str>) -> Vec<(&'a Host, &'a Host)> {
    let has_run = |host: &Host| group.iter().any(|it| host.has_run(it));
    let was_on = |host: &Host| group.iter().any(|it| placement.was_on(it, host));
    let is_placed = |host: &Host| group.iter().any(|it| placement.record.places(it, host.id));
    let rank = |host: &Host| (has_run(host), was_on(host));
    let best = placement.hosts.iter().map(|it| rank(it)).max().unwrap_or_default();
    let old = placement.hosts_where(|it| !is_placed(it) && rank(it) == best);
    let new = placement.hosts_where(|it| is_placed(it) && rank(it) < best);
    old.into_iter().cycle().zip(new).collect()
}

fn copy(
    placement: &Placement<'_>,
    name: &str,
    stored: &Stored<'_>,
    [from, to]: [&Host; 2],
) -> Vec<Step> {
    let (project, here, mut all) = (placement.layout.project, placement.hosts[0], Vec::new());
    let (mount, path, label) = match stored.destination {
        Destination::Volume(own) | Destination::Directory(own) => {
            // Files of an earlier stay would corrupt a database.
            if to.part.volumes.contains(own)
                || matches!(stored.destination, Destination::Directory(_))
            {
                let old = format!("{}_replaced", project.name);
                let command = command!(
                    "docker run --rm -v {}:/data -v {}:/old {} sh -c {}",
                    own,
                    old,
                    TOOLS,
                    SET_ASIDE
                );
                all.push(Step::new(
                    &to.name,
                    format!("move any older content of {own} to the volume {old}"),
                    command,
                ));
            }
            (command!("-v {}:/data", own), "/data", own)
        }
        Destination::Anonymous(replica, path) => {
            let container = project.services[name].container_name.clone();
            let container =
                container.unwrap_or_else(|| format!("{}-{name}-{replica}", project.name));
            (command!("--volumes-from {}", container), path, path)
        }
    };
    let on = |host: &Host, line: String| {
        if host.id == here.id { line } else { command!("ssh {} {}", host.name, line).to_string() }
    };
    // A log driver would store the whole archive.
    let read = command!(
        "docker run --rm --log-driver none -v {}:/data:ro {} tar -cC /data .",
        stored.source,
        TOOLS
    );
    let write = format!(
        "docker run --rm -i {mount} {}",
        command!("{} tar -xC {} --numeric-owner", TOOLS, path)
    );
    let purpose = format!("copy {label} of {name} from {} to {}", from.name, to.name);
    all.push(Step::new(
        &here.name,
        purpose,
        format!("{} | {}", on(from, read.to_string()), on(to, write)),
    ));
    all
}
