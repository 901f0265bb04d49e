//! Requests for the project's files.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::{
    paths::{Paths, text},
    tree::Owner,
};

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

/// Creates a directory and its parents, as the SSH user.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct CreateDirectory {
    pub path: String,
}

/// Describes those of `paths` that exist. A placeholder counts as missing.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct DescribeFiles {
    pub directory: String,
    pub paths: Paths,
}

/// Lists the files at or below `path`. Returns `None` if there are more than `limit`, or if a
/// file server forbids the listing.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ListFiles {
    pub directory: String,
    #[serde(with = "text")]
    pub path: PathBuf,
    pub limit: usize,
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
    /// The relative path of the directory for the files that are set aside.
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
