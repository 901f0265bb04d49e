//! Keeps on disk what other nodes said last: a file for each, so that a change costs what its node has.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{sync::watch, time};
use tokio_util::sync::CancellationToken;
use weft_control::peer_cache::PeerCache;
use weft_gossip::{
    ClusterView,
    identity::{FileError, create_directory, read, write_atomic},
};
use weft_model::{Chain, NodeId};

use crate::host::clock;

/// The least time between two writes; large clusters write less often.
const SETTLE: Duration = Duration::from_millis(200);

const DIRECTORY: &str = "peer-cache";
/// Where earlier releases kept all nodes in one file, the oldest first.
const FORMER_FILES: [&str; 2] = ["remembered.json", "peer-cache.json"];

/// Reads what was kept. A file that is absent or not understood is no error: everything in it will be
/// heard again.
pub fn load(state_dir: &Path) -> PeerCache {
    let of_nodes = files(state_dir).filter(|path| node_of(path).is_some());
    let mut cache = PeerCache::default();
    for path in of_nodes.chain(FORMER_FILES.map(|name| state_dir.join(name))) {
        cache.merge(load_file(&path));
    }
    cache
}

fn load_file(path: &Path) -> PeerCache {
    match read(path) {
        Ok(Some(bytes)) => serde_json::from_slice(&bytes).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "cannot read the peer cache");
            PeerCache::default()
        }),
        Ok(None) => PeerCache::default(),
        Err(error) => {
            tracing::warn!(error = %Chain(&error), "cannot read the peer cache");
            PeerCache::default()
        }
    }
}

/// Keeps the files up to date until `stop`.
pub async fn keep(
    mut cache: PeerCache,
    me: NodeId,
    state_dir: PathBuf,
    mut view: watch::Receiver<Arc<ClusterView>>,
    stop: CancellationToken,
) {
    // What the files have is not known at first.
    let mut saved = None;
    let mut settle = SETTLE;
    loop {
        let stopping = match stop.run_until_cancelled(view.changed()).await {
            None => true,
            Some(Ok(())) => false,
            Some(Err(_)) => return,
        };
        let heard = Arc::clone(&view.borrow_and_update());
        cache.learn(&heard, me, clock::unix_seconds());
        if saved.as_ref() != Some(&cache) {
            let begun = time::Instant::now();
            let (before, after) = (saved.take().unwrap_or_default(), cache.clone());
            let state_dir = state_dir.clone();
            let written =
                tokio::task::spawn_blocking(move || save(&state_dir, &before, &after)).await;
            match written {
                Ok(Ok(())) => saved = Some(cache.clone()),
                Ok(Err(error)) => {
                    tracing::warn!(error = %Chain(&error), "cannot write the peer cache");
                }
                Err(_) => return,
            }
            // At most a twentieth of the time is spent on writing.
            settle = SETTLE.max(begun.elapsed() * 20);
        }
        if stopping {
            return;
        }
        // A change is kept at once; a flood of them is kept now and then.
        let _ = stop.run_until_cancelled(time::sleep(settle)).await;
    }
}

/// Brings the files from `before` to `after`. Blocks.
///
/// # Errors
///
/// The disk refuses; each node's file is whole, the earlier one or the new.
pub fn save(state_dir: &Path, before: &PeerCache, after: &PeerCache) -> Result<(), FileError> {
    let directory = state_dir.join(DIRECTORY);
    create_directory(&directory)?;
    for (node, records) in after.changed_since(before) {
        let bytes = serde_json::to_vec(&records).expect("records are plain data");
        write_atomic(&directory.join(format!("{node}.json")), &bytes)?;
    }
    let is_kept = |path: &Path| node_of(path).is_some_and(|node| after.contains(node));
    let stale = files(state_dir).filter(|path| !is_kept(path));
    for path in stale.chain(FORMER_FILES.map(|name| state_dir.join(name))) {
        // One that stays is tried again with the next change.
        let _ = fs::remove_file(path);
    }
    Ok(())
}

fn files(state_dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(state_dir.join(DIRECTORY)).into_iter().flatten().flatten().map(|file| file.path())
}

/// Whose file it is; nobody's if a crash has left it half written.
fn node_of(path: &Path) -> Option<NodeId> {
    path.file_name()?.to_str()?.strip_suffix(".json")?.parse().ok()
}
