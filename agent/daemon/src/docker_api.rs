//! The read-only, cluster-wide Docker API, which proxies and monitoring tools use for discovery.
//!
//! On each host, `listings` publishes the labels and ports of local containers. This module derives
//! a `catalogue` of each enabled network from the records of all hosts, and `server` serves it on
//! the network's socket.

mod disagreements;
mod drains;
mod listings;
mod server;
mod routes;
mod events;
mod filters;
mod json;
mod catalogue;
mod reach;
mod reserves;
mod socket;
mod traefik;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use tokio::{
    net::UnixListener,
    sync::watch,
    time::{self, Instant},
};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};
use weft_api::types::FindingId;
use weft_control::{Snapshot, cluster::Cluster};
use weft_host::config::Config;
use weft_model::{Label, Network, NetworkId};

pub(crate) use self::drains::kept_sites;
use self::{catalogue::Feed, disagreements::Disagreements};
use crate::{
    control::{Control, Snapshots},
    engines::{docker, podman::members::Members},
    findings::{Found, Subject, found},
    snapshots::Input,
};

/// The directory of the sockets, beside the agent's API socket.
const DIRECTORY: &str = "docker-api";
/// The time without new records after which a restarted agent has caught up with its peers. Large
/// clusters need several gossip rounds.
const CATCH_UP_QUIET: Duration = Duration::from_millis(1500);
const MAX_CATCH_UP: Duration = Duration::from_secs(20);
const CATCH_UP_POLL: Duration = Duration::from_millis(100);
/// The interval at which a drained host checks whether a replacement container has been ready for
/// long enough to take over. The host then *withdraws* its own container, which removes it from the
/// API's list for the rest of the drain.
const WITHDRAWAL_POLL: Duration = Duration::from_millis(500);
/// The delay before a failed operation is tried again, or a disagreement is checked again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Publishes the listings of local containers and serves the API of each enabled network, until
/// `stop`.
pub(crate) fn start(
    config: &Config,
    control: &Control,
    docker: Option<docker::Handle>,
    pods: Members,
    tracker: &TaskTracker,
    stop: &CancellationToken,
) {
    let publish = listings::follow(control.clone(), control.follow(Input::Workloads), docker, pods);
    tracker.spawn(stop.child_token().run_until_cancelled_owned(publish));

    let sockets = Sockets {
        root: config.socket.with_file_name(DIRECTORY),
        control: control.clone(),
        tracker: tracker.clone(),
        served: BTreeMap::new(),
        previous: None,
    };
    let serve = sockets.follow(control.follow(Input::Cluster));
    tracker.spawn(stop.child_token().run_until_cancelled_owned(serve));
}

/// The sockets of the networks that have the API enabled.
struct Sockets {
    root: PathBuf,
    control: Control,
    tracker: TaskTracker,
    served: BTreeMap<NetworkId, Served>,
    /// The cluster from which the catalogues were last derived.
    previous: Option<Arc<Cluster>>,
}

/// A running server. Dropping it stops the server.
struct Served {
    name: Label,
    feed: watch::Sender<Feed>,
    disagreements: Disagreements,
    _stop: DropGuard,
}

impl Sockets {
    /// Keeps the sockets, catalogues and findings in step with the cluster. The catalogues are
    /// first derived once the agent has caught up with its peers.
    async fn follow(mut self, mut snapshots: Snapshots) {
        let findings = self.control.findings.reporter();
        let mut catch_up = Some(CatchUp::new());
        loop {
            let snapshot = Arc::clone(&snapshots.borrow_and_update());
            let failures = self.bind(&snapshot.cluster);

            if catch_up.as_mut().is_some_and(|catch_up| catch_up.is_over(&snapshot)) {
                catch_up = None;
            }
            let pause = if catch_up.is_some() {
                CATCH_UP_POLL
            } else {
                self.update(&snapshot.cluster);
                let has_disagreements =
                    self.served.values().any(|served| !served.disagreements.is_empty());
                let has_pending_withdrawals = self.withdraw(&snapshot).await;
                if has_pending_withdrawals {
                    WITHDRAWAL_POLL
                } else if has_disagreements || !failures.is_empty() {
                    RETRY_DELAY
                } else {
                    Duration::MAX
                }
            };

            let lasting = self.served.values().flat_map(|served| served.disagreements.findings());
            findings.set(failures.into_iter().chain(lasting));

            // Wait at most `pause` for a new snapshot. A closed channel means shutdown.
            if let Ok(Err(_)) = time::timeout(pause, snapshots.changed()).await {
                return;
            }
        }
    }

