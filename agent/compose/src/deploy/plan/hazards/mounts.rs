//! Finds the data and files that a container has, and that its successor would miss.

use std::path::{Path, PathBuf};

use weft_executor::protocol::data::Content;
use weft_host::container::{engine, volumes::may_hold_data};

use super::{
    Hazard,
    homes::{self, UserPaths},
};
use crate::{
    deploy::{
        facts::{Facts, host::Host, records::Item, views::mounted_path},
        plan::{data::planner::Action, release::Release},
    },
    read::{
        mounts::{holds_data, is_provided_by_host},
        project::{Mount, Project, Service},
    },
};

/// Returns the paths on `host` whose content the functions below may need.
pub(crate) fn paths_to_probe(release: &Release<'_>, host: &Host) -> Vec<String> {
    let user_paths = &homes::user_paths(release);
    let Facts { fleet, views, .. } = release.facts;
    let project = &views.of(host.id).project;
    let mut paths: Vec<_> =
        unmounted_items(release, host).into_iter().map(|(_, path)| path).collect();

    // Add each container's writable mounts, and those that take their places.
    for container in host.own_containers() {
        for old in container.mounts.iter().filter(|old| old.is_writable && !old.source.is_empty()) {
            paths.push(old.source.clone());
            let Some(service) = project.services.get(container.service()) else { continue };
            let successor = Successor { release, host, project, service, user_paths };
            paths.extend(successor.replacement(old).and_then(|mount| successor.place_of(mount)));
        }
    }

    // Add the paths outside the project of the services that gain any host.
    for other in fleet.hosts.values() {
        let gained = release.workload.created[&other.id]
            .iter()
            .filter(|name| release.placement.gains(name, &other.member));
        for path in gained.flat_map(|name| views.of(other.id).mounted_by(name)) {
            if fleet.workspace.inside(&path).is_none() {
                let text = path.display().to_string();
                paths.push(user_paths.get(&(host.id, text.clone())).cloned().unwrap_or(text));
            }
        }
    }
    paths
}

/// Reports the filled volumes and paths that a service stops mounting on a host where it stays,
/// unless their replacement is filled too. An edit of the Compose file or of `.env` can do that.
pub(crate) fn dropped_data(release: &Release<'_>, host: &Host) -> anyhow::Result<Vec<Hazard>> {
    let user_paths = &homes::user_paths(release);
    let project = &release.facts.views.of(host.id).project;

    let mut hazards = Vec::new();
    for name in &release.workload.created[&host.id] {
        let service = &project.services[name];
        let successor = Successor { release, host, project, service, user_paths };
        let Some(container) = host.containers_of(name).find(|container| container.has_run()) else {
            continue;
        };

        for old in
            container.mounts.iter().filter(|old| old.is_writable && service.volumes_from.is_empty())
        {
            if successor.drops(old)? {
                let data = if old.name.is_empty() {
                    old.source.clone()
                } else {
                    format!("the volume {}", old.name)
                };
                let problem =
                    format!("{name} will start without its data in {data} on {}.", host.name);
                let remedy = format!(
                    "The data stays there. To keep using it, mount it at {} again, or copy it to \
                     the new place first.",
                    old.destination
                );
                hazards.push(Hazard::needing_consent(problem, remedy));
            }
        }
    }
    Ok(hazards)
}

/// Reports the same loss for the services that have no container to compare with: one that was
/// renamed and had an anonymous volume, and one whose mount has changed since a `down`.
pub(crate) fn data_without_heir(release: &Release<'_>, host: &Host) -> anyhow::Result<Vec<Hazard>> {
    let project = &release.facts.views.of(host.id).project;
    let mut hazards = Vec::new();
    for name in &release.workload.created[&host.id] - &host.services_where(|_| true) {
        let mut candidates = orphaned_volumes(release, host, &project.services[&name]);
        if release.placement.was_on(&name, &host.member) && starts_empty(release, host, &name) {
            candidates.extend(unmounted_items(release, host));
        }

        for (data, path) in candidates {
            if host.content_of(&path)? == Content::Filled {
                let problem = format!(
                    "{name} will start empty on {}, and no service will use the data in {data}.",
                    host.name
                );
                let remedy = format!("The data stays there. If it belongs to {name}, mount it.");
                hazards.push(Hazard::needing_consent(problem, remedy));
            }
        }
    }
    Ok(hazards)
}

