//! The printed commands that copy the data of a moved service. Performs no I/O.
//!
//! Each copy pipes `tar` between two containers, which can read any volume without `sudo`.

use std::{collections::BTreeSet, path::Path};

use weft_model::{
    command,
    shell::{ShellCommand, quote},
};

use super::{
    holders::{Group, Item, Route},
    plan::Step,
};
use crate::{
    common::output::join_with_and,
    compose::{
        place::{
            placement::Placement,
            volumes::{self, Destination, Stored},
        },
        read::{hosts::Host, project::Project},
    },
};

/// A small image with `tar`.
const TOOLS: &str = "alpine";
/// An empty file that shows whether two hosts mount the same directory.
const MARKER: &str = "/data/.weft-marker";

/// A planned copy of a service group's data from one host to another.
pub(super) struct Transfer<'a> {
    pub(super) group: Group<'a>,
    pub(super) from: &'a Host,
    pub(super) to: &'a Host,
    pub(super) items: Vec<Item<'a>>,
    /// The settings and logs outside the project that are not copied, because the new host may have
    /// its own.
    pub(super) skipped: Vec<Item<'a>>,
}

/// Lists the data to copy for each group and each of its new hosts.
pub(super) fn transfers<'a>(placement: &'a Placement<'a>, directory: &Path) -> Vec<Transfer<'a>> {
    let mut transfers = Vec::new();
    let mut planned = BTreeSet::new();

    for group in Group::all(placement) {
        for Route { from, to } in group.routes() {
            let mut transfer = Transfer { group, from, to, items: Vec::new(), skipped: Vec::new() };
            for item in group.items_on(from) {
                // Several groups can read one volume. Skip it if another group's transfer already
                // copies it to that host, or if it is in use there.
                let is_in_use = to.users_of(item.stored.source).any(|user| user.is_running());
                let is_new = planned.insert((item.stored.source, to.id));
                if is_new && !is_in_use {
                    transfer.add(item, directory);
                }
            }
            transfers.push(transfer);
        }
    }
    transfers
}

/// Returns the steps that stop the remaining writers and copy the data.
pub(super) fn steps(
    placement: &Placement<'_>,
    compose: &ShellCommand,
    directory: &Path,
) -> Vec<Step> {
    let project = placement.layout.project;
    let mut steps = Vec::new();

    for transfer in transfers(placement, directory) {
        steps.extend(transfer.stop_users());

        // Copy paths and external volumes first. Creating the containers could fill them from the
        // image, or put a directory in the place of a file.
        let (created_by_compose, independent): (Vec<_>, Vec<_>) =
            transfer.items.iter().partition(|item| is_created_by_compose(project, &item.stored));
        steps.extend(independent.iter().map(|item| transfer.copy(item, directory)));
        if !created_by_compose.is_empty() {
            steps.push(transfer.create_volumes(compose));
            steps.extend(created_by_compose.iter().map(|item| transfer.copy(item, directory)));
        }
    }
    steps
}

/// Returns the command that removes the group's containers from `host`, and moves its data there to
/// the [`aside_volume`]. Afterwards, that copy can no longer be mistaken for the current data.
pub(super) fn give_up(group: Group<'_>, host: &Host) -> String {
    let mut commands = Vec::new();

    let containers = group.services.iter().flat_map(|name| host.containers_of(name));
    let names = Vec::from_iter(containers.map(|container| &container.name));
    if !names.is_empty() {
        commands.push(command!("docker rm {}", names).to_string());
    }

    for item in group.items_on(host).iter().filter(|item| item.stored.is_essential) {
        let place = Place::source_of(&item.stored);
        let options = format!("{} {}", place.mount(), aside_mount(group.placement.layout.project));
        commands.push(run_script(&options, &place.set_aside()));
    }
    commands.join(" && ")
}

/// Returns the name of the volume that receives replaced content.
pub(super) fn aside_volume(project: &Project) -> String {
    format!("{}_replaced", project.name)
}

