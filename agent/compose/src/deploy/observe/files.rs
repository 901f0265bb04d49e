//! Reads the files that some host gets, and what each host has in their place.

use std::{io, path::Path};

use anyhow::Context as _;
use weft_executor::{
    paths::{Paths, dotted, normalise},
    tree::{self, Visit, if_present},
};

use super::{accounts, observer::Observer, origin::DirectoryCopy, recipes};
use crate::{
    deploy::{
        facts::{
            Facts,
            files::{Directory, FileFacts, HostFiles},
            records::Item,
        },
        plan::{
            data::DataPlan,
            files::{
                selection::{self, Selection},
                tracked_writable,
                update::leaves_project,
            },
        },
    },
    place::placement::Placement,
    read::mounts::is_provided_by_host,
};

/// The limits up to which a directory with data may consist of the operator's files.
const MAX_EDITABLE_FILES: usize = 1000;
const MAX_EDITABLE_BYTES: u64 = 16 << 20;

pub(super) fn read(
    facts: &Facts,
    placement: &Placement<'_>,
    data: &DataPlan,
    observer: &Observer<'_>,
) -> anyhow::Result<FileFacts> {
    let fleet = observer.fleet;
    let root = &fleet.workspace.directory;
    let mut reader = Reader { facts, placement, observer, root, directory: Directory::default() };
    reader.read_named_paths();
    reader.read_writable()?;
    if fleet.hosts.len() + fleet.unreachable.len() == 1 {
        return Ok(FileFacts { directory: reader.directory, ..FileFacts::default() });
    }

    match observer.git {
        Some(git) => reader.directory.tracked = Some(git.files_in(Path::new(".")).collect()),
        None => reader.directory.sources = recipes::sources_below(facts, &data.paths)?,
    }
    let selection = Selection::new(facts, placement, &data.paths, &reader.directory);
    reader.read_tree(&selection)?;
    reader.read_deleted(&data.paths)?;
    reader.read_editable(data)?;
    let directory = reader.directory;

    let hosts = observer.connections.read_each(
        fleet.others(),
        "the project's files",
        |host, connection| {
            let sent = directory.tree.keys().filter(|path| selection.sends(host.id, path));
            let seeded =
                directory.deleted.iter().filter(|path| host.files.seeded.contains_key(*path));
            let paths = sent.chain(seeded).chain(host.files.versions.keys()).collect();
            Ok(HostFiles {
                tree: observer.describe(host, paths)?,
                namesakes: accounts::namesakes(host, connection, &directory.tree)?,
                store: host.readings.files.store.clone(),
            })
        },
    )?;
    Ok(FileFacts { directory, hosts, ..FileFacts::default() })
}

/// Fills in the facts about this host's directory.
struct Reader<'a> {
    facts: &'a Facts,
    placement: &'a Placement<'a>,
    observer: &'a Observer<'a>,
    root: &'a Path,
    directory: Directory,
}

