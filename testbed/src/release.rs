//! Locates the binaries of earlier releases, which `testbed/build-release` builds.

use std::{env, fs, path::PathBuf};

use anyhow::Context as _;

/// Returns the absolute path of the binary that `variable` names, such as `WEFT_PREVIOUS`.
///
/// # Errors
///
/// Fails if the variable is not set or the file does not exist.
pub fn release_binary(variable: &str) -> anyhow::Result<PathBuf> {
    let path = env::var_os(variable).with_context(|| format!("{variable} is not set"))?;
    fs::canonicalize(path).with_context(|| format!("cannot find the binary in {variable}"))
}
