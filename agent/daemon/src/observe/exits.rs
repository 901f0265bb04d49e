//! Remembers the local backends that have crashed or were lost in a reboot.
//!
//! Their endpoints are gone, so nothing in the cluster's state shows that a service is missing.
//! This task notices each endpoint that leaves, and asks the container's engine for the reason.

mod ledger;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::{
    sync::Notify,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;
use weft_control::{cluster::lookup, refusal::Refusal, state::LocalState};
use weft_host::container::labels::engine_of;
use weft_model::{EndpointId, NetworkId};
use weft_storage::StateFile;

pub(super) use self::ledger::Crash;
use self::ledger::{Engine, Exit, Ledger, Millis};
use crate::{
    engines::{
        docker,
        exit::{Account, Failure},
        podman,
    },
    snapshots::Snapshots,
};

/// The interval at which the recorded exits are checked against the cluster's state. The checks
/// pause while no exit is recorded.
const TICK: Duration = Duration::from_secs(1);
/// The largest factor by which the interval between engine queries about one exit can grow.
const MAX_BACKOFF: u32 = 10;
/// The interval between queries about an exit is the exit's age divided by this number.
const AGE_PER_PAUSE: u32 = 30;
/// The shortest interval between Podman queries about one exit. It is longer than for Docker,
/// because each query starts two processes.
const PODMAN_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of containers that the engines are asked about in one tick.
const MAX_QUESTIONS: usize = 8;
/// An exit counts as a deliberate stop if Podman received a stop request at most this many seconds
/// earlier.
const PODMAN_STOP_SECONDS: u64 = 15;

/// A handle to the exits of this host's backends. Clones share them.
#[derive(Clone)]
pub(crate) struct Exits(Arc<Shared>);

struct Shared {
    snapshots: Snapshots,
    file: StateFile<Vec<Exit>>,
    ledger: Mutex<Ledger>,
    has_exits: Notify,
}

/// The local endpoints at the end of the agent's previous run.
pub(crate) struct PreviousRun {
    state: Arc<LocalState>,
    has_rebooted: bool,
}

impl PreviousRun {
    /// Captures the stored endpoints. `present` lists the networks that still have a namespace. If
    /// there are none, the host is assumed to have rebooted.
    pub(crate) fn new(state: &LocalState, present: &BTreeSet<NetworkId>) -> Self {
        let state = LocalState { endpoints: state.endpoints.clone(), ..LocalState::default() };
        Self { state: Arc::new(state), has_rebooted: present.is_empty() }
    }
}

impl Exits {
    /// Loads the exits from `state_dir`. An unreadable file counts as empty.
    pub(crate) fn open(state_dir: &Path, previous: PreviousRun, snapshots: Snapshots) -> Self {
        let file = StateFile::new(state_dir.join("exits.json"));
        let mut ledger = Ledger::new(file.load_or_relearn().unwrap_or_default(), previous.state);
        if previous.has_rebooted {
            ledger.lose_all(now());
        }
        Self(Arc::new(Shared {
            snapshots,
            file,
            ledger: Mutex::new(ledger),
            has_exits: Notify::new(),
        }))
    }

    /// Follows the local endpoints until `stop` is cancelled.
    pub(crate) async fn run(self, docker: Option<docker::Handle>, stop: CancellationToken) {
        // Follow the snapshots concurrently with the engine queries. Otherwise a container could
        // start and exit unnoticed while a slow engine is being queried.
        let follow = async {
            let mut snapshots = self.0.snapshots.clone();
            loop {
                // `change` applies the latest snapshot to the ledger, so no further edit is needed.
                self.change(|_| ());
                if snapshots.changed().await.is_err() {
                    return;
                }
            }
        };
        let work = async { tokio::join!(follow, self.ask_engines(docker.as_ref())) };
        stop.run_until_cancelled(work).await;
        self.0.file.clone().flush().await;
    }

    /// Returns the last crash of each service that has no working backend.
    pub(super) fn crashes(&self) -> Vec<Crash> {
        let snapshot = Arc::clone(&self.0.snapshots.borrow());
        if snapshot.warming_up {
            return Vec::new();
        }

        // Update the ledger first, because it may not have seen this snapshot's backends yet.
        self.change(|ledger| ledger.crashes(&snapshot.cluster, now()))
    }

    /// Returns the last crash of each container that keeps crashing beside a working replica.
    pub(super) fn crash_loops(&self) -> Vec<Crash> {
        let snapshot = Arc::clone(&self.0.snapshots.borrow());
        self.ledger().crash_loops(&snapshot.cluster, now())
    }

