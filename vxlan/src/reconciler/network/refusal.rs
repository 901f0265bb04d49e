//! The steps of a network's reconcile pass that refuse connections to dead hosts.

use std::sync::Arc;

use super::{Goal, KernelCache, NetworkKernel};
use crate::{
    Table,
    rules::unreachable,
    sys::reconcile::{Passes, TableError},
};

impl NetworkKernel {
    /// Discards the cached kernel state if the refused addresses have changed. The pass then plans
    /// all tables again, because the rules, the sysctls and the fast path depend on those
    /// addresses.
    pub(super) fn prepare_refusal(&mut self, goal: &Goal<'_>) {
        let addresses = goal.refusal.map(|refusal| Arc::clone(&refusal.addresses));
        if self.fast_path.refused != addresses {
            self.fast_path.refused = addresses;
            self.cache = KernelCache::default();
            self.renewal = None;
        }
    }

    /// Writes the refused addresses, which restarts their timeout in the kernel. Does so once for
    /// each value of the renewal counter.
    pub(super) fn renew_refusal(&mut self, goal: &Goal<'_>, passes: &mut Passes) {
        let Some(refusal) = goal.refusal else { return };
        if self.renewal == Some(refusal.renewal) {
            return;
        }

        match self.nft.commit(&unreachable::renewal(&refusal.addresses)) {
            Ok(()) => self.renewal = Some(refusal.renewal),
            Err(error) => passes.entry(Table::Rules).or_default().errors.push(TableError::Apply {
                table: Table::Rules.as_str(),
                op: "refuse connections to unreachable hosts".into(),
                source: error.into(),
            }),
        }
    }
}
