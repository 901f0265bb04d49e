//! Health checks for the service backends on this host.
//!
//! Each host probes only its own backends. The [`Checker`] turns probe results into check results and
//! sends them to the core, which publishes them to peers. Every host then derives a backend's state
//! from that check result and from the liveness of the backend's node (`Cluster::services`).

mod checker;
pub(crate) mod connections;
mod engine;
mod probe;
mod http;
mod probe_transport;
mod exec;
mod tally;
mod targets;
mod tls;
mod failure;

use std::{path::PathBuf, sync::Arc};

use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_control::{CheckResults, Snapshot};
use weft_model::{CollectTree as _, EndpointId, Prefer, reserved::container_state::is_paused_key};
use weft_vxlan::DataPlane;

pub use self::engine::{EngineContainer, EngineContainers, EngineHealth};
pub(crate) use self::exec::podman_command;
use self::{
    checker::{Checker, DesiredChecks},
    probe::EndpointProber,
    targets::targets,
};
use crate::control::Snapshots;

/// The inputs of the health checker.
pub struct Sources {
    pub snapshots: Snapshots,
    /// The container health states that Docker reports.
    pub containers: watch::Receiver<Arc<EngineContainers>>,
    pub plane: DataPlane,
    /// The directory of programs that `exec` checks may run.
    pub programs: PathBuf,
}

/// Spawns the health checker on `tracker`. It keeps `results` up to date until `stop` is
/// cancelled.
pub fn start(
    sources: Sources,
    results: watch::Sender<Arc<CheckResults>>,
    tracker: &TaskTracker,
    stop: &CancellationToken,
) {
    let Sources { snapshots, containers, plane, programs } = sources;
    let (wanted, followed) = watch::channel(Arc::new(wanted(&snapshots.borrow())));
    let prober = EndpointProber::new(plane, programs);
    let checker = Checker::new(prober, containers, results, tracker.clone());
    tracker.spawn(checker.run(followed, stop.child_token()));
    tracker.spawn(follow(snapshots, wanted, stop.child_token()));
}

/// Sends the checker a new set of checks whenever a snapshot changes the targets.
async fn follow(
    mut snapshots: Snapshots,
    checked: watch::Sender<Arc<DesiredChecks>>,
    stop: CancellationToken,
) {
    while let Some(Ok(())) = stop.run_until_cancelled(snapshots.changed()).await {
        let now = wanted(&snapshots.borrow_and_update());
        checked.send_if_modified(|before| {
            let changed = before.targets != now.targets
                || before.backends != now.backends
                || before.paused != now.paused;
            if changed {
                *before = Arc::new(now);
            }
            changed
        });
    }
}

fn wanted(snapshot: &Snapshot) -> DesiredChecks {
    let networks = snapshot.state.endpoints.networks().into_iter();
    let backends =
        networks.flat_map(|id| snapshot.cluster.services(id)).flat_map(|it| it.backends());
    let backends: Vec<_> = backends.filter(|backend| backend.node == snapshot.me).collect();
    // The check of an active/standby service decides about a failover, so it also covers a pause.
    let paused =
        backends.iter().filter(|it| it.prefer() != Prefer::Standby).map(|it| it.endpoint.id);
    let results = &snapshot.state.endpoints.verdicts;
    let is_paused =
        |id: &EndpointId| results.get(id).is_some_and(|it| it.keys().any(is_paused_key));
    DesiredChecks {
        paused: paused.filter(is_paused).collect_tree(),
        backends: backends.iter().map(|it| (it.endpoint.id, it.endpoint.network)).collect_tree(),
        targets: targets(snapshot),
        results: results.clone(),
    }
}