    /// Records the exit status of the process that has the local endpoint `id`.
    ///
    /// # Errors
    ///
    /// Fails if this host does not have the endpoint.
    pub(crate) fn report(&self, id: EndpointId, status: i32) -> Result<(), Refusal> {
        let state = Arc::clone(&self.0.snapshots.borrow().state);
        let missing =
            || Refusal::missing(format!("endpoint {} not found on this host", id.short()));
        let local = state.endpoints.get(id).ok_or_else(missing)?;
        let is_stopped = state.endpoints.stopping.contains_key(&id);
        if !is_stopped && let Some(failure) = Failure::of_status(status) {
            self.change(|ledger| ledger.add(&local.endpoint, None, Some(failure), now()));
        }
        Ok(())
    }

    /// Deletes the crashes of the container `name`. Returns whether there were any.
    pub(crate) fn dismiss(&self, name: &str, network: Option<&str>) -> bool {
        let cluster = Arc::clone(&self.0.snapshots.borrow().cluster);
        let network = network.map(|text| lookup::network(&cluster, text).map(|network| network.id));
        let Ok(network) = network.transpose() else { return false };
        self.change(|ledger| ledger.dismiss(name, network))
    }

    /// Polls the container engines about each unresolved exit, to learn its cause and to notice
    /// when the container is stopped or removed.
    async fn ask_engines(&self, docker: Option<&docker::Handle>) {
        let mut due: BTreeMap<EndpointId, Instant> = BTreeMap::new();
        loop {
            if self.ledger().exits().is_empty() {
                self.0.has_exits.notified().await;
            }
            time::sleep(TICK).await;

            let mut open = self.change(|ledger| ledger.open_exits(now()));
            due.retain(|id, _| open.iter().any(|exit| exit.endpoint.id == *id));
            open.retain(|exit| due.get(&exit.endpoint.id).is_none_or(|at| *at <= Instant::now()));
            // Exits that were never queried sort first, followed by the most overdue.
            open.sort_by_key(|exit| due.get(&exit.endpoint.id).copied());

            for exit in open.iter().take(MAX_QUESTIONS) {
                let pause = self.ask(exit, docker).await;
                due.insert(exit.endpoint.id, Instant::now() + pause);
            }
        }
    }

    /// Asks the container's engine for its account of `exit`, which says how the container ended
    /// and whether it runs again. Records the account, and returns the delay before the next query.
    async fn ask(&self, exit: &Exit, docker: Option<&docker::Handle>) -> Duration {
        let endpoint = &exit.endpoint;
        let (account, pause) = match (exit.engine, docker, engine_of(&endpoint.labels)) {
            (Some(Engine::Docker), Some(docker), _) => (docker_account(docker, exit).await, TICK),
            (Some(Engine::Podman), _, Some((_, id))) => {
                let exit_seconds = exit.at / 1000;
                let since = exit_seconds.saturating_sub(PODMAN_STOP_SECONDS);
                (podman::exit::account(id, &endpoint.labels, since).await, PODMAN_INTERVAL)
            }
            // No engine can be asked, so treat the container as unknown.
            _ => (Ok(None), TICK),
        };

        match account {
            Ok(account) => self.change(|ledger| ledger.explain(endpoint, account)),
            Err(why) => {
                tracing::debug!(name = %endpoint.name, %why, "failed to read an exit status")
            }
        }

        // Back off as the exit ages, because an old exit rarely changes.
        let age = Duration::from_millis(now().saturating_sub(exit.at));
        (age / AGE_PER_PAUSE).clamp(pause, pause * MAX_BACKOFF)
    }

    /// Applies the latest snapshot and `edit` to the ledger, and persists the result.
    fn change<T>(&self, edit: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut ledger = self.ledger();
        let snapshot = Arc::clone(&self.0.snapshots.borrow());
        let had_exits = !ledger.exits().is_empty();
        ledger.follow(&snapshot, now());
        let result = edit(&mut ledger);

        let has_exits = !ledger.exits().is_empty();
        if had_exits || has_exits {
            self.0.file.write_later(ledger.failed_exits());
            self.0.has_exits.notify_one();
        }
        result
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Asks Docker how the container of `exit` ended. Returns `None` if Docker does not have the
/// container, or if the exit is explained by Docker's own shutdown.
async fn docker_account(docker: &docker::Handle, exit: &Exit) -> Result<Option<Account>, String> {
    match docker.account(&exit.endpoint).await {
        // At shutdown, Docker closes its API and then stops its containers. An exit that has no
        // known failure while the API is closed is therefore not a crash.
        Err(docker::NoAccount::Stopped) if exit.failure.is_none() => Ok(None),
        account => account.map_err(|why| why.to_string()),
    }
}

fn now() -> Millis {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    elapsed.as_millis().try_into().unwrap_or(Millis::MAX)
}
