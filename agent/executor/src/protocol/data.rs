//! Requests for the project's records and its services' data, which need root.
//!
//! A *place* is a path at which containers find data. Data enters and leaves it by a rename, so the
//! other copies are in a *store* on the same file system.

use serde::{Deserialize, Serialize};
pub use weft_host::container::volumes::PLACEHOLDER;

/// Returns the text of each record in `/var/lib/weft-deploy/PROJECT`, or `None` if it is missing.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ReadRecords {
    pub names: Vec<String>,
}

/// Reads a record for a command without the lock. It does not wait for a deployment's present step.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct PeekRecord {
    pub name: String,
}

/// Replaces a record atomically.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct WriteRecord {
    pub name: String,
    pub json: String,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ProbePaths {
    /// The project's directory.
    pub directory: String,
    pub paths: Vec<String>,
}

/// The state of a path, and of its file system.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Probe {
    pub content: Content,
    pub is_file: bool,
    /// Whether the path is a symbolic link, a mount point or network storage. weft does not move
    /// such a path aside when its data becomes outdated.
    pub is_fixed: bool,
    pub free_bytes: u64,
    pub store: String,
    /// The modes of the directories above the path, innermost first. Empty if its parent is missing.
    #[serde(default)]
    pub parent_modes: Vec<u32>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub enum Content {
    #[default]
    Missing,
    Placeholder,
    Empty,
    Filled,
}

impl Content {
    pub fn exists(self) -> bool {
        matches!(self, Self::Empty | Self::Filled)
    }
}

/// Returns the number of bytes that a copy of the path needs.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct MeasureData {
    pub path: String,
}

/// Returns a checksum that changes with every write, without reading the files. It is empty for a
/// missing path. Records store the result, so its format must not change.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct OutlineData {
    pub path: String,
}

/// Returns a checksum of the names, owners, modes, device numbers and contents.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct DigestData {
    pub path: String,
}

/// Writes an archive of the path to the output.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct SendData {
    pub path: String,
}

/// Unpacks the archive in the input into a store, in place of any copy that was never verified.
/// Returns tar's first warnings, which name the attributes that it could not set.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ReceiveData {
    pub store: String,
}

/// Gives the unpacked archive the path `copy`, if its digest equals the one in the input. The input
/// is read last, so that both hosts can compute their digests at the same time.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct VerifyCopy {
    pub store: String,
    pub copy: String,
}

/// Moves a place's data, if it has any, to the path `copy`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Retire {
    pub place: String,
    pub copy: String,
    /// Whether a link to [`PLACEHOLDER`] takes the place.
    pub leaves_placeholder: bool,
}

/// Removes the link at `place` if it is a placeholder.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct RemovePlaceholder {
    pub place: String,
}

/// Creates the directory of a volume, if Docker still has the volume.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct RepairVolume {
    pub place: String,
}

/// Moves a copy to a place that has no data.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Attach {
    pub place: String,
    pub copy: String,
    /// For a new volume, the path that gets the files which its image has put there.
    pub aside: Option<String>,
    /// The modes for the missing directories above the place, innermost first.
    pub parent_modes: Vec<u32>,
}

/// Returns the number of the path's inode, and the time of its last change.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ReadInode {
    pub path: String,
}

/// Acts on an empty file by which hosts recognise shared storage. Returns whether the file exists
/// afterwards.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Marker {
    pub verb: MarkerVerb,
    pub place: String,
    pub name: String,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum MarkerVerb {
    Create,
    Find,
    Remove,
}
