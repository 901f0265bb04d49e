//! Persists the last records received from each peer. Each peer has its own file, so a change
//! rewrites only that peer's records.
//!
//! The files are not synced, so a power cut can lose those that have just changed. Gossip then
//! delivers the records again, from their owner or from any other host.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{sync::watch, time};
use tokio_util::sync::CancellationToken;
use weft_control::records::peer_cache::PeerCache;
use weft_gossip::ClusterView;
use weft_model::{Chain, NodeId};
use weft_storage::{FileError, StateFile, create_directory, off_worker};

use crate::{
    findings::{Reporter, unwritable},
    host::clock,
};

/// The minimum interval between writes. The interval grows when writes are slow, as in large
/// clusters.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(200);

const RETRY_DELAY: Duration = Duration::from_secs(5);

const DIRECTORY: &str = "peer-cache";
/// The single-file caches of earlier releases, oldest first.
const FORMER_FILES: [&str; 2] = ["remembered.json", "peer-cache.json"];

/// Loads the peer cache. Missing or invalid files are skipped, because gossip delivers the records
/// again.
pub fn load(state_dir: &Path) -> PeerCache {
    let of_nodes = files(state_dir).filter(|path| node_of(path).is_some());
    let mut cache = PeerCache::default();
    for path in of_nodes.chain(FORMER_FILES.map(|name| state_dir.join(name))) {
        cache.merge(StateFile::new(path).load_or_relearn().unwrap_or_default());
    }
    cache
}

/// Writes changes in the cluster view to the peer cache until `stop` is cancelled.
pub(crate) async fn keep(
    mut cache: PeerCache,
    me: NodeId,
    state_dir: PathBuf,
    mut view: watch::Receiver<Arc<ClusterView>>,
    findings: Reporter,
    stop: CancellationToken,
) {
    // `saved` is the cache as it is on disk. It is `None` at startup and after a failed write,
    // which makes the next pass write all files.
    let mut saved = None;
    let mut pause = MIN_WRITE_INTERVAL;
    loop {
        // Wait for a change. At shutdown, make one last pass to save the latest records.
        let stopping = match stop.run_until_cancelled(view.changed()).await {
            None => true,
            Some(Ok(())) => false,
            Some(Err(_)) => return,
        };

        let latest = Arc::clone(&view.borrow_and_update());
        cache.learn(&latest, me, clock::unix_seconds());
        if saved.as_ref() != Some(&cache) {
            let started = time::Instant::now();
            let before = saved.take().unwrap_or_default();
            let written = save_reporting(&state_dir, before, cache.clone(), &findings).await;

            // Pause 20 times as long as the write took, to spend at most 5% of the time on writing.
            pause = MIN_WRITE_INTERVAL.max(started.elapsed() * 20);
            match written {
                Ok(()) => saved = Some(cache.clone()),
                Err(error) => {
                    tracing::warn!(error = %Chain(&error), "failed to write the peer cache");
                    // Make the loop retry after the pause, even if the view stays the same.
                    view.mark_changed();
                    pause = pause.max(RETRY_DELAY);
                }
            }
        }

        if stopping {
            return;
        }
        // Sleeping after the write saves a single change immediately and batches a burst of
        // changes.
        let _ = stop.run_until_cancelled(time::sleep(pause)).await;
    }
}

/// Runs [`save`] on a blocking thread, and sets or clears the finding about a failed write.
async fn save_reporting(
    state_dir: &Path,
    before: PeerCache,
    after: PeerCache,
    findings: &Reporter,
) -> Result<(), FileError> {
    let state_dir = state_dir.to_owned();
    let written = off_worker(move || save(&state_dir, &before, &after)).await;
    findings.set(written.as_ref().err().map(|error| unwritable("the peer cache", Chain(error))));
    written
}

/// Updates the cache files from `before` to `after`. Blocks.
///
/// # Errors
///
/// Fails if a write fails. Each file is replaced atomically, so it holds either the old or the new
/// records, unless the host loses power.
pub fn save(state_dir: &Path, before: &PeerCache, after: &PeerCache) -> Result<(), FileError> {
    let directory = state_dir.join(DIRECTORY);
    create_directory(&directory)?;
    for (node, records) in after.changed_since(before) {
        StateFile::new(directory.join(format!("{node}.json"))).unsynced().write(&records)?;
    }

    // There are files to delete only on the first save, or if a peer was dropped.
    let is_first_save = before.nodes().len() == 0;
    let has_dropped_peer = before.nodes().any(|node| !after.contains(node));
    if !is_first_save && !has_dropped_peer {
        return Ok(());
    }
    let is_kept = |path: &Path| node_of(path).is_some_and(|node| after.contains(node));
    let stale = files(state_dir).filter(|path| !is_kept(path));
    for path in stale.chain(FORMER_FILES.map(|name| state_dir.join(name))) {
        // Ignore a failure, because the first save after a restart tries again.
        let _ = fs::remove_file(path);
    }
    Ok(())
}

fn files(state_dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(state_dir.join(DIRECTORY)).into_iter().flatten().flatten().map(|file| file.path())
}

/// Returns the node that a cache file belongs to, or `None` for a temporary file left by a crash.
fn node_of(path: &Path) -> Option<NodeId> {
    path.file_name()?.to_str()?.strip_suffix(".json")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::findings::Findings;

    #[tokio::test]
    async fn failed_write_is_reported() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (_sender, mut view) = watch::channel(Arc::default());
        view.mark_changed();
        let (me, stop) = (NodeId::from([1; 16]), CancellationToken::new());
        let findings = Findings::default();
        let task =
            keep(PeerCache::default(), me, file.path().into(), view, findings.reporter(), stop);

        let is_listed = || findings.all().iter().any(|found| found.subject == "the peer cache");
        let reported = async {
            while !is_listed() {
                time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            () = task => panic!("stopped"),
            result = time::timeout(Duration::from_mins(1), reported) => result.unwrap(),
        }
    }
}
