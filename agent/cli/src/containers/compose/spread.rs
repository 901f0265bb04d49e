//! Writes the files with which an unedited project runs on several hosts.
//!
//! Compose creates the project's networks with weft's driver under their own names, so the settings in
//! the original files keep applying. There are two ways to select each host's services. With
//! [`placed`], the operator names the hosts, and Compose follows that by itself. With [`profiles`], each
//! host passes its own options to Compose.

pub(crate) mod placed;
pub(crate) mod profiles;
pub(crate) mod plan;
mod limits;
mod installation;
mod overrides;
pub(crate) mod networks;
mod ties;
pub(crate) mod layout;
pub(crate) mod files;
mod yaml;
pub(crate) mod file;
mod restore;
mod syntax;
pub(crate) mod record;
#[cfg(test)]
pub(crate) mod fixture;

use std::path::PathBuf;

use anyhow::{Context as _, ensure};

pub(super) use self::{
    files::Files,
    placed::Request,
    plan::{Outcome, Plan},
};
use super::program::{Program, has_only_podman, release};

/// The oldest Compose version that supports `!override`.
const MIN_COMPOSE: &str = "2.24.4";

/// The way to select each host's services. An existing placement always stays in use.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Method {
    Placement,
    Profiles,
}

/// Returns the files to write. `path` is the value of `--write`.
pub(super) fn prepare(
    program: &Program,
    path: Option<PathBuf>,
    method: Method,
) -> anyhow::Result<Files> {
    // A version without a number, such as `dev`, parses as 0.0.0 and is accepted. Before writing,
    // weft loads the generated file in Compose, which reveals missing support for the YAML tags.
    let too_old = [1, 0, 0]..release(MIN_COMPOSE);
    ensure!(
        !too_old.contains(&release(&program.version)),
        "Compose {} lacks !override and !reset; install {MIN_COMPOSE} or later on every host",
        program.version
    );
    ensure!(
        !has_only_podman(),
        "--write supports only Docker; omit it to list the changes for Podman"
    );
    ensure!(
        !program.is_piped(),
        "--write cannot use standard input, because each host needs the file"
    );

    let mut files = Files::find(program)?.context(
        "cannot find the project's own Compose files; run the command in its directory, or add \
         --file",
    )?;
    files.choose(path, method)?;
    Ok(files)
}
