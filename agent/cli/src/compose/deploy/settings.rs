//! Recognises configuration that is mounted without `:ro`, such as `./nginx.conf`.
//!
//! A writable path normally counts as data, so a move would take it out of the operator's
//! directory, and later edits would reach no host. Configuration is deployed like any other file
//! instead. It is recognised by its file name, but still counts as data if it was changed on a host
//! that the service leaves.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::Context as _;

use super::{
    directory::Tree,
    fleet::Fleet,
    inventory::Use,
    records::{Copies, Item},
};
use crate::compose::read::project::Project;

/// The name endings of configuration files. JSON and XML are omitted, because applications also
/// store their state in them.
const ENDINGS: [&str; 9] =
    [".cfg", ".cnf", ".conf", ".ini", ".properties", ".toml", ".yaml", ".yml", "Caddyfile"];
const READABLE_BY_OTHERS: u32 = 0o004;

/// Returns whether an item is configuration that can be copied from this host without losing
/// changes from another host. `false` means that it must be moved as data.
pub(super) fn is_project_file(
    project: &Project,
    item: &Item,
    usage: &Use,
    fleet: &Fleet<'_>,
) -> anyhow::Result<bool> {
    let Item::ProjectPath(path) = item else { return Ok(false) };
    let root = &fleet.workspace.directory;
    if !is_configuration(project, &root.join(path)) {
        return Ok(false);
    }

    // Treat the path as data if an earlier deployment did so. Do the same if the services leave an
    // unreachable host, whose copy cannot be checked for changes.
    let mut records = fleet.hosts.values().filter_map(|host| host.copies.get(item));
    let was_data = records.any(|copies| *copies != Copies::default());
    let leaves_unseen_copy = !(&usage.before - &usage.after).is_disjoint(&fleet.unreachable);
    if was_data || leaves_unseen_copy {
        return Ok(false);
    }

    // Look for changes on the other hosts that will not run the services, because those changes
    // would be left behind.
    let tree = Tree::read_paths(root, vec![PathBuf::from(path)], &BTreeSet::new())?;
    for host in fleet.hosts.values() {
        if host.id == fleet.here || usage.after.contains(&host.id) {
            continue;
        }
        let is_changed = tree
            .is_changed_on(host, path)
            .with_context(|| format!("cannot compare {item} on {}", host.name))?;
        if is_changed {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether a mounted path is configuration. A directory qualifies if it contains only
/// configuration files, and every writable mount maps it as a whole to a path below `/etc`.
pub(super) fn is_configuration(project: &Project, path: &Path) -> bool {
    if !path.is_dir() || path.is_symlink() {
        return is_configuration_file(path);
    }

    let writable = project.services.values().flat_map(|service| service.writable_mounts());
    let mounts =
        Vec::from_iter(writable.filter(|mount| Path::new(&mount.source).starts_with(path)));
    let is_for_etc = !mounts.is_empty()
        && mounts
            .iter()
            .all(|mount| Path::new(&mount.source) == path && mount.target.starts_with("/etc/"));

    let Ok(mut entries) = fs::read_dir(path).map(Iterator::peekable) else { return false };
    is_for_etc
        && entries.peek().is_some()
        && entries.all(|entry| entry.is_ok_and(|entry| is_configuration_file(&entry.path())))
}

/// Returns whether `path` is a world-readable file with the name of a configuration file. A private
/// file does not count: its copy would belong to the SSH user, so the service might be unable to
/// read it.
fn is_configuration_file(path: &Path) -> bool {
    let name = path.to_string_lossy();
    let Ok(metadata) = path.symlink_metadata() else { return false };
    metadata.is_file()
        && metadata.mode() & READABLE_BY_OTHERS != 0
        && ENDINGS.iter().any(|ending| name.ends_with(ending))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use serde_json::json;

    use super::*;

    #[test]
    fn state_is_not_configuration() {
        let root = tempfile::tempdir().unwrap();
        for name in ["conf.d", "pihole", "empty"] {
            fs::create_dir(root.path().join(name)).unwrap();
        }
        for name in
            ["a.conf", "acme.json", "key.yml", "conf.d/a.conf", "pihole/a.toml", "pihole/a.db"]
        {
            let path = root.path().join(name);
            let mode = if name == "key.yml" { 0o600 } else { 0o644 };
            fs::write(&path, "text").unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        }

        for (name, target, expected) in [
            ("a.conf", "/app/a.conf", true),
            ("conf.d", "/etc/nginx/conf.d", true),
            ("conf.d", "/config", false),
            ("acme.json", "/etc/acme.json", false),
            ("key.yml", "/etc/key.yml", false),
            ("pihole", "/etc/pihole", false),
            ("empty", "/etc/letsencrypt", false),
            ("missing.conf", "/etc/missing.conf", false),
        ] {
            let path = root.path().join(name);
            let mount = json!({"type": "bind", "source": path, "target": target});
            let project = json!({"services": {"web": {"volumes": [mount]}}});
            let project = serde_json::from_value(project).unwrap();
            assert_eq!(is_configuration(&project, &path), expected, "{name} at {target}");
        }
    }
}