impl<'a> Transfer<'a> {
    /// Adds an item to the transfer. Settings and logs outside the project are skipped, unless
    /// their path on the new host is known to be empty.
    fn add(&mut self, item: Item<'a>, directory: &Path) {
        let layout = self.group.placement.layout;
        let is_free = volumes::is_path_filled(layout, self.to, item.stored.source) == Some(false);
        if item.stored.is_essential || item.stored.is_own(layout.project, directory) || is_free {
            self.items.push(item);
        } else {
            self.skipped.push(item);
        }
    }

    fn project(&self) -> &'a Project {
        self.group.placement.layout.project
    }

    /// Returns the step that stops the group's containers which still use the items, or `None` if
    /// there are none. These containers write only settings or logs. A service with real data
    /// cannot be running here, because `guards::check_copies` refuses the placement until it stops.
    fn stop_users(&self) -> Option<Step> {
        let mut names = BTreeSet::new();
        for user in self.items.iter().flat_map(|item| self.from.users_of(item.stored.source)) {
            if user.is_running() && self.group.services.contains(user.service.as_str()) {
                names.insert(&user.name);
            }
        }
        if names.is_empty() {
            return None;
        }

        let stop = command!("docker stop {}", Vec::from_iter(names));
        Some(Step::new(&self.from.name, "keep the files from changing", stop))
    }

    /// Returns the step that creates the group's containers, and thereby their volumes, on the new
    /// host. A service with a profile is included only if it has data to copy.
    fn create_volumes(&self, compose: &ShellCommand) -> Step {
        let names = self.project().services_where(|name, service| {
            let has_item = self.items.iter().any(|item| item.service == name);
            self.group.services.contains(name) && (service.profiles.is_empty() || has_item)
        });

        let create = format!("{compose} {}", command!("up --no-start --no-deps {}", names));
        Step::new(&self.to.name, format!("create the volumes of {}", join_with_and(names)), create)
    }

    /// Returns the step that pipes an archive of one item from the old host to the new one.
    ///
    /// On each host, a helper container mounts the item at `/data`. In outline, the command is
    /// `docker run ... tar -c | ssh NEW docker run -i ... tar -x`.
    fn copy(&self, item: &Item<'_>, directory: &Path) -> Step {
        let project = self.project();
        let source = Place::source_of(&item.stored);
        let destination = Place::destination_of(project, item);

        let Unpacking { options, script, note } = if item.stored.is_own(project, directory) {
            Unpacking::replacing(&destination, project)
        } else {
            Unpacking::keeping_files(&destination)
        };

        let send = self.on(self.from, source.archive());
        let is_path = item.stored.path(project).is_some();
        let command = if is_path {
            // A path may be the same network storage on both hosts, and unpacking would then
            // destroy the source. To find out, create a marker file on the new host and remove it
            // on the old host. The storage is shared if the marker then vanishes from the new host.
            let mark = self.on(self.to, destination.run(&format!("touch {MARKER}")));
            let unmark = self.on(self.from, source.run(&format!("rm -f {MARKER}")));
            let receive = self.on(self.to, run_script(&options, &only_if_marked(&script)));
            format!("{mark} && {unmark} && {send} | {receive}")
        } else {
            let receive = self.on(self.to, run_script(&options, &script));
            format!("{send} | {receive}")
        };

        let purpose = format!(
            "copy {} of {} from {} to {} ({note})",
            destination.label, item.service, self.from.name, self.to.name
        );
        Step::new(&self.group.placement.here().name, purpose, command)
    }

    /// Returns a command for this host that runs `line` on `host`, through SSH if necessary.
    fn on(&self, host: &Host, line: String) -> String {
        if host.id == self.group.placement.here().id {
            return line;
        }
        command!("ssh {} {}", host.name, line).to_string()
    }
}

/// How the helper container on the new host unpacks the archive from its standard input.
struct Unpacking {
    /// The options for `docker run`.
    options: String,
    script: String,
    /// Tells the operator what happens to the files that are already at the destination.
    note: String,
}

impl Unpacking {
    /// Unpacks into a destination that belongs to the project, after moving its files aside.
    /// Unpacking over an older copy, or over the files of the image, would mix two databases.
    fn replacing(destination: &Place<'_>, project: &Project) -> Self {
        Self {
            options: format!("-i {} {}", destination.mount(), aside_mount(project)),
            script: format!("{} && tar -xC /data --numeric-owner", destination.set_aside()),
            note: format!("older content goes to the volume {}", aside_volume(project)),
        }
    }

