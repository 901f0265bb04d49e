//! Requests for Docker's images.

mod image;

use serde::{Deserialize, Serialize};

pub use self::image::{Image, canonical_tag, repository};

/// Returns the image for each tag or ID, or `None` if the host lacks it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct InspectImages {
    pub references: Vec<String>,
}

/// Returns all complete images.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ListImages;

/// Pulls an image with the host's own login. The error has Docker's message.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct PullImage {
    pub reference: String,
    pub platform: Option<String>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct TagImage {
    pub id: String,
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

/// Runs `compose build` on the archive in the input.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct BuildArchive {
    pub service: String,
    /// Whether the base images are pulled.
    pub pulls: bool,
}

/// Removes the tags of unfinished builds. Their layers stay, as the cache of the next build.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct RemoveDrafts;
