//! The program that a container runs, as Docker and Podman report it.

use serde::Deserialize;

/// The part of an inspection that names the program.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Program {
    path: String,
    args: Option<Vec<String>>,
    config: Config,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Config {
    image: String,
}

impl Program {
    /// Returns the image's name. Its ID differs between hosts that have each built it.
    pub(crate) fn image(&self) -> &str {
        &self.config.image
    }

    /// Returns the command line, which may contain secrets.
    pub(crate) fn command(&self) -> String {
        Vec::from_iter(
            [&self.path].into_iter().chain(self.args.iter().flatten()).map(String::as_str),
        )
        .join("\0")
    }
}
