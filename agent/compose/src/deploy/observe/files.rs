//! Selects the files that each host gets, and compares them with those that it has.
//!
//! Every host gets the project's directory without its data. Some paths are *restricted* to the
//! hosts that need them: those that Git ignores, secrets, and the content of links that leave the
//! project. A host needs the files that Compose reads, and those that its services mount.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use anyhow::ensure;
use weft_executor::{
    paths::{Paths, dotted, normalise},
    tree::{self, Entry, Tree, Visit},
};
use weft_model::{CollectTree as _, NodeId};

use super::{observer::Observer, origin::DirectoryCopy, owners::Accounts};
use crate::{
    deploy::{
        facts::{
            Facts,
            data::{Evidence, ProjectFile},
            files::{Comparison, FileFacts, HostFiles, MountedPaths},
            fleet::Fleet,
            host::Host,
            records::{FilesRecord, Item, Origin},
            views::Views,
        },
        plan::{
            data::{DataPlan, inventory},
            files::update::leaves_project,
        },
    },
    place::placement::Placement,
    read::{
        mounts::is_provided_by_host,
        own_file::{DRAFT_PREFIX, file_name},
    },
};

pub(super) fn read(
    facts: &Facts,
    placement: &Placement<'_>,
    data: &DataPlan,
    observer: &Observer<'_>,
) -> anyhow::Result<FileFacts> {
    let fleet = observer.fleet;
    let mut sources =
        DirectoryCopy::of(observer).map(|copy| copy.origin.sources.clone()).unwrap_or_default();
    for (_, recipe) in facts.recipes.on(fleet.here) {
        sources.insert(recipe.service.clone(), recipe.identity.sources.clone());
    }

    let directory = Directory {
        placement,
        observer,
        views: &facts.views,
        data: &data.paths,
        generated: &fleet.workspace.generated(),
        project_files: &facts.data.project_files,
        sources,
    };
    Ok(FileFacts {
        hosts: directory.read_hosts()?,
        local_record: directory.local_record()?,
        data_files: data_files(data, fleet)?,
        mounted: MountedPaths::default(),
    })
}

/// Returns the version of each single file that leaves this host as data.
fn data_files(data: &DataPlan, fleet: &Fleet) -> anyhow::Result<BTreeMap<PathBuf, String>> {
    let mut versions = BTreeMap::new();
    for transfer in data.transfers().iter().filter(|transfer| transfer.from == fleet.here) {
        let surveyed = &data.items[transfer.item];
        if let Item::ProjectPath(path) = &surveyed.item
            && surveyed.places[&fleet.here].probe.is_file
        {
            let file =
                tree::read(&fleet.workspace.directory, &dotted(path), &mut |_| Visit::Include)?;
            versions.extend(file.into_iter().map(|(path, entry)| (path, entry.version())));
        }
    }
    Ok(versions)
}

/// The input of the selection.
struct Directory<'a> {
    placement: &'a Placement<'a>,
    observer: &'a Observer<'a>,
    views: &'a Views,
    data: &'a Paths,
    /// The files that weft generates.
    generated: &'a Paths,
    project_files: &'a [ProjectFile],
    /// The digest of each build's sources, by service.
    sources: BTreeMap<String, String>,
}

/// The files that any host gets.
struct Selection {
    tree: Tree,
    restricted: Paths,
    /// The paths that any service mounts.
    mounted: Paths,
}

