//! Persists the container names that were in use during the last day, so that queries for them are
//! not forwarded upstream, even after a restart.

use std::{net::IpAddr, path::Path, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;
use weft_dns::{Directory, Ended, NameHistory};
use weft_storage::StateFile;

use crate::host::clock;

/// The maximum delay before a removed name is written to disk.
const DELAY: Duration = Duration::from_secs(10);

/// The task that adds former names and the host's address to each DNS directory before it is
/// served.
pub struct NameHistoryTask {
    history: NameHistory,
    file: StateFile<Ended>,
    /// The addresses at which containers reach this host.
    host: Vec<IpAddr>,
}

impl NameHistoryTask {
    /// Loads the name history from `state_dir`. An unreadable file is treated as empty, so queries
    /// for the names in it are forwarded upstream.
    pub fn open(state_dir: &Path, host: IpAddr) -> Self {
        let file = StateFile::new(state_dir.join("names.json"));
        let remembered = file.load_or_relearn().unwrap_or_default();
        let history = NameHistory::new(remembered, clock::unix_seconds());
        Self { history, file, host: vec![host] }
    }

    /// Forwards each directory from `known` to `served`, adding former names and the host's
    /// address. Runs until `stop` is cancelled.
    pub async fn run(
        mut self,
        mut known: watch::Receiver<Arc<Directory>>,
        served: watch::Sender<Arc<Directory>>,
        stop: CancellationToken,
    ) {
        let mut save_deadline = None;
        loop {
            let mut directory = known.borrow_and_update().as_ref().clone();
            directory.host.clone_from(&self.host);
            let needs_save = self.history.follow(&mut directory, clock::unix_seconds());
            if needs_save {
                save_deadline.get_or_insert_with(|| Instant::now() + DELAY);
            }
            served.send_replace(Arc::new(directory));

            let save_at = save_deadline.unwrap_or_else(Instant::now);
            tokio::select! {
                () = stop.cancelled() => break,
                changed = known.changed() => if changed.is_err() { break },
                () = time::sleep_until(save_at), if save_deadline.is_some() => {
                    save_deadline = None;
                    self.save();
                }
            }
        }
        self.save();
        self.file.flush().await;
    }

    fn save(&self) {
        self.file.write_later(self.history.remembered(clock::unix_seconds()));
    }
}
