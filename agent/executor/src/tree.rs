//! Describes the files of a directory, on this host or on another.

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, Metadata},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use nix::errno::Errno;
use serde::{Deserialize, Serialize};

use crate::{index::checksum, paths::text};

/// The entries of a directory, by paths that start with `./`.
pub type Tree = BTreeMap<PathBuf, Entry>;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Entry {
    pub content: Content,
    pub mode: u32,
    pub owner: Owner,
    pub modified: i64,
    /// The size of a regular file.
    pub bytes: u64,
    /// Whether the entry is a link on another host that leads nowhere.
    pub is_dangling: bool,
}

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum Content {
    #[default]
    Directory,
    /// A regular file with this checksum.
    File(String),
    /// A symbolic link to this target.
    Link(#[serde(with = "text")] PathBuf),
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

/// The treatment of a path in a [`walk`].
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum Visit {
    Skip,
    Include,
    /// Includes the target of a symbolic link in its place.
    Follow,
}

/// Lists `start` and everything below it. Omits sockets, pipes and devices, which cannot be copied,
/// and the files that vanish meanwhile.
pub fn walk(
    root: &Path,
    start: &Path,
    visit: &mut dyn FnMut(&Path) -> Visit,
) -> anyhow::Result<BTreeMap<PathBuf, Metadata>> {
    let mut found = BTreeMap::new();
    let mut pending = vec![start.to_owned()];
    while let Some(path) = pending.pop() {
        let absolute = root.join(&path);
        let metadata = match visit(&path) {
            Visit::Skip => continue,
            Visit::Include => absolute.symlink_metadata(),
            Visit::Follow => absolute.metadata(),
        };
        let metadata = match metadata {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            result => result.with_context(|| unreadable(&path))?,
        };

        if metadata.is_dir() {
            for child in fs::read_dir(&absolute).with_context(|| unreadable(&path))? {
                pending.push(path.join(child?.file_name()));
            }
        }
        if metadata.is_dir() || metadata.is_file() || metadata.is_symlink() {
            found.insert(path, metadata);
        }
    }
    Ok(found)
}

/// Like [`walk`], but also has the checksums. Reads only the files that the [index](crate::index)
/// does not know.
pub fn read(
    root: &Path,
    start: &Path,
    visit: &mut dyn FnMut(&Path) -> Visit,
) -> anyhow::Result<Tree> {
    let mut tree = Tree::new();
    for (path, metadata) in walk(root, start, visit)? {
        let entry = Entry::read(&root.join(&path), &metadata).with_context(|| unreadable(&path))?;
        tree.insert(path, entry);
    }
    Ok(tree)
}

impl Entry {
    pub(crate) fn read(path: &Path, metadata: &Metadata) -> io::Result<Self> {
        let content = if metadata.is_dir() {
            Content::Directory
        } else if metadata.is_symlink() {
            Content::Link(path.read_link()?)
        } else {
            Content::File(checksum(path)?)
        };
        Ok(Self::new(content, metadata))
    }

    pub(crate) fn new(content: Content, metadata: &Metadata) -> Self {
        Self {
            content,
            mode: metadata.mode() & 0o7777,
            owner: Owner { uid: metadata.uid(), gid: metadata.gid() },
            modified: metadata.mtime(),
            bytes: if metadata.is_file() { metadata.len() } else { 0 },
            is_dangling: false,
        }
    }

    pub fn is_directory(&self) -> bool {
        self.content == Content::Directory
    }

    /// Returns the mode and the content, as `files.json` stores them.
    pub fn version(&self) -> String {
        format!("{:o} {}", self.mode, self.content)
    }

    pub(crate) fn from_version(version: &str) -> Option<Self> {
        let (mode, content) = version.split_once(' ')?;
        let content = match content.split_once(' ') {
            Some(("file", checksum)) => Content::File(checksum.into()),
            Some(("link", target)) => Content::Link(text::decode(target)?),
            None if content == "directory" => Content::Directory,
            _ => return None,
        };
        Some(Self { content, mode: u32::from_str_radix(mode, 8).ok()?, ..Self::default() })
    }
}

impl Content {
    /// Returns whether a [version](Entry::version) has this content, with any mode.
    pub fn is_in(&self, version: &str) -> bool {
        version.split_once(' ').is_some_and(|(_, content)| content == self.to_string())
    }
}

impl fmt::Display for Content {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory => formatter.write_str("directory"),
            Self::File(checksum) => write!(formatter, "file {checksum}"),
            Self::Link(target) => write!(formatter, "link {}", text::encode(target)),
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.uid, self.gid)
    }
}

/// Returns the Unix time in nanoseconds of a file's last change.
pub fn change_time(metadata: &Metadata) -> i64 {
    metadata.ctime().saturating_mul(1_000_000_000).saturating_add(metadata.ctime_nsec())
}

/// Turns the error for a path that leads nowhere into `None`.
pub fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) => match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
            _ => Err(error),
        },
    }
}

/// Returns whether the kernel has refused access.
pub fn is_denied(error: &anyhow::Error) -> bool {
    error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::PermissionDenied)
}

pub(crate) fn unreadable(path: &Path) -> String {
    format!("cannot read {}", path.display())
}
