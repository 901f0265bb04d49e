//! The printed commands that copy the project's directory without its data. Performs no I/O.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use weft_model::command;

use super::steps::hosts_in_order;
use crate::{
    common::output::join_with_and,
    compose::{
        place::{placement::Placement, volumes},
        read::hosts::{Host, join_names},
    },
};

/// Returns the instructions for copying the project's directory to the other hosts, if there are
/// any.
pub(crate) fn instructions(placement: &Placement<'_>, directory: &Path) -> Vec<String> {
    let mut hosts = hosts_in_order(placement);
    hosts.retain(|host| host.id != placement.here().id);
    hosts.sort_by_key(|host| &host.name);
    if hosts.is_empty() {
        return Vec::new();
    }

    let mut lines =
        vec![format!("Copy this directory to the same path on {}.", join_names(&hosts))];
    if is_writable(placement, directory) {
        lines.push("A service can write anywhere in it, so copy only your own files.".into());
        return lines;
    }

    let exclusions = volumes::exclusions(placement.layout, directory);
    if !exclusions.is_empty() {
        let paths = join_with_and(exclusions.iter().map(|path| format!("./{}", path.display())));
        lines.push(format!(
            "Do not overwrite their data in {paths}. Add :ro to a mount that only you edit."
        ));
    }

    for host in hosts {
        lines.push(format!("  {}", update(directory, host, &exclusions)));
    }
    lines
}

/// Returns whether a service has a writable mount of the whole directory.
fn is_writable(placement: &Placement<'_>, directory: &Path) -> bool {
    let layout = placement.layout;
    let data = layout.project.service_names().flat_map(|name| volumes::declared(layout, name));
    data.filter_map(|item| item.path)
        .flat_map(|path| layout.state.names_of(path))
        .any(|path| directory.starts_with(path))
}

/// Returns the command that copies the directory to `host`, without Git's files and `exclusions`.
fn update(directory: &Path, host: &Host, exclusions: &BTreeSet<PathBuf>) -> String {
    let patterns = Vec::from_iter(exclusions.iter().map(|path| exact_pattern(path)));
    let rsync = command!("rsync -as --exclude .git").option("exclude", patterns);
    let directory = directory.display();
    format!("{rsync} {}", command!("{}/ {}:{}/", directory, host.name, directory))
}

/// Returns the rsync pattern that matches only `path`. rsync treats a backslash as an escape only
/// in a pattern that contains a wildcard, so other paths are not escaped.
fn exact_pattern(path: &Path) -> String {
    let mut pattern = format!("/{}", path.display());
    if pattern.contains(['*', '?', '[']) {
        for special in ['\\', '*', '?', '['] {
            pattern = pattern.replace(special, &format!("\\{special}"));
        }
    }
    pattern
}
