//! The service step of a network's reconcile pass.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use weft_desired::{Counters, Frontend, NetworkBalance};
use weft_model::{Chain, CollectTree as _, MacAddr};

use super::NetworkKernel;
use crate::{
    reconciler::{
        status::ServicesPass,
        target::{RereadScope, Target},
    },
    sys::reconcile::KernelError,
};

impl NetworkKernel {
    /// Reconciles the service tables with `target`. Returns the result, if there was any work, and
    /// the delay until the next conntrack sweep, if one is needed soon.
    pub(crate) fn reconcile_services(
        &mut self,
        target: &Target,
        scope: RereadScope,
    ) -> (Option<ServicesPass>, Option<Duration>) {
        let (fast_path, kernel) = self.shortcuts();
        fast_path.before_services(kernel, target.services.as_ref());
        let (pass, next_sweep) = self.reconcile_tables(target, scope);

        let is_applied = match &target.services {
            Some(services) => self.services.has(services),
            None => !self.has_services,
        };
        // Both branches invalidate the fast path's flow cache. Conntrack must see a connection's
        // next packets in order to reset it, or to check whether its backend responds.
        if is_applied && (pass.is_some() || self.fast_path.lacks_backends()) {
            let backends = self.services.tcp_backends();
            let (fast_path, kernel) = self.shortcuts();
            fast_path.after_services(kernel, backends);
        } else if pass.is_some() {
            self.invalidate_flows();
        }
        (pass, next_sweep)
    }

    /// Writes or deletes the nftables service tables, then sweeps conntrack if `scope` requests it.
    /// Returns the same as [`Self::reconcile_services`].
    fn reconcile_tables(
        &mut self,
        target: &Target,
        scope: RereadScope,
    ) -> (Option<ServicesPass>, Option<Duration>) {
        let Some(desired) = &target.services else {
            if !self.has_services {
                return (None, None);
            }
            let cleared = self.services.clear(&mut self.nft);
            self.has_services = cleared.is_err();
            let error = cleared.err().map(|error| Chain(&error).to_string());
            return (Some(ServicesPass { error, ..ServicesPass::default() }), None);
        };

        self.has_services = true;
        // The tables need a repair if a reread finds that another program has changed any rule.
        let repaired = (scope.services || scope.all) && !self.services.is_untouched(&mut self.nft);
        let mut pass = ServicesPass { repaired, ..ServicesPass::default() };

        let needs_write = repaired || !self.services.has(desired);
        if needs_write && let Err(error) = self.write_services(desired, &mut pass) {
            pass.error = Some(Chain(&error).to_string());
            return (Some(pass), None);
        }

        let next_sweep = if scope.connections { self.sweep(target, &mut pass) } else { None };
        let has_worked = needs_write || scope.connections;
        (has_worked.then_some(pass), next_sweep)
    }

    /// Writes the service tables, and records the number of transactions in `pass`.
    fn write_services(
        &mut self,
        desired: &Arc<NetworkBalance>,
        pass: &mut ServicesPass,
    ) -> Result<(), KernelError> {
        let ports = self.cache.ports.iter().flat_map(|ports| ports.values());
        let macs: BTreeSet<MacAddr> = ports.map(|port| port.identity.mac).collect_tree();
        let outcome = self.services.reconcile(&mut self.nft, desired, &macs, pass.repaired)?;

        pass.applied = outcome.applied;
        if outcome.counters_reset {
            self.fast_path.reset_counters();
        }
        Ok(())
    }

    /// Deletes stale conntrack entries and resets the connections to dead backends. Records the
    /// result in `pass`, and returns the delay until the next sweep, if one is needed soon.
    fn sweep(&mut self, target: &Target, pass: &mut ServicesPass) -> Option<Duration> {
        match self.services.sweep(&mut self.nft, target.network.as_deref()) {
            Ok(outcome) => {
                if outcome.reset > 0 {
                    tracing::info!(network = %self.id, connections = outcome.reset, "reset connections to dead backends");
                }
                pass.forgotten = outcome.deleted;
                outcome.next_sweep
            }
            Err(error) => {
                pass.error = Some(Chain(&error).to_string());
                None
            }
        }
    }

    /// Returns the traffic counters of the network's frontends, including those of the fast path.
    pub(crate) fn counters(&mut self) -> Result<BTreeMap<Frontend, Counters>, KernelError> {
        let mut counters = self.services.counters(&mut self.nft)?;
        self.fast_path.add_to(&mut counters);
        Ok(counters)
    }

    /// Counts the established connections of local clients, by frontend and backend.
    pub(crate) fn connections(
        &mut self,
    ) -> Result<BTreeMap<Frontend, BTreeMap<SocketAddr, u64>>, KernelError> {
        self.services.connections(&mut self.nft)
    }
}
