//! Requests for the project's files.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::{paths::Paths, tree::Owner};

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

/// Lists the files at or below `path`. Returns `None` if there are more than `limit`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ListFiles {
    pub directory: String,
    pub path: PathBuf,
    pub limit: usize,
}

/// Describes those of `paths` that are regular files, or links to one. A relative path is in
/// `directory`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct StampFiles {
    pub directory: String,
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
    BackUp(PathBuf),
    /// Sets a path aside.
    Remove(PathBuf),
    /// Removes a directory if it is empty.
    Prune(PathBuf),
    /// Links a file's present version into the directory for the files that are set aside.
    Preserve(PathBuf),
    CreateDirectory {
        path: PathBuf,
        mode: u32,
        owner: Owner,
    },
    Adjust {
        path: PathBuf,
        mode: u32,
        owner: Owner,
    },
}
