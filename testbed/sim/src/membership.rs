//! A model of the agent's membership tasks: following the CA, renewal, and the duties of an issuer.
//! The rules that they apply are those of [`weft_replication::membership`].

use std::{iter, sync::Arc};

use weft_model::NodeId;
use weft_replication::{
    Decision, Entry, Statement, Statements,
    membership::{Rules, Signers, is_renewal_due},
};

use crate::{
    host::{Host, address, node_name},
    identity::{Authority, Certificate, sign},
    log::note,
    mutant::Mutant,
    transport::Packet,
    world::World,
};

/// The index of the host that holds the CA key.
pub(crate) const ROOT: usize = 0;

impl Host {
    /// Returns the running agent's statements.
    pub(crate) fn known(&self) -> Option<&Arc<Statements>> {
        Some(self.agent.as_ref()?.replicator.statements())
    }

    /// Returns the chain with which this host signs certificates, if it is a running issuer.
    pub(crate) fn issuer(&self) -> Option<Signers> {
        let (known, identity) = (self.known()?, &self.disk.identity);
        if self.index == ROOT {
            return Some(Signers { authority: identity.authority(), issuer: None });
        }
        // The certificate in an appointment is the name of the CA that signed it.
        let authority = serde_json::from_str(&known.issuers().get(&self.id)?.certificate).ok()?;
        let signers = Signers { authority, issuer: Some(self.id) };
        identity.authorities.contains(&authority).then_some(signers)
    }

    /// Updates the trust store from new statements and persists them, if the disk is writable.
    pub(crate) fn follow_statements(&mut self, world: &mut World) {
        let Some(agent) = &mut self.agent else { return };
        let known = agent.replicator.statements();
        if Arc::ptr_eq(known, &agent.persisted) {
            return;
        }
        if self.disk.is_writable() {
            let identity = &mut self.disk.identity;
            while let Some((next, _)) = known.successor_of(identity.authority()) {
                identity.authorities.insert(0, Some(next));
            }
            if identity.authorities[1..].iter().all(|former| known.is_retired(*former)) {
                identity.authorities.truncate(1);
            }
            identity.statements = known.iter().chain(known.entries()).cloned().collect();
            agent.persisted = Arc::clone(known);
            if !self.is_restored {
                world.trust.persisted(self.index, known);
            }
        }
        agent.signer.update(&self.disk.identity, known);
    }

    /// Runs the periodic membership tasks.
    pub(crate) fn maintain_membership(&mut self, world: &mut World) {
        self.follow_statements(world);
        self.renew_if_due(world);
        self.sign_entries(world, |_| false);
        if self.index == ROOT {
            self.retire_authorities(world);
        }
    }

    fn renew_if_due(&mut self, world: &mut World) {
        let identity = &self.disk.identity;
        if !self.is_renewal_due(world)
            && identity.certificate.signers.authority == identity.authority()
        {
            return;
        }
        if let Some(signers) = self.issuer() {
            return self.present(world, Certificate::issue(self.id, signers, self.unix(world)));
        }
        let Some(agent) = &self.agent else { return };
        let peers = agent.replicator.view().running().filter(|one| one.id != self.id);
        for peer in peers.filter_map(|peer| peer.node.as_ref()) {
            world.send(address(self.index), peer.address, Packet::Renew);
        }
    }

    fn is_renewal_due(&self, world: &World) -> bool {
        let own = self.disk.identity.certificate;
        let [from, until, now] = [own.from, own.until(), self.unix(world)].map(u64::cast_signed);
        is_renewal_due(from, until, now) && !world.is(Mutant::SkipsRenewal)
    }

    /// Stores and publishes a new certificate, if it is better than the current one.
    pub(crate) fn present(&mut self, world: &mut World, new: Certificate) {
        let identity = &self.disk.identity;
        let is_current = |one: Certificate| one.signers.authority == identity.authority();
        let is_better =
            self.is_renewal_due(world) || is_current(new) && !is_current(identity.certificate);
        let is_trusted = identity.authorities.contains(&new.signers.authority);
        let is_usable = is_better && is_trusted && self.disk.is_writable();
        let Some(agent) = self.agent.as_mut().filter(|_| is_usable) else { return };
        note!(world, self.index, "certificate renewed by CA {:?}", new.signers.authority);
        self.disk.identity.certificate = new;
        agent.signer.update(&self.disk.identity, agent.replicator.statements());
        agent.replicator.renew_certificate(world.instant());
        self.after_replication(world);
    }

