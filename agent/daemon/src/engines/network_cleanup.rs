//! Deletes transient networks that their container engine has removed. Docker notifies the driver
//! of a removal. Podman only deletes its configuration file, so its networks are polled.

use std::{collections::BTreeSet, fs, io, path::Path, sync::Arc, time::Duration};

use serde::Deserialize;
use serde_json::Value;
use tokio::{task::spawn_blocking, time::Instant};
use tokio_util::sync::CancellationToken;
use weft_control::{Snapshot, request::Request};
use weft_inspect::podman::NETWORK_OPTION;
use weft_model::{Chain, Label, NetworkId, parse};

use super::docker;
use crate::{
    control::{Control, Snapshots},
    host::clock,
};

/// The directory in which Podman stores one file per network.
const PODMAN_NETWORK_DIR: &str = "/etc/containers/networks";
/// The interval between checks for networks that Docker has released.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The grace period before a network released by Docker is deleted. A new Compose project may reuse
/// the name, possibly on another host, where Docker reserves an address some seconds before it
/// attaches the container.
const RELEASE_GRACE: Duration = Duration::from_secs(30);
/// The minimum age of a network for cleanup, in seconds. The engine may not have recorded a newer
/// network yet.
const MIN_AGE_SECS: u64 = 30;

/// Runs until `stop`, deleting unused networks that a local engine created and has since removed.
pub async fn follow(
    control: Control,
    snapshots: Snapshots,
    docker: Option<docker::Handle>,
    stop: CancellationToken,
) {
    let mut poll = clock::every(POLL_INTERVAL);
    let mut next_full_scan = Instant::now();
    while stop.run_until_cancelled(poll.tick()).await.is_some() {
        let snapshot = Arc::clone(&snapshots.borrow());

        // Collect the candidates: the networks that Docker has released and, in a full scan, all
        // unused transient networks.
        let mut candidates = released_by_docker(docker.as_ref(), &snapshot).await;
        if next_full_scan <= Instant::now() {
            next_full_scan = Instant::now() + FULL_SCAN_INTERVAL;
            candidates.extend(unused(&snapshot, clock::unix_seconds()));
        }

        if !candidates.is_empty() {
            delete_unless_in_engine(&control, docker.as_ref(), candidates).await;
        }
    }
}

/// Returns the networks that Docker released at least `RELEASE_GRACE` ago and that still exist.
async fn released_by_docker(
    docker: Option<&docker::Handle>,
    snapshot: &Snapshot,
) -> Vec<(NetworkId, Label)> {
    let Some(docker) = docker else { return Vec::new() };
    let released = docker.take_released(RELEASE_GRACE).await;
    let existing = released.into_iter().filter_map(|id| snapshot.cluster.network(id));
    existing.map(|network| (network.id, network.name.clone())).collect()
}

/// Deletes the `candidates` that neither Docker nor Podman on this host still has.
async fn delete_unless_in_engine(
    control: &Control,
    docker: Option<&docker::Handle>,
    candidates: Vec<(NetworkId, Label)>,
) {
    let of_docker = docker.map_or_default(docker::Handle::bound);
    let of_podman = spawn_blocking(|| podman_networks(Path::new(PODMAN_NETWORK_DIR))).await;
    // If Podman's directory is unreadable, its networks may still exist, so delete nothing.
    let Ok(Ok(of_podman)) = of_podman else { return };

    for (id, name) in candidates {
        if of_docker.contains(&id) || of_podman.contains(&name) {
            continue;
        }
        if let Err(refusal) = control.send(Request::EndNetwork(id)).await {
            tracing::warn!(network = %name, %refusal, "failed to delete unused network");
        }
    }
}

/// Returns the transient networks that this node created, that are past the minimum age and that
/// have no endpoints.
fn unused(snapshot: &Snapshot, now: u64) -> Vec<(NetworkId, Label)> {
    if snapshot.warming_up {
        return Vec::new();
    }

    let cluster = &snapshot.cluster;
    let networks = cluster.networks().filter(|network| {
        let is_own_transient = network.options.transient && network.creator == snapshot.me;
        let is_old_enough = network.created.saturating_add(MIN_AGE_SECS) < now;
        is_own_transient && is_old_enough && cluster.endpoints(network.id).next().is_none()
    });
    networks.map(|network| (network.id, network.name.clone())).collect()
}

/// Returns the names of the weft networks that Podman's networks map to.
fn podman_networks(dir: &Path) -> io::Result<BTreeSet<Label>> {
    #[derive(Deserialize)]
    struct Stored {
        name: String,
        #[serde(default)]
        options: Value,
    }

    let files = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        files => files?,
    };

    let mut networks = BTreeSet::new();
    for file in files {
        let path = file?.path();
        if path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        match serde_json::from_slice::<Stored>(&fs::read(&path)?) {
            Ok(Stored { name, options }) => {
                networks.insert(Label::standing_for(network_option(&options).unwrap_or(&name)));
            }
            Err(error) => {
                tracing::debug!(path = %path.display(), error = %Chain(&error), "skipping invalid Podman network file");
            }
        }
    }
    Ok(networks)
}

/// Returns the weft network name from a Podman network's `weft.network` option.
fn network_option(options: &Value) -> Option<&str> {
    options.get(NETWORK_OPTION)?.as_str().map(parse::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn podman_files_map_to_network_names() {
        let dir = tempfile::tempdir().unwrap();
        assert!(podman_networks(&dir.path().join("none")).unwrap().is_empty());
        for (file, text) in [
            ("app.json", r#"{"name": "app", "driver": "weft", "options": {}}"#),
            ("shop.json", r#"{"name": "shop", "options": {"weft.network": "store"}}"#),
            ("a.b.json", r#"{"name": "a.b"}"#),
            ("broken.json", "{"),
            ("notes.txt", "x"),
        ] {
            fs::write(dir.path().join(file), text).unwrap();
        }
        let found = podman_networks(dir.path()).unwrap();
        let expected = ["app", "store", "a.b"].map(Label::standing_for);
        assert_eq!(found, expected.into());
    }
}
