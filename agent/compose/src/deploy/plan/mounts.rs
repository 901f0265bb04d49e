//! Finds the containers whose mounted files, configs or secrets have changed.
//!
//! Compose replaces a container whose settings or image have changed, but it does not look at the
//! files that a container mounts. A process keeps what it has read, and a container keeps seeing a
//! replaced file, so a deployment restarts those containers itself.
//!
//! A file is outdated in a container if it has changed since that container started. The file
//! system has that time, so the answer survives an interruption. The host's [`MountsRecord`] adds
//! the checksums that containers have seen, so that a file which was only touched restarts nothing.

pub(crate) mod replicas;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, path::PathBuf};

use weft_executor::paths::Paths;
use weft_model::CollectTree as _;

use crate::deploy::facts::records::{MountsRecord, Seen};

/// A running container of the project. All times are in nanoseconds on its host's clock.
#[derive(Clone, Default)]
pub(crate) struct Replica {
    pub(crate) name: String,
    pub(crate) id: String,
    pub(crate) service: String,
    pub(crate) started: i64,
    /// Whether the deployment may restart it for a file. If not, the operator gets the command.
    pub(crate) may_restart: bool,

    pub(crate) files: Vec<MountedFile>,
    /// The mounted directories in which something changes, or has changed.
    pub(crate) changed_directories: Paths,
    /// The configs and secrets without a file, by name.
    pub(crate) contents: BTreeMap<String, CopiedContent>,
}

#[derive(Clone, Default)]
pub(crate) struct MountedFile {
    /// The path for messages and for the record.
    pub(crate) path: PathBuf,
    pub(crate) writer: Writer,
    pub(crate) checksum: String,
    pub(crate) created: i64,
    pub(crate) changed: i64,
    /// Whether this deployment replaces the file.
    pub(crate) will_be_replaced: bool,
}

/// The checksums of a config or secret that Compose copies into a container when it creates it.
#[derive(Clone)]
pub(crate) struct CopiedContent {
    pub(crate) copied: String,
    pub(crate) wanted: String,
}

/// The party that can have changed a file without replacing it.
#[derive(Clone, Copy, Default, Eq, PartialEq)]
pub(crate) enum Writer {
    /// No service can write the file.
    #[default]
    Operator,
    /// A service can write the file, but the operator has declared that it is no data.
    Declared,
    /// The file is on another host than the operator's directory, and a service can write it.
    Service,
    Either,
}

/// The change to a file since a container started.
#[derive(Clone, Copy, Eq, PartialEq)]
enum FileChange {
    None,
    Written,
    /// The path names another file now. A container cannot do that to a file that it mounts.
    Replaced,
}

/// The changes that take effect only when the operator restarts a service.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Waiting {
    pub(crate) changed: String,
    /// Whether only a new container gets the change.
    pub(crate) needs_new_container: bool,
}

impl MountsRecord {
    /// Returns the record for `replicas`. `is_new` tests whether the deployment has just started one.
    pub(crate) fn updated(&self, replicas: &[Replica], is_new: impl Fn(&Replica) -> bool) -> Self {
        let mut containers = BTreeMap::new();
        for replica in replicas {
            let seen = replica.seen(self, is_new(replica));
            if !seen.files.is_empty() || !seen.directories.is_empty() || !seen.contents.is_empty() {
                containers.insert(replica.name.clone(), seen);
            }
        }
        Self { checked: self.checked, containers }
    }

    /// Returns the record after a complete deployment, whose plan has named the changed directories.
    pub(crate) fn finished(&self) -> Self {
        let mut record = self.clone();
        for seen in record.containers.values_mut() {
            seen.directories = Paths::default();
        }
        record
    }
}

impl Replica {
    /// Returns whether the deployment replaces this container because of its files.
    pub(crate) fn must_reload(&self, record: &MountsRecord) -> bool {
        self.may_restart && !self.outdated(record).is_empty()
    }

