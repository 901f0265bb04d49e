//! Reads a running daemon's process and data directory. Every function blocks.

use std::{
    fs,
    path::{Path, PathBuf},
};

use weft_docker::stored::{DaemonProcess, Selection, StoredContainer, owner_of};
use weft_host::container::docker_config::DockerConfig;

/// The maximum number of times that the network database is read for one sandbox.
const MAX_READS: usize = 5;

/// Returns `None` unless `pid` is a Docker daemon whose files the agent can read.
///
/// The open files show the data directory, wherever options or user namespaces have moved it. The
/// daemon opens its volume database before it restarts any container, and BuildKit's afterwards.
pub(super) fn daemon(pid: u32) -> Option<DaemonProcess> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let open = Vec::from_iter(descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()));
    let data = open.iter().find(|it| it.ends_with("volumes/metadata.db"))?.parent()?.parent()?;
    let builder = data.join("buildkit");
    let root = PathBuf::from(format!("/proc/{pid}/root"));
    let inside = data.strip_prefix(fs::read_link(&root).ok()?).ok()?;
    Some(DaemonProcess {
        root: root.join(inside),
        is_starting: !open.iter().any(|path| path.starts_with(&builder)),
        default_binding: DockerConfig::as_started(pid).and_then(|it| it.default_binding()),
    })
}

/// Returns the selected containers, or none if one of them is unreadable.
pub(super) fn containers(root: &Path, selection: Selection) -> Vec<StoredContainer> {
    let all = root.join("containers");
    let directories = match selection {
        Selection::All => {
            fs::read_dir(all).into_iter().flatten().flatten().map(|it| it.path()).collect()
        }
        Selection::Id(id) => vec![all.join(id)],
        Selection::Sandbox(path) => Vec::from_iter(owner(root, &path).map(|id| all.join(id))),
    };
    let readable = directories.iter().filter(|it| it.join("config.v2.json").exists()).map(|directory| {
        let log = |error: &anyhow::Error| {
            tracing::debug!(directory = %directory.display(), %error, "failed to read a stored container");
        };
        container(directory).inspect_err(log).ok()
    });
    readable.collect::<Option<_>>().unwrap_or_default()
}

fn container(directory: &Path) -> anyhow::Result<StoredContainer> {
    let read = |name| fs::read(directory.join(name));
    Ok(StoredContainer::parse(&read("config.v2.json")?, &read("hostconfig.json")?)?)
}

/// The daemon rewrites the database's pages in place, so two readings must agree.
fn owner(root: &Path, sandbox: &Path) -> Option<String> {
    let path = root.join("network/files/local-kv.db");
    let mut readings =
        (0..MAX_READS).filter_map(|_| Some(owner_of(&fs::read(&path).ok()?, sandbox)?.to_owned()));
    let first = readings.next()?;
    (readings.next()? == first).then_some(first)
}
