//! Remembers, also through restarts, which names were a container's within the last day.

use std::{
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;
use weft_dns::{Directory, Ended, NameHistory};
use weft_gossip::identity::write_atomic;
use weft_model::Chain;

use crate::host::clock;

/// How long a name that ended may wait to be written down.
const DELAY: Duration = Duration::from_secs(10);

/// Completes directories on their way to the DNS server.
pub struct NameHistoryTask {
    history: NameHistory,
    file: PathBuf,
    /// Where containers reach this host.
    host: Vec<IpAddr>,
}

impl NameHistoryTask {
    /// Goes on from what the predecessor left in `state_dir`. A file that cannot be read is as none:
    /// names that ended before are then asked upstream.
    pub fn open(state_dir: &Path, host: IpAddr) -> Self {
        let file = state_dir.join("names.json");
        let remembered = read(&file).unwrap_or_else(|error| {
            tracing::warn!(file = %file.display(), %error, "former names are forgotten");
            Ended::new()
        });
        let history = NameHistory::new(remembered, clock::unix_seconds());
        Self { history, file, host: vec![host] }
    }

    /// Passes on each of `known` until `stop`, with what it does not know itself.
    pub async fn run(
        mut self,
        mut known: watch::Receiver<Arc<Directory>>,
        served: watch::Sender<Arc<Directory>>,
        stop: CancellationToken,
    ) {
        let mut unsaved = None;
        loop {
            let mut directory = known.borrow_and_update().as_ref().clone();
            directory.host.clone_from(&self.host);
            if self.history.follow(&mut directory, clock::unix_seconds()) {
                unsaved.get_or_insert_with(|| Instant::now() + DELAY);
            }
            served.send_replace(Arc::new(directory));
            let save_at = unsaved.unwrap_or_else(Instant::now);
            tokio::select! {
                () = stop.cancelled() => break,
                changed = known.changed() => if changed.is_err() { break },
                () = time::sleep_until(save_at), if unsaved.is_some() => {
                    unsaved = None;
                    self.save();
                }
            }
        }
        self.save();
    }

    fn save(&self) {
        let remembered = self.history.remembered(clock::unix_seconds());
        let bytes = serde_json::to_vec(&remembered).expect("it is plain data");
        if let Err(error) = write_atomic(&self.file, &bytes) {
            tracing::warn!(error = %Chain(&error), "cannot write down former names");
        }
    }
}

fn read(file: &Path) -> io::Result<Ended> {
    match fs::read(file) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Ended::new()),
        Err(error) => Err(error),
    }
}
