//! The records that each host keeps of a project. They are stored data, and
//! `docs/internals/compose-deploy.md` describes their format. Performs no I/O.
//!
//! An item is a volume or a path with data, and its place is the path at which containers mount it.
//! When an item moves, the destination first records its copy as incoming. After the source has
//! handed the data over, that copy is parked, until a rename attaches it to the place. Old copies
//! are retired: they stay on disk, outside the place.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use weft_executor::{
    paths::{Paths, text, text_checksum},
    protocol::files::{self, Versions},
};
use weft_model::{CollectTree as _, EndpointId, NodeId};

use crate::read::record::Nodes;

/// The names of the records.
pub(crate) const DEPLOYMENT: &str = "deployment.json";
pub(crate) const DATA: &str = "data.json";
pub(crate) const FILES: &str = files::RECORD;
pub(crate) const IMAGES: &str = "images.json";
pub(crate) const KEPT: &str = "kept.json";
pub(crate) const MOUNTS: &str = "mounts.json";

/// The hosts of each service.
pub(crate) type Assignment = BTreeMap<String, Nodes>;

/// A volume or path with data. It has the same identity on every host.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Item {
    Volume(String),
    /// A path relative to the project's directory.
    ProjectPath(String),
    OutsidePath(String),
    Anonymous {
        service: String,
        replica: u32,
        target: String,
    },
}

impl Item {
    /// Returns the item at a `path` of the form `./PATH`.
    pub(crate) fn in_project(path: &Path) -> Self {
        Self::ProjectPath(path.strip_prefix(".").unwrap_or(path).display().to_string())
    }

    pub(crate) fn contains(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::ProjectPath(outer), Self::ProjectPath(inner))
            | (Self::OutsidePath(outer), Self::OutsidePath(inner)) => {
                Path::new(inner).starts_with(outer)
            }
            _ => self == other,
        }
    }

    pub(crate) fn is_path(&self) -> bool {
        matches!(self, Self::ProjectPath(_) | Self::OutsidePath(_))
    }
}

impl fmt::Display for Item {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) | Self::OutsidePath(name) => formatter.write_str(name),
            Self::ProjectPath(path) => write!(formatter, "./{path}"),
            Self::Anonymous { service, replica, target } => {
                write!(formatter, "{service}-{replica}:{target}")
            }
        }
    }
}

/// The content of `data.json`, which lists the host's copies of each volume or path.
#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct DataRecord {
    pub(crate) items: Vec<ItemRecord>,
}

#[derive(Clone, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct ItemRecord {
    pub(crate) item: Item,
    pub(crate) copies: Copies,
}

impl DataRecord {
    /// Omits the items of which the host has no copy.
    pub(crate) fn new(copies: &BTreeMap<Item, Copies>) -> Self {
        let mut items = Vec::new();
        for (item, copies) in copies.iter().filter(|(_, copies)| **copies != Copies::default()) {
            items.push(ItemRecord { item: item.clone(), copies: copies.clone() });
        }
        Self { items }
    }

    pub(crate) fn copies(&self) -> BTreeMap<Item, Copies> {
        self.items.iter().map(|entry| (entry.item.clone(), entry.copies.clone())).collect_tree()
    }
}

/// One host's copies of an item. The item's place is the path at which containers find it.
#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(default)]
pub(crate) struct Copies {
    /// Whether the mounted volume or path has the current data. While `parked` is set, this instead
    /// records that moving the parked copy there has begun.
    pub(crate) current: bool,
    /// The path of current data that is not in its place yet.
    pub(crate) parked: Option<String>,
    pub(crate) incoming: Option<Incoming>,
    /// The deployment in which this host handed its data over.
    pub(crate) handover: Option<String>,
    /// The outline of the place when this host gave up its copy. If the outline has
    /// changed, something has written to the place since.
    pub(crate) outdated: Option<String>,
    /// The paths of old copies, newest last.
    pub(crate) retired: Vec<String>,
    /// The name of an anonymous volume. Once the container is removed, only this record links the
    /// volume to its service.
    pub(crate) volume: Option<String>,
    /// Whether the item is a single file.
    pub(crate) file: bool,
    /// Whether the path had content when it was recorded as current. If it is later found empty,
    /// its data has been lost.
    pub(crate) filled: bool,
}

/// A verified copy. It is current once its source has recorded the handover.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct Incoming {
    pub(crate) from: NodeId,
    pub(crate) deployment: String,
    pub(crate) path: String,
}

/// Selects one of a host's [`Copies`].
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Slot {
    Place,
    Parked,
    Incoming,
    /// The newest retired copy.
    Retired,
}

