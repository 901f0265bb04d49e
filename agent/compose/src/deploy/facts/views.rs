//! The project as each host will see it after the deployment.
//!
//! A host can have its own `.env`, or an edited Compose file. Those can select other images, build
//! arguments and mounts there, so the plan must not rely on this host's configuration alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use weft_executor::paths::Paths;
use weft_model::NodeId;

use crate::read::project::{Mount, Project};

#[derive(Deserialize, Serialize)]
pub(crate) struct Views {
    pub(crate) local: View,
    /// The views of the hosts that have their own version of one of Compose's inputs.
    pub(crate) others: BTreeMap<NodeId, View>,
}

/// One host's configuration, with weft's settings but with the paths of this host.
#[derive(Deserialize, Serialize)]
pub(crate) struct View {
    #[serde(with = "super::document")]
    pub(crate) project: Project,
    /// The services that start without `--profile`.
    pub(crate) enabled: BTreeSet<String>,
    /// The files in the project's directory that Compose reads.
    pub(crate) inputs: Paths,
    /// The absolute paths of its files with variables.
    pub(crate) env_files: Paths,
    /// The values of the variables from which secrets and configs take their content.
    pub(crate) variables: BTreeMap<String, String>,
}

impl Views {
    pub(crate) fn has_own(&self, host: NodeId) -> bool {
        self.others.contains_key(&host)
    }

    pub(crate) fn of(&self, host: NodeId) -> &View {
        self.others.get(&host).unwrap_or(&self.local)
    }
}

impl View {
    /// Returns the host paths that a service mounts, including the files of its secrets and configs.
    pub(crate) fn mounted_by(&self, service: &str) -> Vec<PathBuf> {
        let Some(service) = self.project.services.get(service) else { return Vec::new() };
        let mounts = service.volumes.iter().filter_map(|mount| mounted_path(&self.project, mount));
        mounts.map(Path::to_owned).chain(self.project.attached_files(service)).collect()
    }
}

/// Returns the host path behind a mount: the source of a bind mount, or the path to which a volume
/// is bound. Returns `None` for any other mount.
pub(crate) fn mounted_path<'a>(project: &'a Project, mount: &'a Mount) -> Option<&'a Path> {
    match project.volume_of(mount) {
        Some(volume) => volume.bound_path().map(Path::new),
        None => mount.is_bind().then(|| Path::new(&mount.source)),
    }
}
