//! The channel on which all tasks of the data plane publish their status.

use std::sync::Arc;

use tokio::sync::watch;

use crate::{PlaneStatus, Status, VxlanPaths};

/// A cloneable handle through which each task updates its part of the status.
#[derive(Clone, Debug, Default)]
pub(crate) struct StatusWriter {
    whole: watch::Sender<PlaneStatus>,
    /// Views of two parts, for subscribers that must not wake for the others.
    pub(crate) reconcilers: watch::Sender<Arc<Status>>,
    pub(crate) paths: watch::Sender<Arc<VxlanPaths>>,
}

impl StatusWriter {
    pub(crate) fn latest(&self) -> PlaneStatus {
        self.whole.borrow().clone()
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut PlaneStatus)) {
        self.whole.send_modify(change);
        self.refresh(&self.reconcilers, |status| &status.reconcilers);
        self.refresh(&self.paths, |status| &status.paths);
    }

    /// Reads the part under the view's lock, so that no writer replaces a later value.
    fn refresh<T>(&self, view: &watch::Sender<Arc<T>>, part: fn(&PlaneStatus) -> &Arc<T>) {
        view.send_if_modified(|known| {
            let before = std::mem::replace(known, Arc::clone(part(&self.whole.borrow())));
            !Arc::ptr_eq(&before, known)
        });
    }
}
