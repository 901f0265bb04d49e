//! Describes the files that this host has.

use std::{
    io,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::Path,
};

use anyhow::Context as _;
use rustix::{
    fs::{AtFlags, CWD, StatxFlags, statx},
    io::Errno,
};
use weft_host::container::volumes::PLACEHOLDER;

use super::record;
use crate::{
    index::{self, checksum},
    operations::{
        Account, Operation,
        data::store_for,
        is_on_file_server,
        step::{Host, Step},
    },
    paths::Paths,
    protocol::files::{
        Abridged, DescribeFiles, Description, ListFiles, SaveIndex, Stamp, StampFiles, Versions,
        versions_checksum,
    },
    tree::{self, Content, Entry, Tree, Visit, change_time, if_present, unreadable},
};

/// The size above which a stamp has the file's size and time in place of its checksum. Reading a
/// large file, such as a model, would slow a deployment down.
const MAX_STAMPED_BYTES: u64 = 16 << 20;
/// Takes the place of the checksum of a special or forbidden file. It matches no deployed version,
/// so the file counts as the host's own, and is kept.
const UNREADABLE: &str = "unreadable";

impl Operation for DescribeFiles {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Option<Description>> {
        let recorded = match &self.recorded {
            Some(checksum) => {
                record::versions(step)?.filter(|versions| versions_checksum(versions) == *checksum)
            }
            None => Some(Versions::new()),
        };
        let Some(recorded) = recorded else { return Ok(None) };

        let root = Path::new(&self.directory);
        let mut paths = self.paths;
        paths.extend(recorded.keys());

        let entries = Abridged::new(describe_all(root, &paths, step.host)?, &recorded);
        Ok(Some(Description { entries, store: store(root, step.host)? }))
    }

    fn account(&self) -> Account<'_> {
        Account::WriterOf(&self.directory)
    }
}

impl Operation for ListFiles {
    fn perform(self, _: &mut Step<'_>) -> anyhow::Result<Paths> {
        let mut visit = |path: &Path| {
            let name = path.file_name().unwrap_or_default();
            let is_own = name.as_bytes().starts_with(b".weft-");
            if is_own || self.skipped.contains(path) { Visit::Skip } else { Visit::Include }
        };

        let mut files = Paths::default();
        for start in &self.paths {
            let entries = tree::walk(Path::new(&self.directory), start, &mut visit)?.into_iter();
            files.extend(entries.filter(|(_, metadata)| !metadata.is_dir()).map(|(path, _)| path));
        }
        Ok(files)
    }

    fn account(&self) -> Account<'_> {
        Account::WriterOf(&self.directory)
    }
}

impl Operation for SaveIndex {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        index::save(&step.host.project);
        Ok(())
    }

    fn account(&self) -> Account<'_> {
        Account::WriterOf(&self.directory)
    }
}

impl Operation for StampFiles {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Vec<Option<Stamp>>> {
        index::load(&step.host.project);
        let mut stamps = Vec::new();
        for path in &self.paths {
            step.host.check()?;
            stamps.push(match stamp(&Path::new(&self.directory).join(path)) {
                Err(error) if is_forbidden(&error) => None,
                result => if_present(result).with_context(|| unreadable(path))?.flatten(),
            });
        }
        Ok(stamps)
    }

    fn account(&self) -> Account<'_> {
        Account::WriterOf(&self.directory)
    }
}

fn describe_all(root: &Path, paths: &Paths, host: &Host) -> anyhow::Result<Tree> {
    index::load(&host.project);

    let mut tree = Tree::new();
    for path in paths {
        host.check()?;
        let entry = if_present(describe(&root.join(path))).with_context(|| unreadable(path))?;

        if let Some(entry) = entry
            && entry.content != Content::Link(PLACEHOLDER.into())
        {
            tree.insert(path.clone(), entry);
        }
    }
    Ok(tree)
}

/// Returns root's store. A file server can deny root access, so that one's is in the project.
fn store(root: &Path, host: &Host) -> anyhow::Result<String> {
    let store = if is_on_file_server(root)? {
        root.join(".weft-removed")
    } else {
        store_for(&host.project, root)?
    };
    Ok(store.display().to_string())
}

