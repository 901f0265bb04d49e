//! The fast path's steps in a network's reconcile pass. A failure does not fail the pass, because the
//! network works without the fast path.

use super::{Goal, NetworkKernel};
use crate::{
    fast_path::{FastPath, Kernel},
    sandbox::dns_redirect,
    services::SERVICES_TABLE,
    tables::scope::Part,
};

impl NetworkKernel {
    pub(super) fn reconcile_fast_path(
        &mut self,
        goal: &Goal<'_>,
        whole: Part<'_>,
        changed: Part<'_>,
    ) {
        if !std::mem::replace(&mut self.cache.has_fast_path_links, true) {
            self.fast_path.forget_links();
        }
        let (fast_path, kernel) = self.shortcuts();
        fast_path.reconcile(kernel, [whole, changed], goal.full_resync);
    }

    /// Makes the next packet of each flow take the slow path, after a change to its state.
    pub(super) fn invalidate_flows(&mut self) {
        let (fast_path, kernel) = self.shortcuts();
        fast_path.invalidate(kernel);
    }

    pub(super) fn shortcuts(&mut self) -> (&mut FastPath, Kernel<'_>) {
        let Self { namespace, inside, host, nft, fast_path, .. } = self;
        (fast_path, Kernel { namespace, inside, host, nft, own_tables: &OWN_TABLES })
    }
}

const OWN_TABLES: [&str; 3] = ["weft", dns_redirect::HELD.name, SERVICES_TABLE];
