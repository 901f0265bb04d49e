//! Decides whether a pass can trust the cached kernel state, and whether it has any work.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{Goal, NetworkKernel, Passes};
use crate::{
    OverlayNetwork,
    reconciler::{events::Suspects, pass::Target},
    tables::{
        ports::{self, Ports},
        vtep::VXLAN,
    },
};

/// The inputs of a pass that does not reread the kernel.
#[derive(Debug, PartialEq)]
pub(super) struct PassInputs {
    target: Target,
    ports: Ports,
    foreign_transactions: u32,
}

impl NetworkKernel {
    /// Runs a pass for `goal`, which is derived from `target`, unless the last pass succeeded with
    /// the same inputs.
    pub(crate) fn reconcile_unless_applied(&mut self, goal: &Goal<'_>, target: &Target) -> Passes {
        let inputs = self.inputs(target).filter(|_| !goal.reread);
        if inputs.is_some() && inputs == self.applied {
            return Passes::new();
        }
        let passes = self.reconcile(goal);
        // A pass that repairs a port invalidates the cache, and the same damage may happen again.
        self.applied = inputs.filter(|inputs| self.cache.ports.as_ref() == Some(&inputs.ports));
        passes
    }

    /// Returns `None` if a pass would have to read the ports or retry a failure.
    fn inputs(&mut self, target: &Target) -> Option<PassInputs> {
        let ports = self.cache.ports.clone().filter(|_| self.settled)?;
        let foreign_transactions = self.nft.foreign_transactions().ok()?;
        Some(PassInputs { target: target.clone(), ports, foreign_transactions })
    }

    /// Rereads the suspect ports. Returns whether the rest of the cache can still be trusted.
    ///
    /// The agent removes an entry from the cache when it deletes the entry. One that is deleted but
    /// still cached was therefore deleted by another program.
    pub(crate) fn check(&mut self, suspects: &Suspects, network: Option<&OverlayNetwork>) -> bool {
        let mut reread =
            |name: &String| ports::learn(&mut self.cache.ports, name, &mut self.inside);
        if !suspects.ports.iter().all(|name| reread(name).is_ok()) {
            self.cache.ports = None;
            return false;
        }
        let is_in_fdb = |mac| {
            let fdb = self.cache.fdb.as_ref();
            fdb.is_some_and(|fdb| fdb.unicast.contains_key(mac) || fdb.bridged.contains_key(mac))
        };
        if suspects.fdb.iter().any(is_in_fdb) {
            return false;
        }
        let Some(network) = network.filter(|_| !suspects.neighbours.is_empty()) else {
            return true;
        };
        let vxlan = self.inside.index(VXLAN).ok();
        suspects.neighbours.iter().all(|&(link, ip)| {
            if Some(link) == vxlan {
                self.cache.neighbours.as_ref().is_none_or(|cached| !cached.contains_key(&ip))
            } else {
                is_learnt(ip, network)
            }
        })
    }
}

/// Returns whether the kernel, and not the agent, manages the gateway's neighbour entry for `ip`.
fn is_learnt(ip: IpAddr, network: &OverlayNetwork) -> bool {
    let mut subnets = network.gateways.iter().filter_map(|at| IpNet::new(at.ip, at.len).ok());
    ip.is_multicast() || subnets.any(|subnet| subnet.contains(&ip))
}