fn describe(path: &Path) -> io::Result<Entry> {
    let metadata = path.symlink_metadata()?;
    let unreadable = || Entry::new(Content::File(UNREADABLE.into()), &metadata);
    if !(metadata.is_file() || metadata.is_dir() || metadata.is_symlink()) {
        return Ok(unreadable());
    }

    let mut entry = match Entry::read(path, &metadata) {
        Err(error) if is_forbidden(&error) => unreadable(),
        result => result?,
    };
    entry.is_dangling = metadata.is_symlink() && matches!(if_present(path.metadata()), Ok(None));
    Ok(entry)
}

fn stamp(path: &Path) -> io::Result<Option<Stamp>> {
    let metadata = path.metadata()?;
    if !metadata.is_file() {
        return Ok(None);
    }

    let checksum = if metadata.len() > MAX_STAMPED_BYTES {
        format!("{}@{}.{:09}", metadata.len(), metadata.mtime(), metadata.mtime_nsec())
    } else {
        checksum(path)?
    };
    Ok(Some(Stamp {
        checksum,
        created: creation_time(path)?,
        changed: change_time(&metadata).max(change_time(&path.symlink_metadata()?)),
    }))
}

/// Returns zero if the kernel or the file system does not know the time. `Metadata::created` always
/// fails with musl, so this asks the kernel itself.
fn creation_time(path: &Path) -> io::Result<i64> {
    let status = match statx(CWD, path, AtFlags::empty(), StatxFlags::BTIME) {
        Err(Errno::NOSYS) => return Ok(0),
        result => result?,
    };
    if status.stx_mask & StatxFlags::BTIME.bits() == 0 {
        return Ok(0);
    }

    let time = status.stx_btime;
    Ok(time.tv_sec.saturating_mul(1_000_000_000).saturating_add(time.tv_nsec.into()))
}

fn is_forbidden(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink, time::UNIX_EPOCH};

    use nix::{sys::stat::Mode, unistd::mkfifo};
    use tempfile::TempDir;

    use super::*;
    use crate::operations::files::perform;

    #[test]
    fn description_omits_placeholders_and_opens_no_pipe() {
        let project = project();
        let paths = ["./conf/a", "./conf/a/below", "./dangling", "./moved", "./moved/a", "./pipe"];

        let tree = describe_all(project.path(), &Paths::from_iter(paths), &Host::for_test("shop"))
            .unwrap();

        let described = Paths::from_iter(tree.keys());
        assert_eq!(described, Paths::from_iter(["./conf/a", "./dangling", "./pipe"]));
        assert!(tree[Path::new("./dangling")].is_dangling);
        assert_eq!(tree[Path::new("./pipe")].content, Content::File(UNREADABLE.into()));
    }

    #[test]
    fn listing_has_only_the_services_files() {
        let project = project();
        let request = ListFiles {
            directory: name(&project),
            paths: Paths::from_iter([".", "./missing"]),
            skipped: Paths::from_iter(["./moved"]),
        };

        let files = perform(request, io::empty()).unwrap();

        assert_eq!(files, Paths::from_iter(["./conf/a", "./dangling"]));
    }

    #[test]
    fn only_regular_files_have_stamps() {
        let project = project();
        let paths = ["./conf/a", "./conf", "./pipe", "./dangling"].map(Into::into).into();

        let stamps = perform(StampFiles { directory: name(&project), paths }, io::empty()).unwrap();

        let expected = checksum(&project.path().join("conf/a")).unwrap();
        assert_eq!(stamps[0].as_ref().unwrap().checksum, expected);
        assert!(stamps[1..].iter().all(Option::is_none));
    }

    #[test]
    fn creation_time_is_in_nanoseconds() {
        let project = project();
        let path = project.path().join("conf/a");

        if let Ok(created) = path.metadata().unwrap().created() {
            let expected = created.duration_since(UNIX_EPOCH).unwrap().as_nanos();
            assert_eq!(u128::try_from(creation_time(&path).unwrap()).unwrap(), expected);
        }
        assert!(creation_time(&project.path().join("dangling")).is_err());
    }

    fn project() -> TempDir {
        let project = tempfile::tempdir().unwrap();
        let root = project.path();
        fs::create_dir(root.join("conf")).unwrap();
        fs::write(root.join("conf/a"), "a").unwrap();
        fs::write(root.join("conf/.weft-draft"), "").unwrap();
        symlink("nowhere", root.join("dangling")).unwrap();
        symlink(PLACEHOLDER, root.join("moved")).unwrap();
        mkfifo(&root.join("pipe"), Mode::S_IRWXU).unwrap();
        project
    }

    fn name(project: &TempDir) -> String {
        project.path().display().to_string()
    }
}