    /// Returns the changes that the container may not use unless it is replaced.
    pub(crate) fn waiting(&self, record: &MountsRecord) -> Option<Waiting> {
        let mut changed = self.outdated(record);
        changed.extend(self.doubtful(record));
        changed.extend(&self.directories(record));

        let needs_new_container = self.changed_contents().next().is_some();
        (!changed.is_empty()).then(|| Waiting { changed: changed.describe(), needs_new_container })
    }

    /// Returns the checksums of the files that this container has certainly read, or has written.
    /// `is_new` states that the deployment has just started it.
    fn seen(&self, record: &MountsRecord, is_new: bool) -> Seen {
        let mut files = BTreeMap::new();
        for file in &self.files {
            let is_seen = match (self.change(file, record), file.writer) {
                (FileChange::None, _) | (FileChange::Written, Writer::Service | Writer::Either) => {
                    true
                }
                (FileChange::Written, Writer::Declared) => is_new,
                (FileChange::Written, Writer::Operator) | (FileChange::Replaced, _) => false,
            };
            let earlier = self.record(record).and_then(|seen| seen.files.get(&file.path));
            if let Some(checksum) = if is_seen { Some(&file.checksum) } else { earlier } {
                files.insert(file.path.clone(), checksum.clone());
            }
        }

        let contents =
            self.contents.iter().map(|(name, content)| (name.clone(), content.copied.clone()));
        Seen {
            started: self.started,
            files,
            directories: self.directories(record),
            id: self.id.clone(),
            contents: contents.collect_tree(),
        }
    }

    /// Returns the files, configs and secrets that the operator has changed since the start.
    pub(crate) fn outdated(&self, record: &MountsRecord) -> Paths {
        let files = self.files.iter().filter(|file| match self.change(file, record) {
            FileChange::None => false,
            FileChange::Written => matches!(file.writer, Writer::Operator | Writer::Declared),
            FileChange::Replaced => true,
        });

        let mut outdated: Paths = files.map(|file| &file.path).collect();
        outdated.extend(self.changed_contents());
        outdated
    }

    /// Returns the changed directories, with those whose files an unfinished deployment has copied.
    pub(crate) fn directories(&self, record: &MountsRecord) -> Paths {
        let earlier = self.record(record).into_iter().flat_map(|seen| &seen.directories);
        earlier.chain(&self.changed_directories).collect()
    }

    fn changed_contents(&self) -> impl Iterator<Item = &String> {
        let changed = self.contents.iter().filter(|(_, content)| content.copied != content.wanted);
        changed.map(|(name, _)| name)
    }

    /// Returns the files that either the operator or the service has changed.
    fn doubtful<'a>(&'a self, record: &'a MountsRecord) -> impl Iterator<Item = &'a PathBuf> {
        let shared = self.files.iter().filter(|file| file.writer == Writer::Either);
        shared
            .filter(|file| self.change(file, record) == FileChange::Written)
            .map(|file| &file.path)
    }

    fn change(&self, file: &MountedFile, record: &MountsRecord) -> FileChange {
        let recorded =
            record.containers.get(&self.name).and_then(|seen| seen.files.get(&file.path));
        let has_changed = match recorded {
            Some(checksum) if self.record(record).is_some() => *checksum != file.checksum,
            // A service may write the same content again at each start.
            Some(checksum) if file.writer != Writer::Operator && *checksum == file.checksum => {
                false
            }
            _ => file.changed > self.started,
        };

        if file.will_be_replaced || (has_changed && file.created > self.started) {
            FileChange::Replaced
        } else if has_changed {
            FileChange::Written
        } else {
            FileChange::None
        }
    }

    /// Returns the container's record, unless it has restarted since.
    fn record<'a>(&self, record: &'a MountsRecord) -> Option<&'a Seen> {
        record.containers.get(&self.name).filter(|seen| seen.started == self.started)
    }
}
