//! Derives the [`Replica`]s of one host from its facts.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use sha2::{Digest as _, Sha256};
use weft_executor::paths::Paths;
use weft_model::NodeId;

use super::{CopiedContent, MountedFile, Replica, Writer};
use crate::{
    deploy::{
        facts::{
            Facts, container::Container, files::FileFacts, host::Host, views::View,
            workspace::Workspace,
        },
        plan::{data::DataPlan, files::update::Update},
    },
    read::{mounts::is_provided_by_host, project::Service},
};

/// The paths that one host's services mount, apart from data and the host's own files.
pub(crate) struct WatchedPaths<'a> {
    view: &'a View,
    workspace: &'a Workspace,
    declared_files: Paths,
    /// The paths in the project that are data, or that weft generates.
    pub(crate) unwatched: Paths,
    is_here: bool,
}

/// The input of one host's replicas.
pub(crate) struct HostMounts<'a> {
    /// The host as it was observed.
    pub(crate) before: &'a Host,
    pub(crate) paths: WatchedPaths<'a>,
    pub(crate) files: &'a FileFacts,
    /// The services that may restart for a file.
    pub(crate) restartable: BTreeSet<String>,
    /// The changes to the host's files, or `None` on the host that runs the command.
    pub(crate) update: Option<&'a Update>,
}

/// A config or secret that Compose copies into a container.
pub(crate) struct Inline {
    pub(crate) name: String,
    pub(crate) target: String,
    content: String,
}

impl<'a> WatchedPaths<'a> {
    pub(crate) fn new(host: NodeId, facts: &'a Facts, data: &DataPlan) -> Self {
        let workspace = &facts.fleet.workspace;
        let is_here = host == facts.fleet.here;
        let mut unwatched = workspace.generated();
        unwatched.extend(&data.paths);
        // The operator can edit a tracked file on this host without declaring it, so notice that.
        if is_here {
            unwatched.retain(|path| !facts.files.mounted.tracked_data.contains(path));
        }

        let declared_files = data.declared_files.clone();
        Self { view: facts.views.of(host), workspace, declared_files, unwatched, is_here }
    }

    /// Returns the paths that a service mounts. Those in the project start with `./`.
    pub(crate) fn of(&self, service: &str) -> Vec<PathBuf> {
        let writable = self.view.project.writable_paths();
        let mut paths = Vec::new();
        for path in self.view.mounted_by(service) {
            match self.workspace.inside(&path) {
                Some(inside) if self.unwatched.covers(&inside) => {}
                Some(inside) => paths.push(inside),
                None if is_provided_by_host(&path)
                    || writable.iter().any(|data| path.starts_with(data)) => {}
                None => paths.push(path),
            }
        }
        paths
    }

    pub(crate) fn writer(&self, path: &Path) -> Writer {
        let writable = self.view.project.writable_paths().into_iter();
        let mut inside = writable.filter_map(|source| self.workspace.inside(Path::new(source)));

        if !inside.any(|source| path.starts_with(source)) {
            Writer::Operator
        } else if !self.is_here {
            Writer::Service
        } else if self.declared_files.covers(path) {
            Writer::Declared
        } else {
            Writer::Either
        }
    }
}

