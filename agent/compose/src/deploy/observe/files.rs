//! Reads the files that some host gets, and what each host has in their place.

use std::{io, path::Path};

use anyhow::Context as _;
use weft_executor::{
    paths::{Paths, dotted, normalise},
    protocol::files::ListFiles,
    tree::{self, Visit, if_present},
};

use super::{accounts, observer::Observer};
use crate::{
    deploy::{
        facts::{
            Facts,
            files::{Directory, FileFacts, HostFiles},
            host::Host,
            records::Item,
        },
        plan::{
            data::DataPlan,
            files::{
                selection::{self, Selection},
                update::leaves_project,
            },
        },
    },
    place::placement::Placement,
    read::{git::Git, mounts::is_provided_by_host},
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
    if let Some(git) = observer.git {
        reader.directory.tracked = Some(git.files_in(Path::new(".")).collect());
        let declared = reader.directory.with_targets(data.declared_files.clone());
        reader.directory.omitted = omitted(git, &declared)?;
    }
    if fleet.hosts.len() + fleet.unreachable.len() == 1 {
        return Ok(FileFacts { directory: reader.directory, ..FileFacts::default() });
    }

    let selection = Selection::new(facts, placement, data, &reader.directory);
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
            let mut files = HostFiles {
                tree: observer.describe(host, paths)?,
                namesakes: accounts::namesakes(host, connection, &directory.tree)?,
                store: host.readings.files.store.clone(),
                ..HostFiles::default()
            };

            let request = ListFiles {
                directory: host.directory.clone(),
                paths: selection::vacated_on(host, facts, placement, data, &directory),
                skipped: data.paths.clone(),
            };
            if !request.paths.is_empty() {
                add_written(&mut files, host, request, &directory, observer)?;
            }
            Ok(files)
        },
    )?;
    Ok(FileFacts { directory, hosts, ..FileFacts::default() })
}

/// Returns what Git ignores below the `declared` paths. One that is ignored itself goes as a whole,
/// because the operator has named it.
fn omitted(git: &Git, declared: &Paths) -> anyhow::Result<Paths> {
    if declared.is_empty() {
        return Ok(Paths::default());
    }
    let mut ignored = git.ignored()?;
    ignored.retain(|path| declared.covers(path) && !declared.has_within(path));
    Ok(ignored)
}

/// Adds the files that `request` finds on `host`, apart from those that have come from here.
fn add_written(
    files: &mut HostFiles,
    host: &Host,
    request: ListFiles,
    directory: &Directory,
    observer: &Observer<'_>,
) -> anyhow::Result<()> {
    let declared = request.paths.clone();
    let mut found = observer.connections.to(host.id).call(request)?;

    if let Some(git) = observer.git {
        let sent_whole = git.ignored_among(&declared)?;
        files.omitted = git.ignored_among(&found)?;
        files.omitted.retain(|path| !sent_whole.covers(path) && !directory.tree.contains_key(path));
        found.retain(|path| !files.omitted.contains(path));
    }

    for (path, entry) in observer.describe(host, found)? {
        let mut deployed = host.files.versions.get(&path).into_iter().flatten();
        let is_known = deployed.any(|version| entry.content.is_in(version))
            || directory.tree.get(&path).is_some_and(|local| local.content == entry.content);
        if !is_known {
            files.written.insert(path);
        }
    }
    Ok(())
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
    /// Resolves the paths that the project names, and finds those that a second checkout lacks.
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

        // A mount of the whole directory gets only the files that Git tracks.
        needed.remove(Path::new("."));
        if let Some(origin) = fleet.other_original() {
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

    fn read_tree(&mut self, selection: &Selection) -> anyhow::Result<()> {
        let unread = &mut self.directory.unread;
        self.directory.tree = tree::read(self.root, Path::new("."), &mut |path| {
            let visit = selection.visit(path);
            if visit == Visit::Skip {
                unread.insert(path);
            }
            visit
        })?;
        Ok(())
    }

    /// Finds the paths that some host once got, and that this directory no longer has.
    fn read_deleted(&mut self, data: &Paths) -> anyhow::Result<()> {
        let records = self.observer.fleet.others().map(|host| &host.files);
        for path in records.flat_map(|record| record.versions.keys().chain(record.seeded.keys())) {
            if self.directory.tree.contains_key(path) || data.covers(path) {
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

    let listing = match listing {
        Err(error) if tree::is_denied(&error) => return Ok(Paths::default()),
        result => result?,
    };

    let bytes: u64 = listing.values().map(|metadata| metadata.len()).sum();
    let is_small = count <= MAX_EDITABLE_FILES && bytes <= MAX_EDITABLE_BYTES;
    Ok(if is_small { listing.keys().collect() } else { Paths::default() })
}
