//! The step of a network's reconcile pass that keeps its admissions in line with its domain policies.

use std::sync::Arc;

use super::{Goal, NetworkKernel, Passes};
use crate::{
    OverlayNetwork, Table,
    admissions::Admissions,
    rules::has_egress,
    sys::reconcile::{KernelError, TableError},
};

/// Returns whether the network's rules have the admission maps.
pub(super) fn has_admissions(network: &OverlayNetwork) -> bool {
    has_egress(network) && network.policy.egress.has_domains()
}

impl NetworkKernel {
    /// Updates the admitted addresses, or discards them if the network no longer has domain
    /// policies. Must run after the rules step, which creates and deletes the maps.
    pub(super) fn reconcile_admissions(
        &mut self,
        goal: &Goal<'_>,
        is_reloaded: bool,
        passes: &mut Passes,
    ) {
        if !has_admissions(goal.network) {
            self.admissions = None;
            return;
        }
        // Skip the update if the rules have failed, because the maps may be missing.
        let errors = &mut passes.entry(Table::Rules).or_default().errors;
        if errors.is_empty()
            && let Err(source) = self.update_admissions(goal, is_reloaded)
        {
            let op = "update the addresses that domain policies admit".to_owned();
            errors.push(TableError::Apply { table: Table::Rules.as_str(), op, source });
        }
    }

    fn update_admissions(&mut self, goal: &Goal<'_>, is_reloaded: bool) -> Result<(), KernelError> {
        let admissions = match self.admissions.take() {
            Some(admissions) => admissions,
            None => Arc::new(Admissions::open(&self.nft, &self.host_namespace)?),
        };
        self.admissions.insert(admissions).reconcile(goal.network, goal.pools, is_reloaded)
    }
}
