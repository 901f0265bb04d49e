//! The project's files, here and on the other hosts.

use std::{collections::BTreeMap, path::PathBuf};

use serde::{Deserialize, Serialize};
use weft_executor::{
    paths::{Paths, text},
    tree::Tree,
};
use weft_model::NodeId;

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct FileFacts {
    pub(crate) directory: Directory,
    /// The hosts other than this one.
    pub(crate) hosts: BTreeMap<NodeId, HostFiles>,
    pub(crate) mounted: MountedPaths,
}

/// The project's directory on this host.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Directory {
    /// The files that Git tracks, or `None` without Git.
    pub(crate) tracked: Option<Paths>,
    /// The paths that Git ignores in the directories that are declared as files.
    pub(crate) omitted: Paths,
    /// The other path in the project to which a mount, a secret or one of Compose's inputs leads.
    pub(crate) link_targets: BTreeMap<PathBuf, PathBuf>,
    /// The links on the way to those paths whose targets other hosts would lack. A link further down
    /// in a mounted directory stays a link, because the container resolves it.
    pub(crate) outside_links: Paths,
    /// The paths that some host needs, and that this directory lacks although the original had them.
    pub(crate) lacking: Paths,

    /// The entries that at least one host gets.
    #[serde(with = "text::keys")]
    pub(crate) tree: Tree,
    /// The other paths in those directories.
    pub(crate) unread: Paths,
    /// The paths that some host has recorded, and that the directory no longer has.
    pub(crate) deleted: Paths,
    /// Those of the deleted paths that Git would ignore.
    pub(crate) ignored: Paths,
    /// The files that leave this host as data, and that may be the operator's.
    pub(crate) editable: Paths,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct HostFiles {
    /// The host's entries at the paths that it gets or has recorded.
    #[serde(with = "text::keys")]
    pub(crate) tree: Tree,
    pub(crate) namesakes: Namesakes,
    /// The files that have been added or changed there, in the declared paths whose services leave.
    pub(crate) written: Paths,
    /// The files in those paths that Git ignores.
    pub(crate) omitted: Paths,
    /// The directory in which the host sets files aside.
    pub(crate) store: String,
}

/// For each user and group ID of this host, that of the account with the same name on another.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Namesakes {
    pub(crate) users: BTreeMap<u32, u32>,
    pub(crate) groups: BTreeMap<u32, u32>,
}

/// A host's response about its files.
#[derive(Default)]
pub(crate) struct DescribedFiles {
    pub(crate) paths: Paths,
    /// The entries at those of `paths` that exist.
    pub(crate) tree: Tree,
    /// The directory in which the host sets files aside.
    pub(crate) store: String,
}

/// The paths in this host's directory that services mount or Compose reads.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct MountedPaths {
    /// The Unix time in nanoseconds of the operator's last change in each directory. It is 0 if no
    /// service on this host mounts it.
    pub(crate) directories: BTreeMap<PathBuf, i64>,
    /// The single files that are data although Git tracks them.
    pub(crate) tracked_data: Paths,
}

impl Directory {
    /// Adds the targets of the links among `paths`, because a link within the project stands for both.
    pub(crate) fn with_targets(&self, mut paths: Paths) -> Paths {
        let targets = paths.iter().filter_map(|path| self.link_targets.get(path));
        paths.extend(targets.collect::<Vec<_>>());
        paths
    }
}
