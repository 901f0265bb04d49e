//! Decides whether a pass can trust the cached kernel state, and whether it has any work.

use std::net::IpAddr;

use super::{Goal, NetworkKernel, Passes};
use crate::{
    OverlayNetwork, Table,
    reconciler::{events::Suspects, target::Target},
    tables::{ports, vtep::VXLAN},
};

impl NetworkKernel {
    /// Runs a pass for `goal`, which is derived from `target`, unless the last pass succeeded with
    /// the same inputs.
    pub(crate) fn reconcile_unless_applied(&mut self, goal: &Goal<'_>, target: &Target) -> Passes {
        // The renewal counter only asks for the dead hosts' addresses to be written again before
        // they expire. That needs no pass, which would invalidate the flow cache. Copy the counter,
        // so that the comparison below ignores it.
        let applied = self.applied.as_mut().and_then(|applied| applied.refusal.as_mut());
        if let Some((applied, wanted)) = applied.zip(goal.refusal) {
            applied.renewal = wanted.renewal;
        }
        if !goal.reread && self.applied.as_ref() == Some(target) && self.is_at_baseline() {
            let mut passes = Passes::new();
            self.renew_refusal(goal, &mut passes);
            return passes;
        }

        let passes = self.reconcile(goal);
        // After repairing a port, let the next pass run too, because the port may have been damaged
        // again meanwhile.
        let is_intact = passes.get(&Table::Ports).is_some_and(|pass| pass.applied == 0);
        self.applied = (self.settled && is_intact).then(|| target.clone());
        passes
    }

    /// Returns whether the ports and rules are as the last successful pass has left them.
    fn is_at_baseline(&mut self) -> bool {
        self.cache.baseline.as_ref().is_some_and(|baseline| {
            self.cache.ports.as_deref() == Some(&baseline.ports)
                && self.nft.foreign_transactions().ok() == Some(baseline.foreign_transactions)
        })
    }

    /// Rereads the suspect ports. Returns whether the rest of the cache can still be trusted.
    ///
    /// When the agent deletes an FDB or neighbour entry, it removes the entry from the cache too.
    /// If the kernel reports the deletion of an entry that is still cached, another program must
    /// have deleted it, so the cache is stale.
    pub(crate) fn check(&mut self, suspects: &Suspects, network: Option<&OverlayNetwork>) -> bool {
        for name in &suspects.ports {
            if ports::learn(&mut self.cache.ports, name, &mut self.inside).is_err() {
                self.cache.ports = None;
                return false;
            }
        }
        !self.has_lost_fdb_entry(suspects) && !self.has_lost_neighbour(suspects, network)
    }

    /// Returns whether one of the deleted FDB entries is still in the cache.
    fn has_lost_fdb_entry(&self, suspects: &Suspects) -> bool {
        let Some(fdb) = &self.cache.fdb else { return false };

        // The entry of a deleted port does not count, because the kernel deletes both together.
        let is_deleted = |name: &String| {
            let Some(ports) = &self.cache.ports else { return false };
            suspects.ports.contains(name) && ports.values().all(|port| port.name != *name)
        };
        suspects.fdb.iter().any(|mac| {
            fdb.unicast.contains_key(mac)
                || fdb.bridged.get(mac).is_some_and(|port| !is_deleted(port))
        })
    }

    /// Returns whether one of the deleted neighbour entries is one that the agent maintains.
    fn has_lost_neighbour(
        &mut self,
        suspects: &Suspects,
        network: Option<&OverlayNetwork>,
    ) -> bool {
        let Some(network) = network else { return false };
        if suspects.neighbours.is_empty() {
            return false;
        }

        let vxlan = self.inside.index(VXLAN).ok();
        suspects.neighbours.iter().any(|&(link, ip)| {
            if Some(link) == vxlan {
                self.cache.neighbours.as_ref().is_some_and(|cached| cached.contains_key(&ip))
            } else {
                !is_learnt(ip, network)
            }
        })
    }
}

/// Returns whether the kernel, and not the agent, manages the gateway's neighbour entry for `ip`.
fn is_learnt(ip: IpAddr, network: &OverlayNetwork) -> bool {
    ip.is_multicast() || network.subnets().any(|subnet| subnet.contains(&ip))
}