    /// Signs the due entries of the member list, if this host is an issuer.
    fn sign_entries(&mut self, world: &mut World, is_outgoing: impl Fn(Authority) -> bool) {
        let (Some(signers), now) = (self.issuer(), self.unix(world)) else { return };
        let Some(agent) = &mut self.agent else { return };
        let (known, view) = (agent.replicator.statements(), agent.replicator.view());
        let unlisted = view.members.values().filter(|member| !known.is_listed(member.id));
        let seen = unlisted.filter_map(|member| {
            let published = Certificate::decode(agent.replicator.certificates().get(&member.id)?)?;
            Some((self.disk.identity.verify(&published, now), member.node.as_ref()?.name.clone()))
        });
        let mut due = Rules::default().due_entries(known, seen, is_outgoing);
        if world.is(Mutant::SkipsSuccession) {
            due.retain(|entry| !matches!(entry, Entry::Succession { .. }));
        }
        let by = signers.issuer.or(signers.authority);
        let due: Vec<_> = due.iter().map(|entry| sign(serde_json::to_string(entry), by)).collect();
        if !due.is_empty() {
            agent.replicator.learn(world.instant(), &due);
            self.after_replication(world);
        }
    }

    /// Retires the former CAs once every awaited member has published a certificate from the current one.
    fn retire_authorities(&mut self, world: &mut World) {
        let identity = &self.disk.identity;
        let Some(agent) = self.agent.as_ref().filter(|_| identity.authorities.len() > 1) else {
            return;
        };
        let published = agent.replicator.certificates();
        let is_current = |node| {
            let certificate = published.get(&node).and_then(|bytes| Certificate::decode(bytes));
            certificate.is_some_and(|one| one.signers.authority == identity.authority())
        };
        if agent.cluster.awaited_by_ca_rotation(&agent.absent).into_iter().all(is_current) {
            let former = identity.authorities[1..].to_vec();
            for authority in former {
                self.sign_again(world, authority);
                self.decide(world, &Decision::Retire { authority });
            }
        }
    }

    /// Signs the statements of the `former` CA with the current one.
    fn sign_again(&mut self, world: &mut World, former: Authority) {
        let Some(known) = self.known() else { return };
        let signed = known.iter().filter(|statement| statement.by == former);
        for decision in signed.filter_map(Statement::decision).collect::<Vec<_>>() {
            let again = match decision {
                Decision::Replace { .. } => continue,
                Decision::Remove { .. } if world.is(Mutant::DropsRemovals) => continue,
                Decision::Appoint { node, name, .. } => {
                    Decision::Appoint { node, name, certificate: self.appointment() }
                }
                other => other,
            };
            self.decide(world, &again);
        }
        self.sign_entries(world, |by| by == former);
    }

    fn appointment(&self) -> String {
        serde_json::to_string(&self.disk.identity.authority()).expect("an ID serialises to JSON")
    }

    /// Signs, publishes and persists a decision. Returns whether that succeeded.
    fn decide(&mut self, world: &mut World, decision: &Decision) -> bool {
        let Some(signers) = self.issuer().filter(|_| self.disk.is_writable()) else { return false };
        let Some(agent) = &mut self.agent else { return false };
        note!(world, self.index, "decided: {decision:?}");
        let statement = sign(serde_json::to_string(decision), signers.issuer.or(signers.authority));
        let is_taken = agent.replicator.decide(world.instant(), statement);
        self.after_replication(world);
        is_taken
    }

    /// Runs `weft authority replace`, which fails unless this host has the CA key and the previous
    /// replacement is complete.
    pub(crate) fn replace_authority(&mut self, world: &mut World) {
        let (&[former], ROOT) = (&self.disk.identity.authorities[..], self.index) else { return };
        let authority = NodeId::from(rand::RngExt::random::<[u8; 16]>(&mut world.random));
        if self.decide(world, &Decision::Replace { authority, certificate: String::new() }) {
            world.trust.authorities.push(Some(authority));
            self.sign_again(world, former);
        }
    }

    /// Runs `weft issuer add` for the host with `index`.
    pub(crate) fn appoint(&mut self, world: &mut World, index: usize, node: NodeId) {
        let (name, certificate) = (node_name(index), self.appointment());
        self.decide(world, &Decision::Appoint { node, name, certificate });
    }

    /// Runs `weft node rm` for the host with `index`, and returns whether that succeeded.
    pub(crate) fn remove(&mut self, world: &mut World, index: usize, node: NodeId) -> bool {
        let (name, successor) = (node_name(index), Some(self.id));
        self.decide(world, &Decision::Remove { node, name, successor })
    }

    /// Lists this host and `others` with the CA that this host trusts, as their joins would.
    pub(crate) fn list(&mut self, others: impl Iterator<Item = (usize, NodeId)>) {
        let identity = &mut self.disk.identity;
        for (index, node) in iter::once((self.index, self.id)).chain(others) {
            let entry = Entry::Member { node, name: node_name(index), revision: 0 };
            identity.statements.push(sign(serde_json::to_string(&entry), identity.authority()));
        }
    }
}