    /// Unpacks into a destination that is not the project's own, and whose files must therefore
    /// stay. With `-k`, tar does not overwrite an existing file.
    fn keeping_files(destination: &Place<'_>) -> Self {
        Self {
            options: format!("-i {}", destination.mount()),
            script: "tar -xkC /data --numeric-owner".into(),
            note: "move any older copy away first".into(),
        }
    }
}

/// Returns a script that removes the [`MARKER`] and runs `unpack`. If the marker is missing, the
/// script discards the archive instead.
fn only_if_marked(unpack: &str) -> String {
    format!(
        "if unlink {MARKER} 2>/dev/null; then {unpack}; \
         else echo shared storage needs no copy; cat >/dev/null; fi"
    )
}

/// A volume or path, which a helper container mounts at `/data`.
struct Place<'a> {
    label: &'a str,
    /// The volume or directory to mount, as a word for the shell.
    mounted: String,
    /// The name of a single file. A mounted file cannot be replaced, so its directory is mounted.
    file: Option<&'a str>,
}

impl<'a> Place<'a> {
    fn source_of(stored: &Stored<'a>) -> Self {
        if matches!(stored.destination, Destination::File(_)) {
            Self::file(stored.source)
        } else {
            Self::whole(stored.source)
        }
    }

    fn destination_of(project: &Project, item: &Item<'a>) -> Self {
        match item.stored.destination {
            Destination::Volume(name) | Destination::Directory(name) => Self::whole(name),
            Destination::File(path) => Self::file(path),
            Destination::Anonymous { replica, target } => {
                let numbered = format!("{}-{}-{replica}", project.name, item.service);
                let named = project.services[item.service].container_name.as_ref();
                Self::anonymous(named.unwrap_or(&numbered), target)
            }
        }
    }

    fn whole(name: &'a str) -> Self {
        Self { label: name, mounted: quote(name), file: None }
    }

    fn file(path: &'a str) -> Self {
        let (parent, name) = path.rsplit_once('/').unwrap_or_default();
        Self { label: path, mounted: quote(&format!("{parent}/")), file: Some(name) }
    }

    /// Returns the anonymous volume that `container` mounts at `target`. The shell command looks up
    /// the volume's name, because `--volumes-from` would also expose the mounts below `target`.
    fn anonymous(container: &str, target: &'a str) -> Self {
        let template = "{{range .Mounts}}{{if eq .Destination TARGET}}{{.Name}}{{end}}{{end}}"
            .replace("TARGET", &serde_json::json!(target).to_string());
        let inspect = command!("docker inspect -f {} {}", template, container);
        Self { label: target, mounted: format!("\"$({inspect})\""), file: None }
    }

    fn mount(&self) -> String {
        format!("-v {}:/data", self.mounted)
    }

    fn run(&self, command: &str) -> String {
        format!("docker run --rm {} {TOOLS} {command}", self.mount())
    }

    fn archive(&self) -> String {
        // Turn logging off, or Docker would also write the whole archive to the container's log.
        let member = quote(&format!("./{}", self.file.unwrap_or_default()));
        format!(
            "docker run --rm --log-driver none {}:ro {TOOLS} tar -cC /data {member}",
            self.mount()
        )
    }

    /// Returns a script that moves any content to a new directory in `/old`.
    fn set_aside(&self) -> String {
        let move_away = r#"mv -t "$(mktemp -dp /old)""#;
        match self.file {
            Some(name) => {
                let path = quote(&format!("/data/{name}"));
                format!("test ! -e {path} || {move_away} {path}")
            }
            None => format!("find /data -mindepth 1 -maxdepth 1 -print0 | xargs -0r {move_away}"),
        }
    }
}

fn is_created_by_compose(project: &Project, stored: &Stored<'_>) -> bool {
    matches!(stored.destination, Destination::Anonymous { .. })
        || stored.volume(project).is_some_and(|volume| !volume.external)
}

fn aside_mount(project: &Project) -> ShellCommand {
    command!("-v {}:/old", aside_volume(project))
}

fn run_script(options: &str, script: &str) -> String {
    format!("docker run --rm {options} {TOOLS} sh -c {}", quote(script))
}
