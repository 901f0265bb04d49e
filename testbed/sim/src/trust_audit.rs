//! Invariants of membership: who may exchange records, and the state of certificates and CAs once
//! the cluster has converged.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::NodeId;
use weft_replication::Statements;

use crate::{
    host::{Host, Role},
    identity::{Authority, Certificate},
    membership::ROOT,
    world::World,
};

/// A record of the operator's membership decisions, and of the hosts that have learnt of them.
#[derive(Debug)]
pub(crate) struct TrustAudit {
    /// Every CA of the cluster, ending with the current one.
    pub(crate) authorities: Vec<Authority>,
    /// The removals and retirements that each host has ever persisted.
    learnt: BTreeMap<usize, (BTreeSet<NodeId>, BTreeSet<Authority>)>,
}

impl TrustAudit {
    pub(crate) fn new() -> Self {
        Self { authorities: vec![None], learnt: BTreeMap::new() }
    }

    pub(crate) fn persisted(&mut self, host: usize, known: &Statements) {
        let (removed, retired) = self.learnt.entry(host).or_default();
        removed.extend(known.removed().keys());
        retired.extend(self.authorities.iter().filter(|ca| known.is_retired(**ca)));
    }

    /// Returns whether `host` has ever persisted the retirement of `authority`.
    pub(crate) fn has_retired(&self, host: usize, authority: Authority) -> bool {
        self.learnt.get(&host).is_some_and(|(_, retired)| retired.contains(&authority))
    }

    fn has_removed(&self, host: usize, node: NodeId) -> bool {
        self.learnt.get(&host).is_some_and(|(removed, _)| removed.contains(&node))
    }
}

impl World {
    /// Checks that `member` may exchange a packet with `peer`.
    pub(crate) fn check_exchange(&mut self, member: &Host, peer: &Host) {
        let (is_known, reason) = match peer.role {
            _ if member.is_restored => return,
            Role::Member => return,
            Role::Removed => (self.trust.has_removed(member.index, peer.id), "was removed"),
            Role::Intruder => {
                let authority = peer.disk.identity.certificate.signers.authority;
                (self.trust.has_retired(member.index, authority), "has a new key from a retired CA")
            }
        };
        self.audit.expect(!is_known, || {
            format!("n{} exchanges records with n{}, which {reason}", member.index, peer.index)
        });
    }
}

/// Checks that the `present` members enforce every decision, and have renewed their certificates if
/// they can.
pub(crate) fn check(hosts: &[Host], present: &[&Host], world: &World) -> Result<(), String> {
    let current = world.trust.authorities.last().copied().flatten();
    let has_issuer = present.iter().any(|host| host.issuer().is_some());
    let has_one_clock = present.iter().all(|host| host.clock == present[0].clock);
    let can_retire = hosts[ROOT].is_present()
        && hosts.iter().all(|host| host.role != Role::Member || host.is_present());
    for host in present {
        let (Some(agent), index) = (&host.agent, host.index) else { continue };
        let (known, identity) = (agent.replicator.statements(), &host.disk.identity);
        if identity.authority() != current {
            return Err(format!("n{index} has not followed the replacement of the CA"));
        }
        if can_retire && identity.authorities.len() > 1 {
            return Err(format!("n{index} still trusts a former CA"));
        }
        for other in hosts {
            let found = (known.is_listed(other.id), known.removed().contains_key(&other.id));
            if found != (other.role == Role::Member, other.role == Role::Removed) {
                return Err(format!(
                    "n{index} has (listed, removed) = {found:?} for n{}, whose role is {:?}",
                    other.index, other.role
                ));
            }
        }
        let published = agent.replicator.certificates();
        for other in present.iter().filter(|_| has_issuer) {
            let certificate = published.get(&other.id).and_then(|bytes| Certificate::decode(bytes));
            let is_renewed = certificate.is_some_and(|one| {
                one.signers.authority == current
                    && (one.is_valid_at(host.unix(world)) || !has_one_clock)
            });
            if !is_renewed {
                return Err(format!("n{index} has no renewed certificate of n{}", other.index));
            }
        }
    }
    Ok(())
}