impl Slot {
    /// Returns the slot of this copy after [`Copies::adopt`].
    pub(crate) fn after_adoption(self) -> Self {
        if self == Self::Place { Self::Place } else { Self::Parked }
    }
}

impl Copies {
    /// Returns the path of a copy that is outside the place.
    pub(crate) fn path(&self, slot: Slot) -> Option<&String> {
        match slot {
            Slot::Place => None,
            Slot::Parked => self.parked.as_ref(),
            Slot::Incoming => self.incoming.as_ref().map(|incoming| &incoming.path),
            Slot::Retired => self.retired.last(),
        }
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = &String> {
        self.retired.iter().chain(&self.parked).chain(self.path(Slot::Incoming))
    }

    /// Forgets the copies whose paths do not exist. A deployment records a rename before it carries
    /// it out, so an interruption can leave a path in the record that was never created, or that
    /// has been renamed.
    pub(crate) fn retain(&mut self, exists: impl Fn(&str) -> bool) {
        self.parked.take_if(|path| !exists(path));
        self.incoming.take_if(|incoming| !exists(&incoming.path));
        self.retired.retain(|path| exists(path));
    }

    /// Records the copy in `slot` as this host's only current one, and parks it if it is outside
    /// the place. Any other parked or incoming copy is recorded as retired.
    pub(crate) fn adopt(&mut self, slot: Slot) {
        let path = self.take(slot);
        self.shelve(Slot::Parked);
        self.shelve(Slot::Incoming);

        self.parked = path;
        self.handover = None;
        match slot {
            Slot::Place => {
                self.current = true;
                self.outdated = None;
            }
            // Keep `current`, which records whether attaching this copy has begun.
            Slot::Parked => {}
            Slot::Incoming | Slot::Retired => self.current = false,
        }
    }

    pub(crate) fn receive(&mut self, incoming: Incoming) {
        self.shelve(Slot::Incoming);
        self.incoming = Some(incoming);
    }

    /// Marks the copy in `slot` as old. Stores the `outline` of the mounted path, so that later
    /// writes to it can be detected.
    pub(crate) fn give_up(&mut self, slot: Slot, outline: String) {
        self.shelve(slot);
        self.current = false;
        self.outdated = Some(outline);
    }

    /// Prepares for the rename of the parked copy to the place.
    pub(crate) fn begin_attach(&mut self) {
        self.current = true;
        self.outdated = None;
    }

    /// Records the copy in `slot` as retired, if there is one outside the place.
    fn shelve(&mut self, slot: Slot) {
        if let Some(path) = self.take(slot) {
            self.retired.push(path);
        }
    }

    fn take(&mut self, slot: Slot) -> Option<String> {
        match slot {
            Slot::Place => None,
            Slot::Parked => self.parked.take(),
            Slot::Incoming => self.incoming.take().map(|incoming| incoming.path),
            Slot::Retired => self.retired.pop(),
        }
    }
}

/// The content of `deployment.json`, which tracks the project's past and unfinished deployments.
#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct DeploymentRecord {
    /// Counts the deployments that have begun.
    pub(crate) revision: u64,
    /// The release of the last deployment that has begun. Release 0.9.0 drops it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) release: Option<ReleaseRecord>,
    pub(crate) directory: Option<String>,
    /// The hosts that run services of the project. While a deployment is pending, it also includes
    /// every host that the deployment has connected to.
    pub(crate) hosts: Nodes,
    /// The placements of the last deployments, newest last.
    pub(crate) history: Vec<Assignment>,
    pub(crate) pending: Option<Pending>,
    /// Whether a deployment has begun to remove a bridge network of the project, and has not yet
    /// recreated the containers that refer to it.
    pub(crate) left_bridge: bool,
    /// The services whose containers here have been replaced, and have not proved to work yet.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) replaced: BTreeSet<String>,
    /// The services whose containers here have yet to restart, each with the dependency that has
    /// caused that.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) stale: BTreeMap<String, String>,
    /// The endpoints that a command has drained here.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) drained: BTreeSet<EndpointId>,
}

/// The version of the project that a deployment brings, and the operator who runs it.
#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct ReleaseRecord {
    /// Git's `HEAD`, if the directory has one.
    pub(crate) commit: Option<String>,
    /// Whether a tracked file differed from that commit.
    #[serde(rename = "edited")]
    pub(crate) is_edited: bool,
    /// The services that the command has named. Empty for the whole project.
    pub(crate) services: Vec<String>,
    pub(crate) user: String,
    /// The name of the deploying host.
    pub(crate) host: String,
    /// The Unix time of the deployment's start.
    pub(crate) time: i64,
}

