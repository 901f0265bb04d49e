//! The channels on which the control task publishes the core's state to the rest of the agent.

use std::sync::Arc;

use tokio::sync::watch;
use weft_control::Snapshot;

/// A watch channel with the latest snapshot of the cluster and local state.
pub type Snapshots = watch::Receiver<Arc<Snapshot>>;

/// The part of a snapshot whose changes wake a subscribing task.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Input {
    Everything,
    Cluster,
    /// The local endpoints, without their drain and health state.
    Endpoints,
    /// The local endpoints with all their state, and the networks that they are in.
    Workloads,
}

/// One channel for each [`Input`]. All have the latest snapshot, but each wakes its receivers only
/// when its input has changed.
#[derive(Debug)]
pub(crate) struct Feeds([watch::Sender<Arc<Snapshot>>; INPUTS.len()]);

/// The receivers of the [`Feeds`].
#[derive(Clone, Debug)]
pub(crate) struct Subscriptions([Snapshots; INPUTS.len()]);

/// All inputs, in the order of their declaration. `input as usize` is thus the index of an input's
/// channel.
const INPUTS: [Input; 4] = [Input::Everything, Input::Cluster, Input::Endpoints, Input::Workloads];

impl Input {
    /// Returns whether this part of the snapshot has changed. Compares pointers first, to avoid
    /// most deep comparisons.
    fn differs(self, old: &Snapshot, new: &Snapshot) -> bool {
        let is_same_cluster =
            Arc::ptr_eq(&old.cluster, &new.cluster) && old.warming_up == new.warming_up;
        let is_same_state = Arc::ptr_eq(&old.state, &new.state);

        match self {
            Self::Everything => {
                let has_same_failures = || {
                    old.disk_failure == new.disk_failure
                        && old.unpublished == new.unpublished
                        && old.disconnected == new.disconnected
                };
                !(is_same_cluster && is_same_state && has_same_failures())
            }
            Self::Cluster => !is_same_cluster,
            Self::Endpoints => {
                !is_same_state && old.state.endpoints.by_id != new.state.endpoints.by_id
            }
            Self::Workloads => {
                let has_local_change = !is_same_state
                    && (old.state.endpoints != new.state.endpoints
                        || old.state.listings != new.state.listings);
                if has_local_change {
                    return true;
                }

                let has_changed = |network| !old.cluster.shares(&new.cluster, network);
                !is_same_cluster && new.state.endpoints.networks().into_iter().any(has_changed)
            }
        }
    }
}

impl Feeds {
    pub(crate) fn new(first: Snapshot) -> (Self, Subscriptions) {
        let first = Arc::new(first);
        let senders = INPUTS.map(|_| watch::Sender::new(Arc::clone(&first)));
        let receivers = senders.each_ref().map(watch::Sender::subscribe);
        (Self(senders), Subscriptions(receivers))
    }

    pub(crate) fn latest(&self) -> Arc<Snapshot> {
        Arc::clone(&self.0[0].borrow())
    }

    pub(crate) fn publish(&self, snapshot: &Arc<Snapshot>) {
        let before = self.latest();
        for input in INPUTS {
            let differs = input.differs(&before, snapshot);
            self.0[input as usize].send_if_modified(|latest| {
                *latest = Arc::clone(snapshot);
                differs
            });
        }
    }
}

impl Subscriptions {
    pub(crate) fn of(&self, input: Input) -> Snapshots {
        self.0[input as usize].clone()
    }
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, network, node_id, state_with};

    use super::*;

    #[test]
    fn only_changed_inputs_wake_tasks() {
        let (app, other) = (network(1, "app"), network(2, "other"));
        let view = || Builder::default().node(1).network(1, &app).network(1, &other);
        let mut snapshot = Snapshot {
            me: node_id(1),
            cluster: Arc::new(view().build()),
            state: Arc::new(state_with(&app, "web", "10.1.0.8")),
            warming_up: false,
            disk_failure: None,
            unpublished: [].into(),
            disconnected: [].into(),
        };
        let (feeds, subscriptions) = Feeds::new(snapshot.clone());
        let mut receivers = INPUTS.map(|input| subscriptions.of(input));
        let mut woken = |snapshot: &Snapshot| {
            let snapshot = Arc::new(snapshot.clone());
            feeds.publish(&snapshot);
            receivers.each_mut().map(|receiver| {
                let latest = receiver.borrow_and_update();
                assert!(Arc::ptr_eq(&latest, &snapshot));
                latest.has_changed()
            })
        };
        assert_eq!(woken(&snapshot), [false; 4]);
        for (network, ip, is_local) in [(&other, "10.2.0.9", false), (&app, "10.1.0.9", true)] {
            let view = view().endpoint(1, network, "db", ip).view();
            snapshot.cluster = Arc::new(snapshot.cluster.renew(view, &[].into(), &[].into()));
            assert_eq!(woken(&snapshot), [true, true, false, is_local]);
        }
        Arc::make_mut(&mut snapshot.state).endpoints.drains_all = true;
        assert_eq!(woken(&snapshot), [true, false, false, true]);
        snapshot.state = Arc::default();
        assert_eq!(woken(&snapshot), [true, false, true, true]);
    }
}
