//! Ends networks that an engine has made and has no more. Docker says when it removes one; podman only
//! removes its own file, and says so to nobody.

use std::{collections::BTreeSet, fs, io, path::Path, sync::Arc, time::Duration};

use serde::Deserialize;
use serde_json::Value;
use tokio::{task::spawn_blocking, time::Instant};
use tokio_util::sync::CancellationToken;
use weft_control::Snapshot;
use weft_model::{Chain, Label, NetworkId};

use super::{docker, podman::network_option};
use crate::{
    control::{Control, Snapshots},
    host::clock,
};

/// Where podman has its networks, a file each.
const PODMAN: &str = "/etc/containers/networks";
/// How often is looked for what Docker has removed, and how often for all else.
const LOOK: Duration = Duration::from_secs(1);
const LOOK_AT_ALL: Duration = Duration::from_secs(10);
/// How long a network that Docker has removed is kept: the next project may have its name, also on
/// another host, whose Docker gives a container an address some seconds before it is attached.
const KEPT: Duration = Duration::from_secs(30);
/// Seconds. A network that is younger may not be among its engine's yet.
const SETTLED: u64 = 30;

/// Ends the networks that this host's engines have made, no engine here has any more and nobody uses,
/// until `stop`.
pub async fn follow(
    control: Control,
    snapshots: Snapshots,
    docker: Option<docker::Handle>,
    stop: CancellationToken,
) {
    let mut look = clock::every(LOOK);
    let mut all_at = Instant::now();
    while stop.run_until_cancelled(look.tick()).await.is_some() {
        let snapshot = Arc::clone(&snapshots.borrow());
        let released = docker.iter().flat_map(|docker| docker.take_released(KEPT));
        let released = released.filter_map(|id| snapshot.cluster.network(id));
        let mut unused: Vec<_> =
            released.map(|network| (network.id, network.name.clone())).collect();
        if all_at <= Instant::now() {
            all_at = Instant::now() + LOOK_AT_ALL;
            unused.extend(self::unused(&snapshot, clock::unix_seconds()));
        }
        if unused.is_empty() {
            continue;
        }
        let of_docker = match &docker {
            Some(docker) => docker.bound().await,
            None => BTreeSet::new(),
        };
        let of_podman = spawn_blocking(|| podman_networks(Path::new(PODMAN))).await;
        // What cannot be read says nothing.
        let Ok(Ok(of_podman)) = of_podman else { continue };
        for (id, name) in unused {
            if of_docker.contains(&id) || of_podman.contains(&name) {
                continue;
            }
            if let Err(refusal) = control.end_network(id).await {
                tracing::warn!(network = %name, %refusal, "an unused network stays");
            }
        }
    }
}

/// The networks that engines of this host have made some time ago, and in which nobody has a container.
fn unused(snapshot: &Snapshot, now: u64) -> Vec<(NetworkId, Label)> {
    let cluster = &snapshot.cluster;
    let networks = cluster.networks().filter(|network| {
        !snapshot.warming_up
            && network.options.transient
            && network.creator == snapshot.me
            && network.created.saturating_add(SETTLED) < now
            && cluster.endpoints(network.id).next().is_none()
    });
    networks.map(|network| (network.id, network.name.clone())).collect()
}

/// The cluster's networks that podman's stand for.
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
    let mut found = BTreeSet::new();
    for file in files {
        let path = file?.path();
        if path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        match serde_json::from_slice::<Stored>(&fs::read(&path)?) {
            Ok(Stored { name, options }) => {
                found.insert(Label::standing_for(network_option(&options).unwrap_or(&name)));
            }
            Err(error) => {
                tracing::debug!(path = %path.display(), error = %Chain(&error), "no network of podman's");
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn podmans_networks_are_known_by_what_they_stand_for() {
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
