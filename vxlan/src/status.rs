//! The channels on which all tasks of the data plane publish their status.

use std::{collections::BTreeSet, sync::Arc};

use tokio::sync::watch;
use weft_model::NodeId;

use crate::{PlaneStatus, Status, VxlanPaths};

/// A cloneable handle through which each task updates its part of the status.
#[derive(Clone, Debug, Default)]
pub(crate) struct StatusWriter {
    /// Stored only here, so that a write copies it only while a subscriber holds the last value.
    pub(crate) reconcilers: watch::Sender<Arc<Status>>,
    /// All other parts.
    others: watch::Sender<PlaneStatus>,
    /// A view of one part, for subscribers that must not wake for the others.
    pub(crate) paths: watch::Sender<Arc<VxlanPaths>>,
    /// The path probes' evidence for the failure detector.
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
        // Read under the view's lock, so that no writer replaces a later value.
        self.paths.send_if_modified(|known| {
            let before = std::mem::replace(known, Arc::clone(&self.others.borrow().paths));
            !Arc::ptr_eq(&before, known)
        });
    }
}
