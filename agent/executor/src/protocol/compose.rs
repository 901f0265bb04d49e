//! Requests that run the host's own Compose. None builds, pulls or removes orphans.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The directory and the options with which Compose reads a project.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Invocation {
    pub directory: String,
    /// The options `-p` and `--env-file`, each followed by its value.
    pub options: Vec<String>,
    /// The values of `-f`. Without any, Compose loads its default files.
    pub files: Vec<String>,
}

/// Returns the output of `config --format json`, or its YAML if Compose cannot print that.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ReadConfiguration {
    pub invocation: Invocation,
    /// The services to read with their dependencies. An empty list selects the enabled services.
    pub services: Vec<String>,
}

/// Returns the `USER` and `HOME` that Compose sees. It may run through sudo.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ReadComposeUser;

/// Asks Compose what `up --no-start` would do. Leaves the project's directory alone.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct DryRun {
    pub invocation: Invocation,
    /// The files that Compose sees in place of the directory's own, by their relative paths. They
    /// need not exist there.
    pub new_files: BTreeMap<String, Vec<u8>>,
    pub services: Vec<String>,
    pub dependencies: Dependencies,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum DryRunResult {
    /// Compose's progress, with one event on each line.
    Events(String),
    /// Compose's output, which ends with its error.
    Failed(String),
    /// The files cannot be shown to Compose, because the project's file server denies Docker access.
    Unavailable,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Up {
    pub invocation: Invocation,
    pub services: Vec<String>,
    pub dependencies: Dependencies,
    pub recreate: Recreate,
    /// Whether the containers start. Otherwise they are only created.
    pub starts: bool,
    /// Whether Compose's progress is hidden.
    pub is_quiet: bool,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Dependencies {
    Included,
    Omitted,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Recreate {
    Never,
    IfChanged,
    Always,
}

/// Acts on the containers that services already have, without their dependencies. That needs the
/// project's files only for their hooks, so it uses the project's name alone if they do not load.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct ControlServices {
    pub invocation: Invocation,
    pub verb: ServiceVerb,
    pub services: Vec<String>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum ServiceVerb {
    Stop,
    Restart,
}

/// Removes all containers and networks that have the project's name.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Down;
