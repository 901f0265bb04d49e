//! Requests for Docker's images.

mod image;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::image::{Image, Provenance, canonical_tag, repository};
use super::compose::Invocation;

/// The repository of the tags that a build has until its service is updated.
pub const DRAFTS: &str = "weft.invalid/build";

/// Returns the image for each tag or ID, or `None` if the host lacks it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct InspectImages {
    pub references: Vec<String>,
}

/// Returns all images whose layers are known. [`ProveImage`] tells whether the host has those.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ListImages;

/// Pulls an image with the host's own login, and proves it. If the reference is a tag that the host
/// already has, that tag keeps its image. The error has Docker's message.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct PullImage {
    pub reference: String,
    pub platform: Option<String>,
}

/// Returns the image if the host has all of its layers, and can therefore send it on. Otherwise
/// returns the reason.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ProveImage {
    pub id: String,
    /// The repository from which the host may fetch missing layers.
    pub repository: Option<String>,
    pub platform: Option<String>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct TagImage {
    pub id: String,
    pub tag: String,
}

/// Removes a tag, with its image if that has no other. Returns `false`, and leaves the tag, if a
/// container needs it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct UntagImage {
    pub tag: String,
}

/// Writes an archive of an image to the output.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct SaveImage {
    pub id: String,
    /// The number of lowest layers to omit, because the receiver has them.
    pub omitted_layers: usize,
}

/// Loads the archive in the input. Returns the reason if the result is no complete image.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct LoadImage;

/// Runs `compose build` on contexts that are on this host. Writes nothing to their directories.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct BuildInPlace {
    /// Selects the project's variables. `document` replaces its files.
    pub invocation: Invocation,
    /// The Compose file, whose paths are absolute.
    pub document: serde_json::Value,
    /// The contents of the secrets that `document` does not define, by their keys.
    pub secrets: BTreeMap<String, String>,
    pub service: String,
    /// Whether the base images are pulled.
    pub pulls: bool,
}

/// Runs `compose build` on the archive in the input, whose Compose file is `compose.json`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct BuildArchive {
    pub service: String,
    /// Whether the base images are pulled.
    pub pulls: bool,
}

/// Removes the tags in [`DRAFTS`], with the images that have no other. Their layers stay, as the
/// cache of the next build.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct RemoveDrafts;