impl HostMounts<'_> {
    /// Describes the running containers of `services`. `host` has their present state and stamps.
    pub(crate) fn replicas(&self, host: &Host, services: &BTreeSet<String>) -> Vec<Replica> {
        let running = host.own_containers().filter(|container| container.is_running());
        let selected = running.filter(|container| services.contains(container.service()));
        selected.map(|container| self.replica(host, container)).collect()
    }

    fn replica(&self, host: &Host, container: &Container) -> Replica {
        let service = container.service();
        let has_kept_running =
            self.before.containers.iter().any(|earlier| {
                earlier.id == container.id && earlier.started() == container.started()
            });

        let mut files = Vec::new();
        for path in self.paths.of(service) {
            let will_be_replaced = has_kept_running && self.changes(&path);
            let Some(stamp) = host.readings.stamps.get(&path) else {
                // A container keeps seeing a file that was removed from its host.
                if will_be_replaced && !self.files.mounted.directories.contains_key(&path) {
                    files.push(MountedFile { path, will_be_replaced, ..MountedFile::default() });
                }
                continue;
            };
            files.push(MountedFile {
                writer: self.paths.writer(&path),
                checksum: stamp.checksum.clone(),
                created: stamp.created,
                changed: stamp.changed,
                will_be_replaced,
                path,
            });
        }

        Replica {
            name: container.name().into(),
            id: container.id.clone(),
            service: service.into(),
            started: container.started(),
            may_restart: self.restartable.contains(service),
            files,
            changed_directories: if has_kept_running {
                self.changed_directories(container)
            } else {
                Paths::default()
            },
            contents: self.copied_contents(container),
        }
    }

    /// Returns whether the host's update changes `path`, or the target to which it links.
    fn changes(&self, path: &Path) -> bool {
        let Some(update) = self.update else { return false };
        let target = self.files.directory.link_targets.get(path);
        update.changes(path) || target.is_some_and(|target| update.changes(target))
    }

    /// Returns the container's directories in the project whose files change with this deployment. On
    /// this host, that is those which have changed since the last one and since its start.
    fn changed_directories(&self, container: &Container) -> Paths {
        let since = container.started().max(self.before.mounts.checked);
        let mut directories = Paths::from_iter(self.paths.of(container.service()));
        directories.retain(|path| match self.files.mounted.directories.get(path) {
            None => false,
            Some(changed) if self.paths.is_here => *changed > since,
            Some(_) => self.changes(path),
        });
        directories
    }

    /// Returns the versions of the configs and secrets without a file that `container` was given.
    fn copied_contents(&self, container: &Container) -> BTreeMap<String, CopiedContent> {
        let host = self.before;
        let is_new = !host.containers.iter().any(|earlier| earlier.id == container.id);
        let view = self.paths.view;

        let mut contents = BTreeMap::new();
        for inline in inline_contents(view, &view.project.services[container.service()]) {
            let wanted = hex::encode(Sha256::digest(inline.content));
            let checksums = host.readings.copied_contents.get(container.name());
            let found = checksums.and_then(|checksums| checksums.get(&inline.name));
            // Prefer the record, because the service may have changed the file.
            let copied = if is_new {
                Some(&wanted)
            } else {
                recorded_content(host, container, &inline.name).or(found)
            };
            if let Some(copied) = copied.cloned() {
                contents.insert(inline.name, CopiedContent { copied, wanted });
            }
        }
        contents
    }
}

/// Returns the recorded checksum of the config or secret `name` in a container.
pub(crate) fn recorded_content<'a>(
    host: &'a Host,
    container: &Container,
    name: &str,
) -> Option<&'a String> {
    let seen =
        host.mounts.containers.get(container.name()).filter(|seen| seen.id == container.id)?;
    seen.contents.get(name)
}

/// Returns a service's configs and secrets whose content is in the Compose file or in a variable.
pub(crate) fn inline_contents(view: &View, service: &Service) -> Vec<Inline> {
    let project = &view.project;
    let kinds = [
        (&service.configs, &project.configs, "/"),
        (&service.secrets, &project.secrets, "/run/secrets"),
    ];

    let mut contents = Vec::new();
    for (references, definitions, directory) in kinds {
        for reference in references {
            let name = reference["source"].as_str().unwrap_or_default();
            let target = Path::new(directory).join(reference["target"].as_str().unwrap_or(name));
            let content = match definitions[name]["environment"].as_str() {
                Some(variable) => view.variables.get(variable).cloned(),
                None => definitions[name]["content"].as_str().map(|text| text.replace("$$", "$")),
            };
            if let Some(content) = content {
                contents.push(Inline {
                    name: name.into(),
                    target: target.display().to_string(),
                    content,
                });
            }
        }
    }
    contents
}
