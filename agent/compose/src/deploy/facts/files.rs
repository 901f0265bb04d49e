//! The project's files, here and on the other hosts.

use std::{collections::BTreeMap, path::PathBuf};

use serde::{Deserialize, Serialize};
use weft_executor::{
    paths::Paths,
    tree::{Owner, Tree},
};
use weft_model::NodeId;

use super::records::{FilesRecord, Origin};

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct FileFacts {
    /// The hosts other than this one.
    pub(crate) hosts: BTreeMap<NodeId, HostFiles>,
    /// This host's record after the deployment.
    pub(crate) local_record: FilesRecord,
    /// The present version of each single file that is data.
    pub(crate) data_files: BTreeMap<PathBuf, String>,
    pub(crate) mounted: MountedPaths,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct HostFiles {
    pub(crate) comparison: Comparison,
    /// What a deployment from the host's copy must know about this directory.
    pub(crate) origin: Option<Origin>,
    /// The mounted files that lose their owner there, because Compose must read them.
    pub(crate) reowned: Paths,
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

/// The files that one host should have, beside those that it has.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Comparison {
    /// The entries that the host should have, with their owners there.
    pub(crate) wanted: Tree,
    /// The host's entries at the wanted and the deleted paths.
    pub(crate) remote: Tree,
    pub(crate) record: FilesRecord,
    /// Identifies this directory in the host's record.
    pub(crate) sender: String,
    /// The SSH user.
    pub(crate) login: Owner,
    pub(crate) compose_files: Paths,
    /// The paths that any service mounts.
    pub(crate) mounted: Paths,
    /// The project's files that a service can write.
    pub(crate) writable: Paths,
    pub(crate) data: Paths,
    /// The recorded paths that this directory no longer has.
    pub(crate) deleted: Paths,
    /// Those of the deleted paths that Git would ignore. A fresh checkout lacks them too, so their
    /// absence does not show that the operator has deleted them.
    pub(crate) ignored: Paths,
    /// Set if a service on the host can write the whole directory. It then has the only paths that
    /// cannot be that service's data.
    pub(crate) safe_paths: Option<Paths>,
}
