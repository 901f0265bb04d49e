//! Deliberate bugs that verify that the simulator's checks can fail.

use std::sync::Arc;

use clap::ValueEnum;
use weft_control::state::LocalState;
use weft_model::ClusterView;

use crate::world::World;

/// A deliberate bug that the simulation must detect.
///
/// Each mutant disables one safety rule by altering the controller's inputs or the execution of its
/// effects, so the controller needs no test switches.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum Mutant {
    /// Report writes as durable before they reach the disk.
    AnswersBeforeDisk,
    /// Answer requests before publishing the records to peers.
    AnswersBeforePublish,
    /// Lose the list of released delegations on restart.
    ForgetsReleases,
    /// Lose the list of granted delegations on restart.
    ForgetsLoans,
    /// Reuse released addresses immediately.
    SkipsQuarantine,
    /// Do not report deleted ports to the controller.
    IgnoresPorts,
    /// Leave the port in place when its endpoint is detached.
    LeavesPorts,
    /// Keep withdrawn and emptied records published.
    KeepsWithdrawn,
    /// Report the desired state as applied before the kernel is programmed.
    ReportsEarly,
    /// Drop desired-state updates that arrive during a reconciliation pass.
    DropsPrograms,
    /// Accept every address claim without validation.
    BelievesClaims,
    /// Sometimes replace the cluster view with an older one.
    GoesBack,
}

impl Mutant {
    /// Erases the part of a restarting node's IPAM state that `mutant` loses.
    pub(crate) fn forget(mutant: Option<Self>, state: &mut LocalState) {
        let lost = match mutant {
            Some(Self::ForgetsReleases) => "/holds/released",
            Some(Self::ForgetsLoans) => "/loans/loans",
            _ => return,
        };
        for space in state.spaces.values_mut() {
            let mut file =
                serde_json::to_value(&*space).expect("the IPAM state serialises to JSON");
            *file.pointer_mut(lost).expect("the IPAM state has this field") = serde_json::json!([]);
            *space = serde_json::from_value(file).expect("the edited IPAM state deserialises");
        }
    }

    /// Returns the view to pass to the controller, which may be stale under [`Self::GoesBack`].
    pub(crate) fn distort(
        world: &mut World,
        before: &Arc<ClusterView>,
        view: &Arc<ClusterView>,
    ) -> Arc<ClusterView> {
        let goes_back = world.is(Self::GoesBack) && world.chance(0.3);
        Arc::clone(if goes_back { before } else { view })
    }
}
