//! Reads a running daemon's process and data directory. Every function blocks.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use serde_json::{Deserializer, Value};
use weft_docker::stored::{DaemonProcess, Selection, StoredContainer, owner_of};
use weft_host::container::docker_config::{DockerConfig, start_time};

/// The maximum number of times that the network database is read for one sandbox.
const MAX_READS: usize = 5;

/// Returns `None` unless `pid` is a Docker daemon whose files the agent can read.
///
/// The open files show the data directory, wherever options or user namespaces have moved it. The
/// daemon opens its volume database before it restarts any container, and BuildKit's afterwards.
pub(super) fn daemon(pid: u32) -> Option<DaemonProcess> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let open = Vec::from_iter(descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()));
    let data =
        open.iter().find(|path| path.ends_with("volumes/metadata.db"))?.parent()?.parent()?;
    let builder = data.join("buildkit");

    let root = PathBuf::from(format!("/proc/{pid}/root"));
    let inside = data.strip_prefix(fs::read_link(&root).ok()?).ok()?;
    Some(DaemonProcess {
        root: root.join(inside),
        is_starting: !open.iter().any(|path| path.starts_with(&builder)),
        default_binding: DockerConfig::as_started(pid).and_then(|config| config.default_binding()),
    })
}

/// Returns the selected containers, or none if Docker may have loaded one that the agent cannot read.
/// `root` is that of a [`DaemonProcess`], so it starts with `/proc/PID`.
pub(super) fn containers(root: &Path, selection: Selection) -> Vec<StoredContainer> {
    let parent = root.join("containers");
    let directories = match selection {
        Selection::All => {
            fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
        }
        Selection::Id(id) => vec![parent.join(id)],
        Selection::Sandbox(path) => Vec::from_iter(owner(root, &path).map(|id| parent.join(id))),
    };

    let started = start_time(&PathBuf::from_iter(root.iter().take(3)));
    loaded(&directories, started).unwrap_or_else(|error| {
        tracing::debug!(root = %root.display(), %error, "failed to read a stored container");
        Vec::new()
    })
}

/// Reads the containers that a daemon has loaded when it `started`. It skips those with damaged files,
/// and those of other storage drivers.
///
/// The daemon rewrites the configuration of each container that it loads, which reveals its driver.
fn loaded(
    directories: &[PathBuf],
    started: Option<SystemTime>,
) -> io::Result<Vec<StoredContainer>> {
    let mut candidates = Vec::new();
    let mut drivers_in_use = BTreeSet::new();
    for directory in directories {
        let path = directory.join("config.v2.json");
        let id = directory.file_name().and_then(|name| name.to_str());
        let Some(config) = read_json(&path)?.filter(|config| config["ID"].as_str() == id) else {
            continue;
        };
        let Some(host_config) = read_json(&directory.join("hostconfig.json"))? else { continue };

        let driver = config["Driver"].as_str().unwrap_or_default().to_owned();
        if !driver.is_empty() && started.is_some_and(|started| is_written_since(&path, started)) {
            drivers_in_use.insert(driver.clone());
        }

        let parsed = StoredContainer::parse(
            config.to_string().as_bytes(),
            host_config.to_string().as_bytes(),
        );
        candidates.push((driver, parsed));
    }

    if !drivers_in_use.is_empty() {
        candidates.retain(|(driver, _)| driver.is_empty() || drivers_in_use.contains(driver));
    }
    candidates.into_iter().map(|(_, parsed)| Ok(parsed?)).collect()
}

fn is_written_since(path: &Path, since: SystemTime) -> bool {
    let modified = fs::metadata(path).and_then(|metadata| metadata.modified());
    modified.is_ok_and(|modified| (since..=SystemTime::now()).contains(&modified))
}

/// Returns `None` for invalid JSON. Like Docker, it tolerates invalid UTF-8 and trailing data, and
/// takes a missing file for an empty object.
fn read_json(path: &Path) -> io::Result<Option<Value>> {
    let bytes = fs::read(path).or_else(|error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => Ok(b"{}".to_vec()),
        _ => Err(error),
    })?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(Deserializer::from_slice(text.as_bytes()).into_iter().next().and_then(Result::ok))
}

/// Returns the ID of a sandbox's container. The daemon rewrites the database's pages in place, so
/// two readings must agree.
fn owner(root: &Path, sandbox: &Path) -> Option<String> {
    let path = root.join("network/files/local-kv.db");
    let mut readings =
        (0..MAX_READS).filter_map(|_| Some(owner_of(&fs::read(&path).ok()?, sandbox)?.to_owned()));
    let first = readings.next()?;
    (readings.next()? == first).then_some(first)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    #[test]
    fn only_containers_that_docker_skips_are_skipped() {
        let config = |id: &str, driver: &str| {
            let config = json!({
                "ID": id, "Driver": driver, "Name": id, "Image": "", "Created": "", "Config": {},
                "NetworkSettings": {}, "HasBeenStartedBefore": true, "HasBeenManuallyStopped": false,
                "State": {"Running": false, "Restarting": false, "ExitCode": 0},
            });
            config.to_string()
        };
        let started = SystemTime::now() - Duration::from_secs(3600);
        for (other, host_config, expected) in [
            (config("b", "overlayfs"), Some("{}"), Some(2)),
            (config("b", "overlayfs") + "\0", None, Some(2)),
            (config("b", "overlayfs"), Some(""), Some(1)),
            (config("b", "overlay2"), Some("{}"), Some(1)),
            (config("a", "overlayfs"), Some("{}"), Some(1)),
            (String::new(), Some("{}"), Some(1)),
            ("\0\0".into(), Some("{}"), Some(1)),
            // A later version of Docker may write this.
            (r#"{"ID": "b"}"#.into(), Some("{}"), None),
        ] {
            let root = tempfile::tempdir().unwrap();
            let all = ["a", "b"].map(|id| root.path().join(id));
            for (directory, text) in all.iter().zip([&config("a", "overlayfs"), &other]) {
                fs::create_dir(directory).unwrap();
                fs::write(directory.join("config.v2.json"), text).unwrap();
            }
            let old = fs::File::open(all[1].join("config.v2.json")).unwrap();
            old.set_modified(SystemTime::UNIX_EPOCH).unwrap();
            if let Some(text) = host_config {
                fs::write(all[1].join("hostconfig.json"), text).unwrap();
            }
            assert_eq!(loaded(&all, Some(started)).ok().map(|it| it.len()), expected, "{other}");
        }
    }
}
