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
    /// address. Sends it again when a former name expires. Runs until `stop` is cancelled.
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
            let now = clock::unix_seconds();
            let needs_save = self.history.follow(&mut directory, now);
            if needs_save {
                save_deadline.get_or_insert_with(|| Instant::now() + DELAY);
            }
            served.send_replace(Arc::new(directory));

            let save_at = save_deadline.unwrap_or_else(Instant::now);
            let expiry = self.history.next_expiry();
            let until_expiry = Duration::from_secs(expiry.unwrap_or(now).saturating_sub(now));
            tokio::select! {
                () = stop.cancelled() => break,
                changed = known.changed() => if changed.is_err() { break },
                () = time::sleep(until_expiry), if expiry.is_some() => {}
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

#[cfg(test)]
mod tests {
    use weft_dns::NetworkNames;
    use weft_model::NetworkId;

    use super::*;

    #[tokio::test]
    async fn public_alias_is_released_without_a_change_in_the_cluster() {
        let network = NetworkId::from([1; 16]);
        let state_dir = tempfile::tempdir().unwrap();
        let reserved = [("example.shop.".to_owned(), clock::unix_seconds() + 3)].into();
        let stored = Ended::from([(network, Arc::new(reserved))]);
        StateFile::new(state_dir.path().join("names.json")).write(&stored).unwrap();
        let task = NameHistoryTask::open(state_dir.path(), [192, 0, 2, 1].into());

        let mut directory = Directory::new("weft.internal".parse().unwrap());
        let names = NetworkNames::new("app".parse().unwrap(), false, Vec::new(), []);
        directory.networks.insert(network, Arc::new(names));
        let (_core, known) = watch::channel(Arc::new(directory.clone()));
        let (sender, mut served) = watch::channel(Arc::new(directory));

        let alias = "shop.example".parse().unwrap();
        let release = async {
            served.changed().await.unwrap();
            assert!(served.borrow().public_alias_release(network, &alias).is_some());
            served.wait_for(|names| names.public_alias_release(network, &alias).is_none()).await
        };
        tokio::select! {
            () = task.run(known, sender, CancellationToken::new()) => panic!("the task has ended"),
            released = time::timeout(Duration::from_mins(1), release) => drop(released.unwrap().unwrap()),
        }
    }
}
