//! Requests for the project's files.

mod abridged;
mod patch;

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub use self::{
    abridged::{Abridged, Versions, versions_checksum},
    patch::Patch,
};
use crate::{
    paths::{Paths, text},
    tree::Owner,
};

/// The name of the record of the files that deployments have installed.
pub const RECORD: &str = "files.json";
pub const BACKUP_SUFFIX: &str = ".before-weft";

/// Returns the first of `candidates` that has `file`, or else the first that can be created. Returns
/// `None` if the SSH user cannot write it. A relative candidate is in that user's home.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct FindDirectory {
    pub file: String,
    pub candidates: Vec<String>,
}

/// Reads text files as the SSH user. A missing file yields `None`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ReadFiles {
    pub paths: Vec<String>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct TextFile {
    /// The Unix time of its last change.
    pub modified: i64,
    pub text: String,
}

/// Replaces each file atomically and in order, as the SSH user, unless it already has that text.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct WriteFiles {
    pub files: Vec<FileText>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct FileText {
    pub path: String,
    pub text: String,
}

/// Removes those of the files that exist, as the SSH user.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct RemoveFiles {
    pub paths: Vec<String>,
}

/// Creates a directory and its parents, as the SSH user. Existing ones stay as they are.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct CreateDirectory {
    pub path: String,
    /// The modes of `path` and of its ancestors, innermost first.
    pub modes: Vec<u32>,
}

/// Makes Git ignore those of `paths` that are in a checkout, without changing a tracked file.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ExcludeFromGit {
    pub directory: String,
    pub paths: Paths,
}

/// Describes those of `paths` that exist. A placeholder counts as missing.
///
/// Returns `None` only if the host cannot use the `recorded` versions, as on a file server.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct DescribeFiles {
    pub directory: String,
    pub paths: Paths,
    /// The [checksum](versions_checksum) of the versions in the host's [`RECORD`]. If it is set, all
    /// recorded paths are described too.
    pub recorded: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Description {
    pub entries: Abridged,
    /// The directory in which this host can set the project's files aside.
    pub store: String,
}

/// Lists the files and links at or below `paths`, apart from those in `skipped`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ListFiles {
    pub directory: String,
    pub paths: Paths,
    pub skipped: Paths,
}

/// Returns the checksum of the text of the [`RECORD`].
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ChecksumRecord;

/// Replaces the [`RECORD`] atomically. Returns `false`, and changes nothing, if the patch does not fit.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct PatchRecord {
    pub patch: Patch,
}

/// Saves the [index](crate::index) of the account that reads `directory`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct SaveIndex {
    pub directory: String,
}

/// Describes those of `paths` that are regular files, or links to one. A relative path is in
/// `directory`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct StampFiles {
    pub directory: String,
    #[serde(with = "text::list")]
    pub paths: Vec<PathBuf>,
}

/// The version of a file. Times are Unix times in nanoseconds.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Stamp {
    pub checksum: String,
    /// Zero if the file system does not know it.
    pub created: i64,
    /// The last change to the file, or to the link that names it.
    pub changed: i64,
}

/// Takes `steps`, and then installs the files of the archive in the input. Changes nothing if the
/// input is incomplete.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct InstallFiles {
    pub directory: String,
    /// The directory for the files that are set aside.
    pub aside: String,
    pub steps: Vec<InstallStep>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum InstallStep {
    /// Renames a file to `NAME.before-weft`.
    BackUp(#[serde(with = "text")] PathBuf),
    /// Sets a path aside.
    Remove(#[serde(with = "text")] PathBuf),
    /// Removes a directory if it is empty.
    Prune(#[serde(with = "text")] PathBuf),
    /// Links a file's present version into the directory for the files that are set aside.
    Preserve(#[serde(with = "text")] PathBuf),
    CreateDirectory {
        #[serde(with = "text")]
        path: PathBuf,
        mode: u32,
        owner: Owner,
    },
    Adjust {
        #[serde(with = "text")]
        path: PathBuf,
        mode: u32,
        owner: Owner,
    },
}

impl InstallStep {
    pub fn path(&self) -> &Path {
        match self {
            Self::BackUp(path)
            | Self::Remove(path)
            | Self::Prune(path)
            | Self::Preserve(path)
            | Self::CreateDirectory { path, .. }
            | Self::Adjust { path, .. } => path,
        }
    }
}
