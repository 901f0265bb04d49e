//! Distributes and applies signed statements, such as node removals.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use weft_model::NodeId;

use super::Replicator;
use crate::{
    frame::{self, Kind},
    statement::{Decision, Exchange, Statement, Statements, removed_peers},
};

impl Replicator {
    /// Applies a statement and sends it to all live members. Returns `false` if the statement is
    /// not signed by the cluster CA or an authorised issuer.
    pub fn decide(&mut self, now: Instant, statement: Statement) -> bool {
        let mut known = Statements::clone(&self.statements);
        if known.add(statement.clone(), &*self.config.signer).is_none() {
            return false;
        }
        let mut receivers: Vec<_> = self.detector.alive().collect();
        if let Some(Decision::Remove { node, .. }) = statement.decision() {
            // Notify the removed node first, before the other members close their connections to
            // it.
            receivers.sort_by_key(|receiver| *receiver != node);
        }
        let message = Exchange::Statements(vec![statement.clone()]);
        let message = frame::build_frame(Kind::Statements, &message.encode());
        let first = self.outbox.post(message.clone(), receivers, now);
        first.into_iter().for_each(|node| self.post(node, Kind::Statements, message.clone()));
        if self.apply_statement(statement.clone()) == Some(true) {
            self.report(&statement);
        }
        self.refresh_view(now);
        self.note_change(now);
        true
    }

    /// Returns the certificate that each member has published, in the format of
    /// [`Signer::certificate`](crate::Signer).
    pub fn certificates(&self) -> BTreeMap<NodeId, Vec<u8>> {
        self.replica.certificates().collect()
    }

    /// Returns all known statements. Every change produces a new `Arc`.
    pub fn statements(&self) -> &Arc<Statements> {
        &self.statements
    }

    /// Returns whether `node` has been permanently removed. Messages and records from removed nodes
    /// are ignored.
    pub(super) fn is_removed(&self, node: NodeId) -> bool {
        node != self.config.node && self.statements.removed().contains_key(&node)
    }

    /// Sends the digest of the local statement set to `node`.
    pub(super) fn offer_statements(&mut self, node: NodeId) {
        if let Some(summary) = self.statements.summary() {
            self.send(node, Kind::Statements, &summary.encode());
        }
    }

    pub(super) fn compare_statements(&mut self, from: NodeId, exchange: Exchange) {
        if let Exchange::Statements(statements) = &exchange {
            for statement in statements {
                match self.apply_statement(statement.clone()) {
                    Some(true) => self.report(statement),
                    Some(false) => {}
                    None => {
                        self.counters.forged += 1;
                        tracing::debug!(%from, "rejected a statement that is not signed by the cluster CA or an issuer");
                    }
                }
            }
        }
        for answer in self.statements.answer(&exchange) {
            self.send(from, Kind::Statements, &answer.encode());
        }
    }

    /// Stores and applies a statement. Returns whether the statement is new, or `None` if it fails
    /// verification.
    pub(super) fn apply_statement(&mut self, statement: Statement) -> Option<bool> {
        let decision = statement.decision();
        let signer = Arc::clone(&self.config.signer);
        let new = Arc::make_mut(&mut self.statements).add(statement, &*signer)?;
        match decision.filter(|_| new) {
            Some(Decision::Remove { node, .. }) if node != self.config.node => {
                self.replica.remove(node);
                self.detector.forget(node);
                self.addresses.remove(&node);
                self.view.dirty.insert(node);
                self.view.removed = removed_peers(&self.statements, self.config.node);
                self.view.successors = Arc::new(self.statements.successors().clone());
            }
            Some(
                Decision::Remove { .. }
                | Decision::Appoint { .. }
                | Decision::Dismiss { .. }
                | Decision::Replace { .. }
                | Decision::Retire { .. },
            )
            | None => {}
        }
        Some(new)
    }

    fn report(&self, statement: &Statement) {
        match statement.decision() {
            Some(Decision::Remove { node, name, .. }) if node == self.config.node => {
                tracing::error!(%name, "this node has been removed from the cluster");
            }
            Some(Decision::Remove { node, name, .. }) => {
                tracing::info!(%node, %name, "node removed from the cluster");
            }
            Some(Decision::Appoint { node, name, .. }) => {
                tracing::info!(%node, %name, "node appointed as an issuer");
            }
            Some(Decision::Dismiss { node, .. }) => {
                tracing::info!(%node, "node dismissed as an issuer");
            }
            Some(Decision::Replace { .. }) => {
                tracing::info!("cluster CA replaced, node certificates will be renewed");
            }
            Some(Decision::Retire { .. }) => {
                tracing::info!("previous cluster CA retired");
            }
            None => {}
        }
    }
}
