//! Recognises configuration that is mounted without `:ro` by its name, such as `./nginx.conf`.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use crate::read::project::Project;

/// The name endings of configuration files. JSON and XML are omitted, because applications also
/// store their state in them.
const ENDINGS: [&str; 9] =
    [".cfg", ".cnf", ".conf", ".ini", ".properties", ".toml", ".yaml", ".yml", "Caddyfile"];
const READABLE_BY_OTHERS: u32 = 0o004;

/// Returns whether a mounted path is configuration. A directory qualifies if it contains only
/// configuration files, and every writable mount maps it as a whole to a path below `/etc`.
pub(crate) fn is_configuration(project: &Project, path: &Path) -> bool {
    if !path.is_dir() || path.is_symlink() {
        return is_configuration_file(path);
    }

    let writable = project.services.values().flat_map(|service| service.writable_mounts());
    let mounts: Vec<_> =
        writable.filter(|mount| Path::new(&mount.source).starts_with(path)).collect();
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
/// file does not count, because services store their keys and tokens that way.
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