/// Returns the name and path of each anonymous volume of an orphan that resembles `service`.
fn orphaned_volumes(
    release: &Release<'_>,
    host: &Host,
    service: &Service,
) -> Vec<(String, String)> {
    let orphans = &release.orphans[&host.id];
    let mut volumes = Vec::new();
    for container in host.own_containers().filter(|container| orphans.contains(container.service()))
    {
        for old in container.mounts.iter().filter(|old| old.is_anonymous()) {
            let has_same_target =
                service.volumes.iter().any(|mount| mount.target == old.destination);
            if has_same_target || container.tag == service.image {
                volumes.push((format!("the volume {}", old.name), old.source.clone()));
            }
        }
    }
    volumes
}

/// Returns whether the service gets a volume or path that the host has never recorded as its data.
fn starts_empty(release: &Release<'_>, host: &Host, service: &str) -> bool {
    release.data.items.iter().any(|surveyed| {
        surveyed.usage.services.contains(service)
            && surveyed.usage.is_essential
            && surveyed.plan.has(host.id, |action| action == Action::Open)
            && !surveyed.situation.hosts[&host.id].copies.current
    })
}

/// Returns the name and path of the host's recorded data that nothing mounts any more.
fn unmounted_items(release: &Release<'_>, host: &Host) -> Vec<(String, String)> {
    let mut items = Vec::new();
    for (item, copies) in host.copies.iter().filter(|(_, copies)| copies.current) {
        let path = match (item, &copies.volume) {
            (Item::Volume(name), _) | (Item::Anonymous { .. }, Some(name)) => {
                host.volume_path(name)
            }
            (Item::ProjectPath(path), _) => host.path(path),
            (Item::OutsidePath(path), _) => path.clone(),
            (Item::Anonymous { .. }, None) => continue,
        };

        let is_declared = release.data.items.iter().any(|surveyed| surveyed.item.contains(item))
            || release.data.former_items.contains(item);
        let mut mounts = host.containers.iter().flat_map(|container| &container.mounts);
        if !is_declared && !mounts.any(|mount| mount.source == path) {
            items.push((item.to_string(), path));
        }
    }
    items
}

/// A service's new settings on one host.
struct Successor<'a> {
    release: &'a Release<'a>,
    host: &'a Host,
    project: &'a Project,
    service: &'a Service,
    user_paths: &'a UserPaths,
}