impl Reader<'_> {
    /// Resolves the paths that the project names, and finds those that a copy lacks.
    fn read_named_paths(&mut self) {
        let fleet = self.observer.fleet;
        let mut needed = Paths::default();
        let mut secrets = Paths::default();
        for &host in fleet.hosts.keys().chain(&fleet.unreachable) {
            needed.extend(&selection::named_on(host, self.facts, self.placement));
            secrets.extend(&selection::secrets(self.facts.views.of(host), &fleet.workspace));
        }

        for path in needed.clone().iter().chain(&secrets) {
            let real = self.root.join(path).canonicalize().ok();
            let target = real.and_then(|real| fleet.workspace.inside(&real));
            let Some(target) = target.filter(|target| target != path) else { continue };
            if needed.contains(path) {
                needed.insert(&target);
            }
            self.directory.link_targets.insert(path.clone(), target);
        }

        let on_the_way = needed.iter().flat_map(|path| path.ancestors());
        self.directory.outside_links =
            on_the_way.filter(|path| self.is_outside_link(path)).collect();

        if let Some(copy) = DirectoryCopy::of(self.observer) {
            self.directory.is_copy = true;
            for path in &needed {
                self.directory.lacking.extend(&copy.lacking_in(path));
            }
        } else if let Some(origin) = fleet.other_original() {
            // The operator may have fetched this directory from a copy, which has only its own files.
            let withheld = needed.iter().filter(|path| origin.restricted.covers(path));
            let withheld_below = origin.restricted.iter().filter(|path| needed.covers(path));
            self.directory.lacking = withheld
                .chain(withheld_below)
                .filter(|path| !self.root.join(path).exists())
                .collect();
        }
    }

    /// Returns whether `path` is a link whose target other hosts would lack.
    fn is_outside_link(&self, path: &Path) -> bool {
        let link = self.root.join(path);
        let Ok(target) = link.read_link() else { return false };
        let Ok(real) = link.canonicalize() else { return false };

        let is_direct = real == normalise(&link.with_file_name("").join(&target));
        let stays_inside = is_direct && !leaves_project(path, &target);

        let mut shared_paths = self.placement.layout.state.shared_paths.iter();
        let is_on_every_host = is_provided_by_host(&real)
            || shared_paths.any(|shared| normalise(&link) == Path::new(shared));
        let is_input = self.facts.views.local.inputs.has_within(path);

        !stays_inside && (is_input || !is_on_every_host) && (real.is_file() || real.is_dir())
    }

    fn read_writable(&mut self) -> anyhow::Result<()> {
        for path in &tracked_writable(self.facts) {
            self.directory.writable.extend(tree::read(self.root, path, &mut |_| Visit::Include)?);
        }
        Ok(())
    }

    fn read_tree(&mut self, selection: &Selection) -> anyhow::Result<()> {
        let copy = DirectoryCopy::of(self.observer);
        let unread = &mut self.directory.unread;
        self.directory.tree = tree::read(self.root, Path::new("."), &mut |path| {
            let is_outdated =
                copy.is_some_and(|copy| copy.lacks(path) && !copy.origin.needed.has_within(path));
            let visit = if is_outdated { Visit::Skip } else { selection.visit(path) };
            if visit == Visit::Skip {
                unread.insert(path);
            }
            visit
        })?;
        Ok(())
    }

    /// Finds the paths that some host once got, and that this directory no longer has.
    fn read_deleted(&mut self, data: &Paths) -> anyhow::Result<()> {
        let copy = DirectoryCopy::of(self.observer);
        let records = self.observer.fleet.others().map(|host| &host.files);
        for path in records.flat_map(|record| record.versions.keys().chain(record.seeded.keys())) {
            let is_known = self.directory.tree.contains_key(path) || data.covers(path);
            if is_known || copy.is_some_and(|copy| copy.lacks(path)) {
                continue;
            }

            match if_present(self.root.join(path).symlink_metadata()) {
                Ok(None) => drop(self.directory.deleted.insert(path)),
                // No host gets the path, and the operator cannot have deleted it.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                Err(error) => return Err(error).context(format!("cannot read {}", path.display())),
                Ok(Some(_)) => {}
            }
        }

        if let Some(git) = self.observer.git {
            self.directory.ignored = git.ignored_among(&self.directory.deleted)?;
        }
        Ok(())
    }

    /// Lists the files that the operator may edit, in the paths that leave this host as data.
    fn read_editable(&mut self, data: &DataPlan) -> anyhow::Result<()> {
        let here = self.observer.fleet.here;
        for transfer in data.transfers().iter().filter(|transfer| transfer.from == here) {
            let Item::ProjectPath(path) = &data.items[transfer.item].item else { continue };
            let path = dotted(path);

            let editable = &mut self.directory.editable;
            editable.extend(self.observer.git.iter().flat_map(|git| git.files_in(&path)));
            editable.extend(&small_content(self.root, &path)?);
        }
        Ok(())
    }
}

/// Returns the entries at and below `path`, or none if they may be a database's.
fn small_content(root: &Path, path: &Path) -> anyhow::Result<Paths> {
    let mut count = 0;
    let listing = tree::walk(root, path, &mut |_| {
        count += 1;
        if count > MAX_EDITABLE_FILES { Visit::Skip } else { Visit::Include }
    });

    let is_forbidden = |error: &anyhow::Error| {
        error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::PermissionDenied)
    };
    let listing = match listing {
        Err(error) if is_forbidden(&error) => return Ok(Paths::default()),
        result => result?,
    };

    let bytes: u64 = listing.values().map(|metadata| metadata.len()).sum();
    let is_small = count <= MAX_EDITABLE_FILES && bytes <= MAX_EDITABLE_BYTES;
    Ok(if is_small { listing.keys().collect() } else { Paths::default() })
}