impl Directory<'_> {
    /// Fails if this directory is a copy, and lacks a file that a host needs.
    fn read_hosts(&self) -> anyhow::Result<BTreeMap<NodeId, HostFiles>> {
        let fleet = self.observer.fleet;
        fleet.hosts.values().try_for_each(|host| self.check_copy(host))?;
        if fleet.hosts.len() + fleet.unreachable.len() == 1 {
            return Ok(BTreeMap::new());
        }

        let selection = self.select()?;
        self.observer.connections.read_each(fleet.others(), "the project's files", |host, _| {
            let comparison = self.compare(host, &selection)?;
            let reowned = self.reowned(host.id, &comparison.wanted, &selection);
            Ok(HostFiles { comparison, origin: self.origin_for(host, &selection), reowned })
        })
    }

    /// Returns the paths that Compose or a service needs on `host`.
    fn needed_on(&self, host: NodeId) -> Paths {
        let view = self.views.of(host);
        let services =
            view.project.services_where(|name, _| self.placement.record.places(name, host));

        let mut needed = view.inputs.clone();
        needed.extend(services.into_iter().flat_map(|name| self.inside(view.mounted_by(name))));

        // A link within the project is of no use without its target.
        let targets = needed.iter().filter_map(|path| self.root().join(path).canonicalize().ok());
        let targets: Vec<_> =
            targets.filter_map(|target| self.observer.fleet.workspace.inside(&target)).collect();
        needed.extend(targets);
        needed
    }

    /// Returns the parts of the project's directory that the absolute `paths` expose.
    fn inside(&self, paths: Vec<PathBuf>) -> impl Iterator<Item = PathBuf> {
        paths.into_iter().filter_map(|path| {
            // A monitoring tool that mounts `/` is not after the project's files.
            let is_above = self.root().starts_with(&path) && !is_provided_by_host(&path);
            if is_above { Some(dotted("")) } else { self.observer.fleet.workspace.inside(&path) }
        })
    }

    fn root(&self) -> &Path {
        &self.observer.fleet.workspace.directory
    }

    /// Fails if this directory is a copy that lacks a path which `host` needs and has not got yet.
    fn check_copy(&self, host: &Host) -> anyhow::Result<()> {
        let Some(copy) = DirectoryCopy::of(self.observer) else { return Ok(()) };
        if copy.is_original(host.id) {
            return Ok(());
        }

        let mut lacking = Paths::default();
        for path in self.needed_on(host.id).iter().filter(|path| !self.data.covers(path)) {
            if !host.files.origin.as_ref().is_some_and(|origin| origin.needed.covers(path)) {
                lacking.extend(&copy.lacking_in(path));
            }
        }
        ensure!(
            lacking.is_empty(),
            copy.refusal(&format!("{}, which {} needs", lacking.describe(), host.name))
        );
        Ok(())
    }

    /// Reads the files that at least one host gets.
    fn select(&self) -> anyhow::Result<Selection> {
        let mut needed = Paths::default();
        let mut mounted = Paths::default();
        for &host in self.observer.fleet.hosts.keys().chain(&self.observer.fleet.unreachable) {
            let view = self.views.of(host);
            needed.extend(&self.needed_on(host));
            mounted.extend(
                view.project.service_names().flat_map(|name| self.inside(view.mounted_by(name))),
            );
        }

        let links = self.outside_links(&needed);
        let mut restricted = self.restricted()?;
        restricted.extend(&links);
        restricted.retain(|path| !self.is_excluded(path));

        let copy = DirectoryCopy::of(self.observer);
        let tree = tree::read(self.root(), Path::new("."), &mut |path| {
            let is_unneeded = restricted.covers(path) && !needed.overlaps(path);
            let is_outdated =
                copy.is_some_and(|copy| copy.lacks(path) && !copy.origin.needed.has_within(path));
            if self.is_excluded(path) || is_unneeded || is_outdated {
                Visit::Skip
            } else if links.contains(path) {
                Visit::Follow
            } else {
                Visit::Include
            }
        })?;

        for path in tree.keys() {
            ensure!(
                path.to_str().is_some(),
                "the name of {} is not UTF-8; rename it",
                path.display()
            );
        }
        Ok(Selection { tree, restricted, mounted })
    }

    /// Returns whether no host gets `path` as one of the project's files.
    fn is_excluded(&self, path: &Path) -> bool {
        let name = file_name(path);
        name == ".git"
            || name.starts_with(DRAFT_PREFIX)
            || self.data.covers(path)
            || self.generated.contains(path)
    }

    /// Returns the project's secrets, and the paths that Git ignores.
    fn restricted(&self) -> anyhow::Result<Paths> {
        let workspace = self.observer.workspace();
        let mut restricted = match (self.observer.git, DirectoryCopy::of(self.observer)) {
            (Some(git), _) => git.ignored()?,
            (None, Some(copy)) => copy.origin.restricted.clone(),
            (None, None) => Paths::default(),
        };

        let secrets = self.views.local.project.secret_files();
        restricted.extend(secrets.filter_map(|file| workspace.inside(&file)));
        Ok(restricted)
    }

    /// Returns the links on the way to the `needed` paths whose targets other hosts would lack.
    ///
    /// A link further down in a mounted directory stays a link, because the container resolves it.
    fn outside_links(&self, needed: &Paths) -> Paths {
        let mut links = Paths::default();
        for path in needed.iter().flat_map(|path| path.ancestors()) {
            let link = self.root().join(path);
            let Ok(target) = link.read_link() else { continue };
            let Ok(real) = link.canonicalize() else { continue };

            let is_direct = real == normalise(&link.with_file_name("").join(&target));
            let stays_inside = is_direct && !leaves_project(path, &target);
            let is_on_every_host = is_provided_by_host(&real)
                || self
                    .placement
                    .layout
                    .state
                    .shared_paths
                    .iter()
                    .any(|shared| normalise(&link) == Path::new(shared));
            let is_input = self.views.local.inputs.has_within(path);

            if !stays_inside && (is_input || !is_on_every_host) && (real.is_file() || real.is_dir())
            {
                links.insert(path);
            }
        }
        links
    }

    fn compare(&self, host: &Host, selection: &Selection) -> anyhow::Result<Comparison> {
        let workspace = self.observer.workspace();
        let needed = self.needed_on(host.id);
        let inputs = &self.views.of(host.id).inputs;
        let accounts =
            Accounts::read(host, self.observer.connections.to(host.id), &selection.tree)?;

        let mut wanted = Tree::new();
        for (path, entry) in &selection.tree {
            if !selection.restricted.covers(path) || needed.overlaps(path) {
                let owner = accounts.owner(path, entry, &selection.mounted, inputs);
                wanted.insert(path.clone(), Entry { owner, ..entry.clone() });
            }
        }

        let recorded = host.files.versions.keys();
        let deleted: Paths = recorded.filter(|path| self.is_deleted(path, selection)).collect();
        let ignored = match self.observer.git {
            // Git refuses to look below a link or into a submodule. Assume the worst then.
            Some(git) if !deleted.is_empty() => {
                git.ignored_among(&deleted).unwrap_or_else(|_| deleted.clone())
            }
            _ => Paths::default(),
        };

        let remote = self.observer.describe(host, wanted.keys().chain(&deleted).collect())?;
        let has_files = remote.keys().any(|path| path != Path::new("."));
        let safe_paths =
            self.can_write_everything(host, has_files).then(|| self.safe_paths(host.id));
        let mut writable: Paths = self.project_files.iter().map(|file| &file.path).collect();
        if safe_paths.is_some() {
            writable.insert(".");
        }

        Ok(Comparison {
            wanted,
            remote,
            record: host.files.clone(),
            sender: format!("{}:{}", self.observer.fleet.here, self.root().display()),
            login: accounts.login,
            compose_files: workspace.originals.iter().map(dotted).collect(),
            mounted: selection.mounted.clone(),
            writable,
            data: self.data.clone(),
            deleted,
            ignored,
            safe_paths,
        })
    }

    /// Returns whether this directory no longer has a path that a host once got.
    fn is_deleted(&self, path: &Path, selection: &Selection) -> bool {
        if selection.tree.contains_key(path)
            || DirectoryCopy::of(self.observer).is_some_and(|copy| copy.lacks(path))
        {
            return false;
        }
        self.root().join(path).symlink_metadata().is_err_and(|error| {
            matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
        })
    }

    /// Returns whether a service on `host` can write the whole directory, or could do so earlier.
    fn can_write_everything(&self, host: &Host, has_files: bool) -> bool {
        let mut mounts = host.own_containers().flat_map(|container| &container.mounts);
        let is_written = mounts.any(|mount| mount.is_writable && mount.source == host.directory);
        let was_written = inventory::hosts_that_write(self.placement, self.observer.workspace())
            .contains(&host.id);
        is_written || (was_written && has_files)
    }

    /// Returns the files that Git tracks or Compose reads. In a directory that a service can write,
    /// any other may be its data: a database would replay a journal that was copied from here.
    fn safe_paths(&self, host: NodeId) -> Paths {
        let mut paths = self.views.of(host).inputs.clone();
        if let Some(git) = &self.observer.git {
            paths.extend(git.files_in(Path::new(".")));
        }
        paths
    }

    /// Returns the files in `wanted` that a service on `host` will find with another owner.
    fn reowned(&self, host: NodeId, wanted: &Tree, selection: &Selection) -> Paths {
        let inputs = &self.views.of(host).inputs;
        let mut paths: Paths = wanted.keys().collect();
        paths.retain(|path| {
            let has_other_owner = wanted[path].owner != selection.tree[path].owner;
            has_other_owner && selection.mounted.covers(path) && inputs.has_within(path)
        });
        paths
    }

    /// Returns what a deployment from the host's copy must know about this directory.
    fn origin_for(&self, host: &Host, selection: &Selection) -> Option<Origin> {
        let original = match DirectoryCopy::of(self.observer) {
            Some(copy) if copy.is_original(host.id) => return None,
            Some(copy) => copy.origin.clone(),
            None => Origin::new(
                self.observer.fleet.here,
                &self.observer.fleet.local().name,
                self.root(),
            ),
        };
        Some(Origin {
            tracked: self.tracked().map(|file| &file.path).collect(),
            restricted: selection.restricted.clone(),
            needed: self.needed_on(host.id),
            sources: self.sources.clone(),
            ..original
        })
    }

    fn tracked(&self) -> impl Iterator<Item = &ProjectFile> {
        self.project_files.iter().filter(|file| file.evidence == Evidence::Tracked)
    }

    /// Records this host's tracked writable files as deployed. An uncommitted edit that has been
    /// deployed then stays a project file when its service comes to this host.
    fn local_record(&self) -> anyhow::Result<FilesRecord> {
        let mut record = self.observer.fleet.local().files.clone();
        for file in self.tracked() {
            let tree = tree::read(self.root(), &file.path, &mut |_| Visit::Include)?;
            let versions: BTreeMap<_, _> = tree
                .into_iter()
                .map(|(path, entry)| (path, [entry.version()].into()))
                .collect_tree();
            record.versions.extend(versions);
        }
        Ok(record)
    }
}