impl Successor<'_> {
    fn drops(&self, old: &engine::Mount) -> anyhow::Result<bool> {
        let target = Path::new(&old.destination);
        let mounts = &self.service.volumes;
        let replacement = self.replacement(old);

        let is_data = match old.kind.as_str() {
            // The module `volumes` covers an anonymous volume that no other mount replaces.
            "volume" => replacement.is_some() || !old.is_anonymous(),
            "bind" => {
                let is_in_use =
                    replacement.is_some_and(|mount| !mount.read_only) || self.is_recorded(old);
                is_in_use
                    && may_hold_data(target, true)
                    && !is_provided_by_host(Path::new(&old.source))
            }
            _ => false,
        };
        if !is_data || mounts.iter().any(|mount| self.includes(mount, old)) {
            return Ok(false);
        }

        let is_replaced = match replacement {
            Some(mount) => self.will_be_filled(mount)?,
            None => false,
        };
        Ok(!is_replaced && self.host.content_of(&old.source)? == Content::Filled)
    }

    /// Returns the named volume or the path that takes the place of `old`.
    fn replacement(&self, old: &engine::Mount) -> Option<&Mount> {
        let mut mounts = self.service.volumes.iter().filter(|mount| !mount.source.is_empty());
        mounts.find(|mount| Path::new(&mount.target) == Path::new(&old.destination))
    }

    /// Returns the path at which the host has the content of `mount`.
    fn place_of(&self, mount: &Mount) -> Option<String> {
        let volume =
            self.project.volume_of(mount).map(|volume| self.host.volume_path(&volume.name));
        self.path_on_host(mount).map(|path| path.display().to_string()).or(volume)
    }

    /// Returns whether a deployment has recorded a mounted path as data.
    fn is_recorded(&self, old: &engine::Mount) -> bool {
        self.host.copies.keys().any(|item| match item {
            Item::ProjectPath(path) => self.host.path(path) == old.source,
            Item::OutsidePath(path) => *path == old.source,
            Item::Volume(_) | Item::Anonymous { .. } => false,
        })
    }

    fn includes(&self, mount: &Mount, old: &engine::Mount) -> bool {
        match self.project.volume_of(mount) {
            Some(volume) if volume.name == old.name => true,
            _ if self.is_beside_project(mount, old) => true,
            _ => self
                .path_on_host(mount)
                .is_some_and(|path| Path::new(&old.source).starts_with(path)),
        }
    }

    /// Returns whether both mounts are the same `../PATH`, seen from each host's own directory.
    fn is_beside_project(&self, mount: &Mount, old: &engine::Mount) -> bool {
        let here = self.release.facts.fleet.workspace.directory.ancestors();
        let there = Path::new(&self.host.directory).ancestors();
        here.zip(there).any(|(here, there)| {
            Path::new(&mount.source)
                .strip_prefix(here)
                .is_ok_and(|below| there.join(below) == Path::new(&old.source))
        })
    }

    fn will_be_filled(&self, mount: &Mount) -> anyhow::Result<bool> {
        let release = self.release;
        let workspace = &release.facts.fleet.workspace;
        let inside = workspace.inside(Path::new(&mount.source)).filter(|_| mount.is_bind());
        if inside.is_some_and(|path| !release.data.paths.covers(&path)) {
            // It arrives with the project's files.
            return Ok(true);
        }

        let Some(path) = self.place_of(mount) else {
            return Ok(false);
        };
        Ok(self.host.content_of(&path)? == Content::Filled)
    }

    fn path_on_host(&self, mount: &Mount) -> Option<PathBuf> {
        if let Some(path) = self.user_paths.get(&(self.host.id, mount.source.clone())) {
            return Some(path.into());
        }
        let path = mounted_path(self.project, mount)?;
        Some(match self.release.facts.fleet.workspace.inside(path) {
            Some(inside) => Path::new(&self.host.directory).join(inside).components().collect(),
            None => path.into(),
        })
    }
}

/// Reports the paths outside the project that a service mounts, that no deployment copies, and that
/// are filled on its present host but not on `host`, which it gains. A new service comes from here.
pub(crate) fn missing_paths(release: &Release<'_>, host: &Host) -> anyhow::Result<Vec<Hazard>> {
    let Release { placement, facts: Facts { fleet, .. }, .. } = release;
    let user_paths = homes::user_paths(release);
    let view = release.facts.views.of(host.id);

    let mut hazards = Vec::new();
    for name in
        release.workload.created[&host.id].iter().filter(|name| placement.gains(name, &host.member))
    {
        let predecessor = fleet.hosts.values().find(|other| other.member.has_run(name));
        let former = predecessor.unwrap_or_else(|| fleet.local());

        for path in view.mounted_by(name) {
            let text = path.display().to_string();
            let item = Item::OutsidePath(text.clone());
            let is_copied = release.facts.fleet.workspace.inside(&path).is_some()
                || release.data.items.iter().any(|surveyed| surveyed.item.contains(&item));
            let mut writable = view.project.services[name].writable_mounts();
            let may_be_data = writable.any(|mount| mount.source == text && holds_data(mount));
            if is_copied || (is_provided_by_host(&path) && !may_be_data) {
                continue;
            }

            let content_on = |host: &Host| {
                host.content_of(user_paths.get(&(host.id, text.clone())).unwrap_or(&text))
            };
            if content_on(former)? == Content::Filled && content_on(host)? != Content::Filled {
                let problem = format!(
                    "{name} mounts {text}, which {} has, but {} lacks.",
                    former.name, host.name
                );
                let remedy = "weft does not copy that path, so provide it there first.";
                hazards.push(Hazard::needing_consent(problem, remedy));
            }
        }
    }
    Ok(hazards)
}