/// The facts that a repeated command needs to finish a deployment.
#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Pending {
    /// The values of `--place`.
    pub(crate) requests: Assignment,
    /// The services that ran before the deployment began.
    pub(crate) running: BTreeSet<String>,
    /// The fingerprint of the image that each service takes to a new host.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) images: BTreeMap<String, String>,
    /// For each tag, the fingerprints of the images that this host's image replaces on all replicas.
    /// Only the deploying host has them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) superseded: BTreeMap<String, BTreeSet<String>>,
}

/// The content of `files.json`, which tracks the project files that deployments have installed.
/// A record of release 0.7.0 has only `versions`.
#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct FilesRecord {
    /// The versions that deployments have installed, by path. A file with any other content has
    /// been edited on this host.
    #[serde(with = "text::keys")]
    pub(crate) versions: Versions,
    /// The paths that have come from each directory, which is named as `NODE:PATH`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) sent: BTreeMap<String, Paths>,
    /// The `UID:GID` that each path was given.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", with = "text::keys")]
    pub(crate) owners: BTreeMap<PathBuf, String>,
    /// The version of each file that has come from the operator's directory as data, or without need.
    /// It counts as unedited, but is not updated or removed.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", with = "text::keys")]
    pub(crate) seeded: BTreeMap<PathBuf, String>,
    /// The checksum of each file that was edited on this host, as the last deployment found it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", with = "text::keys")]
    pub(crate) edited: BTreeMap<PathBuf, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<Origin>,
    /// Whether `versions` has only paths that the host had a reason to get. Only 0.9.0 reads it.
    #[serde(rename = "selective", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_selective: bool,
}

impl FilesRecord {
    /// The size of the JSON text up to which the record always travels whole.
    pub(crate) const SMALL_BYTES: usize = 16 << 10;

    /// Returns the name under which the deploying host caches a larger record of `host`.
    pub(crate) fn cache_name(host: NodeId) -> String {
        format!("files-{host}.json")
    }

    /// Takes the entries of the paths that pass `test` from `other`.
    pub(crate) fn adopt(&mut self, other: &Self, test: &dyn Fn(&Path) -> bool) {
        adopt_entries(&mut self.versions, &other.versions, test);
        adopt_entries(&mut self.owners, &other.owners, test);
        adopt_entries(&mut self.seeded, &other.seeded, test);
        adopt_entries(&mut self.edited, &other.edited, test);

        for paths in self.sent.values_mut() {
            paths.retain(|path| !test(path));
        }
        for (sender, paths) in &other.sent {
            self.sent
                .entry(sender.clone())
                .or_default()
                .extend(paths.iter().filter(|path| test(path)));
        }
    }

    pub(crate) fn forget(&mut self, path: &Path) {
        self.versions.remove(path);
        self.owners.remove(path);
        self.seeded.remove(path);
        self.edited.remove(path);
        for paths in self.sent.values_mut() {
            paths.remove(path);
        }
    }
}

fn adopt_entries<T: Clone>(
    entries: &mut BTreeMap<PathBuf, T>,
    others: &BTreeMap<PathBuf, T>,
    test: &dyn Fn(&Path) -> bool,
) {
    entries.retain(|path, _| !test(path));
    for (path, value) in others.iter().filter(|(path, _)| test(path)) {
        entries.insert(path.clone(), value.clone());
    }
}

/// The directory from which this host has got its files.
#[derive(Clone, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Origin {
    pub(crate) node: NodeId,
    pub(crate) name: String,
    pub(crate) directory: String,
    /// The paths that the origin has, and that another checkout may lack.
    #[serde(default)]
    pub(crate) restricted: Paths,
    /// The paths that this host needs.
    #[serde(default)]
    pub(crate) needed: Paths,
    /// Whether this host had the project before its first deployment, so that its directory is more
    /// than a partial copy.
    #[serde(default, rename = "independent", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_independent: bool,
}

/// The content of `images.json`, which tracks the images that deployments have built.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct ImagesRecord {
    /// The images by tag.
    pub(crate) built: BTreeMap<String, Built>,
}

#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Built {
    /// The digest of the build's settings.
    pub(crate) settings: String,
    /// The digest of its sources.
    pub(crate) sources: String,
    pub(crate) fingerprint: String,
    /// Whether the image is older than this record, and may come from other sources.
    #[serde(rename = "assumed")]
    pub(crate) is_assumed: bool,
    /// Whether the build's context had a service's data, or another service's secret.
    pub(crate) has_data: bool,
    /// Whether the image came from a registry, although the project could build it.
    #[serde(rename = "pulled", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_pulled: bool,
    /// Whether a context was a URL, whose content `sources` does not cover.
    #[serde(rename = "remote", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_remote: bool,
}

