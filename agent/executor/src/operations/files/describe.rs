//! Describes the files that this host has.

use std::{
    fs::{self, Metadata},
    io,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::Path,
    time::UNIX_EPOCH,
};

use anyhow::Context as _;
use weft_host::container::volumes::PLACEHOLDER;

use crate::{
    index::{self, checksum},
    operations::{Account, Operation, step::Step},
    paths::Paths,
    protocol::files::{DescribeFiles, ListFiles, Stamp, StampFiles},
    tree::{Content, Entry, Tree, if_present, unreadable},
};

/// The size above which a stamp has the file's size and time in place of its checksum. Reading a
/// large file, such as a model, would slow a deployment down.
const MAX_STAMPED_BYTES: u64 = 16 << 20;
/// Takes the place of the checksum of a special or forbidden file. It matches no deployed version,
/// so the file counts as the host's own, and is kept.
const UNREADABLE: &str = "unreadable";

impl Operation for DescribeFiles {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Tree> {
        index::load(&step.host.project);
        let mut tree = Tree::new();
        for path in &self.paths {
            step.host.check()?;
            let entry = if_present(describe(&Path::new(&self.directory).join(path)))
                .with_context(|| unreadable(path))?;

            if let Some(entry) = entry
                && entry.content != Content::Link(PLACEHOLDER.into())
            {
                tree.insert(path.clone(), entry);
            }
        }
        Ok(tree)
    }

    fn account(&self) -> Account<'_> {
        Account::WriterOf(&self.directory)
    }
}

impl Operation for ListFiles {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Option<Paths>> {
        let root = Path::new(&self.directory);
        let mut files = Paths::default();
        if if_present(root.join(&self.path).metadata())?.is_none() {
            return Ok(Some(files));
        }

        let mut pending = vec![self.path.clone()];
        while let Some(path) = pending.pop() {
            step.host.check()?;
            let absolute = root.join(&path);
            if path.file_name().is_some_and(|name| name.as_bytes().starts_with(b".weft-")) {
                continue;
            }
            let Some(metadata) = if_present(absolute.symlink_metadata())? else { continue };

            if metadata.is_dir() {
                let children = match fs::read_dir(&absolute) {
                    Err(error) if is_forbidden(&error) => return Ok(None),
                    result => if_present(result).with_context(|| unreadable(&path))?,
                };
                for child in children.into_iter().flatten() {
                    pending.push(path.join(child?.file_name()));
                }
            } else {
                files.insert(path);
            }

            if files.iter().len() > self.limit {
                return Ok(None);
            }
        }
        Ok(Some(files))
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
    let age = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Ok(Some(Stamp {
        checksum,
        created: age.and_then(|age| age.as_nanos().try_into().ok()).unwrap_or(0),
        changed: change_time(&metadata).max(change_time(&path.symlink_metadata()?)),
    }))
}

fn change_time(metadata: &Metadata) -> i64 {
    metadata.ctime().saturating_mul(1_000_000_000).saturating_add(metadata.ctime_nsec())
}

fn is_forbidden(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use nix::{sys::stat::Mode, unistd::mkfifo};
    use tempfile::TempDir;

    use super::*;
    use crate::operations::files::perform;

    #[test]
    fn description_omits_placeholders_and_opens_no_pipe() {
        let project = project();
        let paths = ["./conf/a", "./conf/a/below", "./dangling", "./moved", "./moved/a", "./pipe"];
        let request = DescribeFiles { directory: name(&project), paths: Paths::from_iter(paths) };

        let tree = perform(request, io::empty()).unwrap();

        let described = Paths::from_iter(tree.keys());
        assert_eq!(described, Paths::from_iter(["./conf/a", "./dangling", "./pipe"]));
        assert!(tree[Path::new("./dangling")].is_dangling);
        assert_eq!(tree[Path::new("./pipe")].content, Content::File(UNREADABLE.into()));
    }

    #[test]
    fn listing_stops_at_its_limit() {
        let project = project();
        let list = |path: &str, limit| {
            let request = ListFiles { directory: name(&project), path: path.into(), limit };
            perform(request, io::empty()).unwrap()
        };

        assert_eq!(list("./conf", 1), Some(Paths::from_iter(["./conf/a"])));
        assert_eq!(list("./conf", 0), None);
        assert_eq!(list("./moved", 0), Some(Paths::default()));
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
