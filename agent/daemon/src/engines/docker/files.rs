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

/// Describes the Docker daemon with process ID `pid`. Returns `None` if the process is not a Docker
/// daemon, or the agent cannot read its files.
///
/// The data directory is derived from the daemon's open files, because options or user namespaces
/// can move it. The daemon counts as starting until it opens BuildKit's database, which it does
/// after it has restarted its containers.
pub(super) fn daemon(pid: u32) -> Option<DaemonProcess> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let open_files: Vec<_> =
        descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()).collect();
    let volume_database = open_files.iter().find(|path| path.ends_with("volumes/metadata.db"))?;
    let data_dir = volume_database.parent()?.parent()?;
    let buildkit_dir = data_dir.join("buildkit");

    let root = PathBuf::from(format!("/proc/{pid}/root"));
    let inside = data_dir.strip_prefix(fs::read_link(&root).ok()?).ok()?;
    Some(DaemonProcess {
        root: root.join(inside),
        is_starting: !open_files.iter().any(|path| path.starts_with(&buildkit_dir)),
        default_binding: DockerConfig::as_started(pid).and_then(|config| config.default_binding()),
    })
}

/// Reads the selected containers from Docker's data directory. Returns no containers at all if any
/// container that Docker may have loaded is unreadable, so that the caller never acts on a partial
/// list.
///
/// `root` comes from a [`DaemonProcess`], so it starts with `/proc/PID`.
pub(super) fn containers(root: &Path, selection: Selection) -> Vec<StoredContainer> {
    let parent = root.join("containers");
    let directories = match selection {
        Selection::All => {
            fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
        }
        Selection::Id(id) => vec![parent.join(id)],
        Selection::Sandbox(path) => {
            owner(root, &path).map(|id| parent.join(id)).into_iter().collect()
        }
    };

    let started = start_time(&PathBuf::from_iter(root.iter().take(3)));
    loaded(&directories, started).unwrap_or_else(|error| {
        tracing::debug!(root = %root.display(), %error, "failed to read a stored container");
        Vec::new()
    })
}

/// Reads the containers that the daemon loaded when it `started`. Like the daemon, this skips
/// containers with damaged files and those of other storage drivers.
///
/// The daemon rewrites the configuration of each container that it loads. The files written since
/// it started therefore show which storage driver it uses.
fn loaded(
    directories: &[PathBuf],
    started: Option<SystemTime>,
) -> io::Result<Vec<StoredContainer>> {
    let mut candidates = Vec::new();
    let mut drivers_in_use = BTreeSet::new();
    for directory in directories {
        // Skip a container whose files are not JSON, or whose ID is not its directory's name.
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

        // Keep a parse error for later, because it matters only if the daemon loaded the container.
        let parsed = StoredContainer::parse(
            config.to_string().as_bytes(),
            host_config.to_string().as_bytes(),
        );
        candidates.push((driver, parsed));
    }

    // Drop the containers of other storage drivers, provided that the daemon's driver is known.
    if !drivers_in_use.is_empty() {
        candidates.retain(|(driver, _)| driver.is_empty() || drivers_in_use.contains(driver));
    }
    candidates.into_iter().map(|(_, parsed)| Ok(parsed?)).collect()
}

fn is_written_since(path: &Path, since: SystemTime) -> bool {
    let modified = fs::metadata(path).and_then(|metadata| metadata.modified());
    modified.is_ok_and(|modified| (since..=SystemTime::now()).contains(&modified))
}

/// Reads a JSON file as leniently as Docker does: invalid UTF-8 and trailing data are tolerated,
/// and a missing file is an empty object. Returns `None` for invalid JSON.
fn read_json(path: &Path) -> io::Result<Option<Value>> {
    let bytes = fs::read(path).or_else(|error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => Ok(b"{}".to_vec()),
        _ => Err(error),
    })?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(Deserializer::from_slice(text.as_bytes()).into_iter().next().and_then(Result::ok))
}

/// Looks up the ID of a sandbox's container in Docker's network database. Returns `None` unless two
/// reads agree, because the daemon rewrites the database's pages in place.
fn owner(root: &Path, sandbox: &Path) -> Option<String> {
    let path = root.join("network/files/local-kv.db");
    let mut readings = (0..MAX_READS).filter_map(|_| {
        let database = fs::read(&path).ok()?;
        Some(owner_of(&database, sandbox)?.to_owned())
    });
    let first = readings.next()?;
    let second = readings.next()?;
    (first == second).then_some(first)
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
        let started = SystemTime::now() - Duration::from_hours(1);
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
