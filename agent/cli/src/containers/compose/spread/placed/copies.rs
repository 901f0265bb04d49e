//! The commands that copy the data of a moved service. Performs no I/O.

use std::{collections::BTreeSet, path::Path};

use weft_model::{
    command,
    shell::{ShellCommand, quote},
};

use super::{
    placement::Placement,
    volumes::{self, Destination, Stored},
};
use crate::containers::compose::{advice::join_with_and, hosts::Host, spread::plan::Step};

/// A small image with `tar`. A container can read a volume without `sudo`.
const TOOLS: &str = "alpine";

/// The data of a group of services on its way to one host.
pub(super) struct Transfer<'a> {
    pub(super) group: &'a BTreeSet<&'a str>,
    pub(super) from: &'a Host,
    pub(super) to: &'a Host,
    /// Each item has a service that mounts it.
    pub(super) items: Vec<(&'a str, Stored<'a>)>,
}

pub(super) fn transfers<'a>(placement: &'a Placement<'a>) -> Vec<Transfer<'a>> {
    let (mut all, mut done) = (Vec::new(), BTreeSet::new());
    for group in &placement.groups {
        for (from, to) in routes(placement, group) {
            let items = group.iter().flat_map(|name| {
                volumes::stored(placement.layout, name, from).into_iter().map(move |it| (*name, it))
            });
            let mut items = Vec::from_iter(items.filter(|it| done.insert((it.1.source, to.id))));
            // A directory's copy includes everything below it.
            let sources = Vec::from_iter(items.iter().map(|it| it.1.source));
            items.retain(|(_, own)| {
                !sources.iter().any(|it| *it != own.source && Path::new(own.source).starts_with(it))
            });
            // A service that only reads a volume may have brought it along already.
            let running = to.part.containers.iter().filter(|it| it.is_running());
            let in_use = Vec::from_iter(running.flat_map(|it| it.mounts.values()));
            items.retain(|(_, own)| in_use.iter().all(|it| *it != own.source));
            all.extend((!items.is_empty()).then_some(Transfer { group, from, to, items }));
        }
    }
    all
}

pub(super) fn steps(
    placement: &Placement<'_>,
    compose: &ShellCommand,
    directory: &Path,
) -> Vec<Step> {
    let (project, mut all) = (placement.layout.project, Vec::new());
    for transfer in transfers(placement) {
        let (own, others): (Vec<_>, Vec<_>) =
            transfer.items.iter().partition(|(_, it)| match it.destination {
                Destination::Volume(name) => {
                    project.volumes.values().any(|it| it.name == name && !it.external)
                }
                Destination::Directory(path) | Destination::File(path) => {
                    Path::new(path).parent().is_some_and(|it| it.starts_with(directory))
                }
                Destination::Anonymous(..) => true,
            });
        all.extend(others.iter().flat_map(|it| copy(placement, &transfer, it, false)));
        let is_needed = |name: &&str| {
            project.services[*name].profiles.is_empty() || own.iter().any(|it| it.0 == *name)
        };
        let names = Vec::from_iter(transfer.group.iter().copied().filter(is_needed));
        if own.iter().any(|it| !it.1.source.starts_with('/')) {
            let create = format!("{compose} {}", command!("up --no-start --no-deps {}", names));
            all.push(Step::new(
                &transfer.to.name,
                format!("create the volumes of {}", join_with_and(&names)),
                create,
            ));
        }
        all.extend(own.iter().flat_map(|it| copy(placement, &transfer, it, true)));
    }
    all
}

/// Pairs each new host of a group with an old one. The last placement may not have been applied, so
/// containers outrank it. A host that has run the group keeps its own data.
fn routes<'a>(placement: &Placement<'a>, group: &BTreeSet<&str>) -> Vec<(&'a Host, &'a Host)> {
    let (layout, is_named) = (placement.layout, group.iter().any(|it| placement.is_named(it)));
    let has_run = |host: &Host| group.iter().any(|it| host.has_run(it));
    let was_on = |host: &Host| {
        group
            .iter()
            .any(|it| placement.was_on(it, host) && !volumes::stored(layout, it, host).is_empty())
    };
    let is_filled = |host: &Host| group.iter().any(|it| volumes::is_filled(layout, it, host));
    let is_placed = |host: &Host| group.iter().any(|it| placement.record.places(it, host.id));
    // Earlier moves leave outdated volumes behind.
    let is_sole = is_named && placement.hosts_where(is_filled).len() == 1;
    let rank = |host: &Host| (has_run(host), was_on(host), is_sole && is_filled(host));
    let best = placement.hosts.iter().map(|it| rank(it)).max().unwrap_or_default();
    let old = placement.hosts_where(|it| !is_placed(it) && rank(it) == best);
    let new = placement.hosts_where(|it| {
        is_placed(it)
            && rank(it) < best
            && !has_run(it)
            && (is_named || it.part.docker && !is_filled(it))
    });
    old.into_iter().cycle().zip(new).collect()
}

/// If the destination `is_own`, it belongs only to the project.
fn copy(
    placement: &Placement<'_>,
    transfer: &Transfer<'_>,
    (name, stored): &(&str, Stored<'_>),
    is_own: bool,
) -> Vec<Step> {
    let (project, here, mut all) = (placement.layout.project, placement.hosts[0], Vec::new());
    let Transfer { from, to, .. } = transfer;
    // A mounted file cannot be replaced, so the commands mount its directory.
    let is_file = matches!(stored.destination, Destination::File(_));
    let split = |path: &str| match path.rsplit_once('/').filter(|_| is_file) {
        Some((parent, file)) => (format!("{parent}/"), file.to_owned()),
        None => (path.to_owned(), ".".into()),
    };
    let (source, member) = split(stored.source);
    // A volume with a device is a path of the host.
    let is_own = is_own
        && !project
            .volumes
            .values()
            .any(|it| it.name == source && it.driver_opts.contains_key("device"));
    let (mount, path, label) = match stored.destination {
        Destination::Volume(own) | Destination::Directory(own) | Destination::File(own) => {
            // Files of an earlier stay would corrupt a database.
            if is_own && (own.starts_with('/') || volumes::has_content(to, own)) {
                let old = format!("{}_replaced", project.name);
                let only =
                    if is_file { format!(" -name {}", quote(&member)) } else { String::new() };
                let script = format!(
                    r#"to=$(mktemp -dp /old) && find /data -mindepth 1 -maxdepth 1{only} -exec mv {{}} "$to" \;"#
                );
                let command = command!(
                    "docker run --rm -v {}:/data -v {}:/old {} sh -c {}",
                    split(own).0,
                    old,
                    TOOLS,
                    script
                );
                all.push(Step::new(
                    &to.name,
                    format!("move any older content of {own} to the volume {old}"),
                    command,
                ));
            }
            (command!("-v {}:/data", split(own).0), "/data", own)
        }
        Destination::Anonymous(replica, path) => {
            let container = project.services[*name].container_name.clone();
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
        "docker run --rm --log-driver none -v {}:/data:ro {} tar -cC /data {}",
        source,
        TOOLS,
        member
    );
    let (options, limit) =
        if is_own { ("-xC", "") } else { ("-xkC", " (move any older copy away first)") };
    let write = format!(
        "docker run --rm -i {mount} {}",
        command!("{} tar {} {} --numeric-owner", TOOLS, options, path)
    );
    let purpose = format!("copy {label} of {name} from {} to {}{limit}", from.name, to.name);
    all.push(Step::new(
        &here.name,
        purpose,
        format!("{} | {}", on(from, read.to_string()), on(to, write)),
    ));
    all
}
