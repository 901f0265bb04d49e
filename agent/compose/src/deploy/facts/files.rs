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
    /// Without Git, the sources in the build contexts that are subdirectories.
    pub(crate) sources: Paths,
    /// The other path in the project to which a mount, a secret or one of Compose's inputs leads.
    pub(crate) link_targets: BTreeMap<PathBuf, PathBuf>,
    /// The links on the way to those paths whose targets other hosts would lack. A link further down
    /// in a mounted directory stays a link, because the container resolves it.
    pub(crate) outside_links: Paths,
    /// Whether a deployment has created the directory.
    pub(crate) is_copy: bool,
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
    /// The entries that are project files because Git tracks them, although a service can write them.
    #[serde(with = "text::keys")]
    pub(crate) writable: Tree,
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
    pub(crate) searched: Paths,
    /// The searched paths that have a file which is not among `paths`.
    pub(crate) with_other_files: Paths,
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
    /// The target of each link to another path in the project.
    pub(crate) link_targets: BTreeMap<PathBuf, PathBuf>,
    /// The single files that are data although Git tracks them, as after an uncommitted edit.
    pub(crate) tracked_data: Paths,
}
