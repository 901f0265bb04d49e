//! The channels on which all tasks of the data plane publish their status.

use std::{collections::BTreeSet, sync::Arc};

use tokio::sync::watch;
use weft_model::NodeId;

use crate::{PlaneStatus, Status, VxlanPaths};

/// A cloneable handle through which each task updates its part of the status.
#[derive(Clone, Debug, Default)]
pub(crate) struct StatusWriter {
    /// The reconcilers' status. It is kept out of `others`, because a second reference would force
    /// every write to copy it.
    pub(crate) reconcilers: watch::Sender<Arc<Status>>,
    /// The data plane's status apart from `reconcilers`.
    others: watch::Sender<PlaneStatus>,
    /// A copy of the paths in `others`, for subscribers that must not wake for other changes.
    pub(crate) paths: watch::Sender<Arc<VxlanPaths>>,
    /// The peers that answer path probes, for the failure detector.
    pub(crate) forwarding: watch::Sender<BTreeSet<NodeId>>,
    /// The peers whose path works, but keeps losing probes.
    pub(crate) lossy: watch::Sender<BTreeSet<NodeId>>,
}

impl StatusWriter {
    pub(crate) fn latest(&self) -> PlaneStatus {
        let reconcilers = Arc::clone(&self.reconcilers.borrow());
        PlaneStatus { reconcilers, ..self.others.borrow().clone() }
    }

    /// Changes the parts other than [`PlaneStatus::reconcilers`].
    pub(crate) fn update(&self, change: impl FnOnce(&mut PlaneStatus)) {
        self.others.send_modify(change);
        // Copy the paths under the lock of `paths`, so that an older value cannot overwrite a newer
        // one.
        self.paths.send_if_modified(|known| {
            let before = std::mem::replace(known, Arc::clone(&self.others.borrow().paths));
            !Arc::ptr_eq(&before, known)
        });
    }
}