    /// Asks the core to withdraw this host's drained containers whose replacements have taken over.
    /// Returns whether any withdrawal is still pending.
    async fn withdraw(&self, snapshot: &Snapshot) -> bool {
        let mut is_pending = false;
        for served in self.served.values() {
            let catalogue = served.feed.borrow().catalogue.clone();
            if let Some(catalogue) = catalogue {
                is_pending |= drains::withdraw(&self.control, snapshot, &catalogue).await;
            }
        }
        is_pending
    }

    /// Opens and closes sockets to match the cluster. Returns a finding for each failure.
    fn bind(&mut self, cluster: &Cluster) -> Vec<Found> {
        let is_enabled = |id| {
            cluster.network(id).is_some()
                && cluster.conflict(id).is_none()
                && cluster.settings(id).docker_api.is_some()
        };

        self.served.retain(|id, served| {
            if !is_enabled(*id) {
                socket::remove(&self.root, &served.name);
            }
            is_enabled(*id)
        });

        let mut failures = Vec::new();
        for network in cluster.networks().filter(|network| is_enabled(network.id)) {
            if self.served.contains_key(&network.id) {
                continue;
            }
            match socket::bind(&self.root, &network.name) {
                Ok(listener) => self.serve(network, listener),
                Err(error) => failures.push(self.bind_failure(network, &error)),
            }
        }
        failures
    }

    fn serve(&mut self, network: &Network, listener: UnixListener) {
        let (feed, updates) = watch::channel(Feed::default());
        let stop = CancellationToken::new();
        self.tracker.spawn(server::serve(
            network.name.clone(),
            listener,
            updates,
            self.control.findings.reporter(),
            self.tracker.clone(),
            stop.clone(),
        ));

        let served = Served {
            name: network.name.clone(),
            feed,
            disagreements: Disagreements::default(),
            _stop: stop.drop_guard(),
        };
        self.served.insert(network.id, served);

        // Make the next update fill the new feed, even if the cluster has not changed.
        self.previous = None;
    }

    fn bind_failure(&self, network: &Network, error: &std::io::Error) -> Found {
        let name = &network.name;
        let path = socket::path(&self.root, &network.name);
        found(
            FindingId::DockerApi,
            Subject::network(name),
            format!("cannot serve the Docker API of network {name} at {}: {error}", path.display()),
            "remove whatever occupies that path, and mount the socket's directory into containers \
             instead of the socket itself",
        )
    }

    /// Derives the catalogue again for each served network whose records have changed.
    fn update(&mut self, cluster: &Arc<Cluster>) {
        let previous = self.previous.replace(Arc::clone(cluster));
        for (id, served) in &mut self.served {
            let is_unchanged =
                previous.as_ref().is_some_and(|previous| previous.shares(cluster, *id));
            if is_unchanged {
                continue;
            }
            served.feed.send_if_modified(|feed| feed.update(cluster, *id));
            if let Some(catalogue) = &served.feed.borrow().catalogue {
                served.disagreements.update(cluster, catalogue);
            }
        }
    }
}

/// Detects when a restarted agent has received its peers' records. API requests wait until then,
/// because a proxy would stop routing to every container that an incomplete list omits.
struct CatchUp {
    started: Instant,
    /// The highest number of endpoint and listing records seen so far.
    most_entries: usize,
    last_growth: Instant,
}

impl CatchUp {
    fn new() -> Self {
        Self { started: Instant::now(), most_entries: 0, last_growth: Instant::now() }
    }

    /// Counts the records in `snapshot`. Returns whether the warm-up has ended and their number has
    /// stopped growing, or the wait for that has timed out.
    fn is_over(&mut self, snapshot: &Snapshot) -> bool {
        let cluster = &snapshot.cluster;
        let mut entries = 0;
        for member in cluster.members().filter(|member| cluster.is_alive(member.id)) {
            entries += member.endpoints.values().map(BTreeMap::len).sum::<usize>();
            entries += member.listings.values().map(BTreeMap::len).sum::<usize>();
        }
        if entries > self.most_entries {
            self.most_entries = entries;
            self.last_growth = Instant::now();
        }

        let is_quiet = self.last_growth.elapsed() >= CATCH_UP_QUIET;
        let has_timed_out = self.started.elapsed() >= MAX_CATCH_UP;
        !snapshot.warming_up && (is_quiet || has_timed_out)
    }
}