impl Built {
    /// Returns whether the image can stand for another build from the same settings and sources.
    pub(crate) fn is_reusable(&self) -> bool {
        !self.is_assumed && !self.has_data && !self.is_remote
    }

    pub(crate) fn has_same_inputs(&self, other: &Self) -> bool {
        self.settings == other.settings && self.sources == other.sources
    }
}

/// The content of `kept.json`. It is no part of `images.json`, from which release 0.9.0 would drop it.
#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct KeptRecord {
    /// The builds that a deployment has replaced, the most recently replaced last.
    pub(crate) builds: Vec<KeptBuild>,
}

#[derive(Clone, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct KeptBuild {
    /// The tag that the image had while its services used it.
    pub(crate) tag: String,
    /// The tag that now protects it from `docker image prune`.
    pub(crate) kept_tag: String,
    pub(crate) built: Built,
}

impl KeptBuild {
    pub(crate) fn new(project: &str, tag: &str, built: Built) -> Self {
        let digest = text_checksum(&[project, tag, &built.settings, &built.sources].join(" "));
        let kept_tag = format!("weft.invalid/kept:{project:.100}-{digest:.16}");
        Self { tag: tag.into(), kept_tag, built }
    }
}

/// The content of `mounts.json`, which tracks the files that running containers have read. Times are
/// Unix times in nanoseconds.
#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct MountsRecord {
    /// The start of the last complete deployment from this host.
    pub(crate) checked: i64,
    /// The containers by name.
    pub(crate) containers: BTreeMap<String, Seen>,
}

#[derive(Clone, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct Seen {
    /// The container's start, to which the checksums apply.
    pub(crate) started: i64,
    pub(crate) files: BTreeMap<PathBuf, String>,
    /// The mounted directories that an unfinished deployment changes.
    pub(crate) directories: Paths,
    /// The container's ID, to which `contents` applies.
    pub(crate) id: String,
    /// The checksums of the configs and secrets that Compose has copied into the container.
    pub(crate) contents: BTreeMap<String, String>,
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn records_of_0_7_0_open_whole() {
        let node = "a".repeat(32);
        let copies = json!({
            "current": true, "parked": "/p", "handover": "1", "outdated": "f", "retired": ["/r"],
            "incoming": {"from": node, "deployment": "2", "path": "/i"}, "volume": "v", "file": true,
            "filled": true,
        });

        assert_opens::<DataRecord>(&json!({"items": [
            {"item": {"volume": "shop_data"}, "copies": copies},
            {"item": {"project_path": "data"}, "copies": copies},
            {"item": {"outside_path": "/srv"}, "copies": copies},
            {"item": {"anonymous": {"service": "db", "replica": 1, "target": "/d"}}, "copies": copies},
        ]}));
        assert_opens::<DeploymentRecord>(&json!({
            "revision": 2, "directory": "/shop", "hosts": [node], "history": [{"db": [node]}],
            "pending": {"requests": {"db": [node]}, "running": ["db"]}, "left_bridge": true,
        }));
        assert_opens::<FilesRecord>(&json!({"versions": {"./.env": ["600 file 00"]}}));
    }

    #[test]
    fn recorded_builds_and_mounts_open_whole() {
        let built = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testbed/released/compose/built");
        let releases: Vec<_> = fs::read_dir(built).unwrap().collect();
        assert!(!releases.is_empty());

        for release in releases {
            let directory = release.unwrap().path();
            let read = |name| serde_json::from_slice(&fs::read(directory.join(name)).unwrap());
            assert_opens::<ImagesRecord>(&read("images.json").unwrap());
            assert_opens::<MountsRecord>(&read("mounts.json").unwrap());
        }
    }

    #[test]
    fn release_and_kept_builds_open_whole() {
        let built = json!({
            "settings": "1", "sources": "2", "fingerprint": "3", "assumed": false, "has_data": false,
            "remote": true,
        });

        assert_opens::<KeptRecord>(
            &json!({"builds": [{"tag": "a", "kept_tag": "b", "built": built}]}),
        );
        assert_opens::<ReleaseRecord>(&json!({
            "commit": "0123", "edited": true, "services": ["web"], "user": "ada", "host": "h1", "time": 1,
        }));
    }

    fn assert_opens<T: DeserializeOwned + Serialize>(stored: &Value) {
        let record: T = serde_json::from_str(&stored.to_string()).unwrap();
        assert_eq!(&json!(record), stored);
    }
}
