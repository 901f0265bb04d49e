//! Distributes and applies signed statements, such as node removals.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Instant,
};

use weft_model::{CollectTree as _, NodeId};

use super::Replicator;
use crate::{
    frame::{self, Kind},
    statement::{Decision, Exchange, Learnt, Statement, Statements, removed_peers},
};

/// Number of rounds between two digests of an unchanged member list.
const QUIET_ROUNDS: u64 = 16;

impl Replicator {
    /// Applies and pushes a statement. A decision goes to all live members, and an entry of the
    /// member list only to the live issuers. Returns `false` if the statement is not signed by the
    /// cluster CA or an authorised issuer.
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
        if statement.entry().is_some() {
            let record = |node: &NodeId| self.view.current.members.get(node)?.node.as_ref();
            receivers.retain(|node| record(node).is_some_and(|peer| peer.issuer == Some(true)));
        }

        let message = Exchange::Statements(known.with_upheld_removals(statement.clone()));
        let message = frame::build_frame(Kind::Statements, &message.encode());
        let first = self.outbox.post(message.clone(), receivers, now);
        for node in first {
            self.post(node, Kind::Statements, message.clone());
        }

        self.learn(now, &[statement]);
        true
    }

    /// Verifies and applies statements without pushing them, so that only anti-entropy distributes
    /// them. This is used for statements that a peer sent before it was admitted, and for the
    /// member list entries that this node has signed.
    pub fn learn(&mut self, now: Instant, statements: &[Statement]) {
        if self.apply_statements(statements) {
            self.refresh_view(now);
            self.note_change(now);
        }
    }

    /// Replaces the set of blocked nodes, which are hidden from the view with their records. Their
    /// records are still relayed, because other members may not have blocked them.
    pub fn block(&mut self, now: Instant, nodes: BTreeSet<NodeId>) {
        self.view.dirty.extend(nodes.symmetric_difference(&self.view.blocked));
        self.view.blocked = Arc::new(nodes);
        self.refresh_view(now);
    }

    /// Contacts the agent at `address`, and retries in later rounds until it responds.
    pub fn add_seed(&mut self, address: SocketAddr) {
        if !self.config.seeds.contains(&address) {
            self.config.seeds.push(address);
        }
        self.contact(address);
    }

    /// Starts one exchange with the agent at `address`, without remembering the address.
    pub fn contact(&mut self, address: SocketAddr) {
        self.start_sync(None, address);
    }

    /// Returns the certificate that each member has published, in the format of
    /// [`Signer::certificate`](crate::Signer).
    pub fn certificates(&self) -> BTreeMap<NodeId, Vec<u8>> {
        self.replica.certificates().collect_tree()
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
            // If the cluster is idle and the only statements are member list entries, send the
            // digest only every `QUIET_ROUNDS` rounds. Every cluster has such entries, so an idle
            // cluster would otherwise send digests in every round.
            let is_quiet = self.schedule.idle_from <= self.schedule.last_round
                && !self.view.dirty.contains(&node);
            let is_list_only = matches!(summary, Exchange::Digest { count: 0, .. });
            if is_quiet && is_list_only && !self.counters.rounds.is_multiple_of(QUIET_ROUNDS) {
                return;
            }
            self.send(node, Kind::Statements, &summary.encode());
        }
    }

    /// Handles one message of the statement exchange: applies any statements in it, and sends the
    /// responses.
    pub(super) fn compare_statements(&mut self, from: NodeId, exchange: Exchange) {
        if let Exchange::Statements(statements) = &exchange {
            self.apply_statements(statements);
        }
        for answer in self.statements.answer(&exchange) {
            self.send(from, Kind::Statements, &answer.encode());
        }
    }

    /// Stores and applies the statements from the previous run.
    pub(super) fn restore_statements(&mut self, statements: Vec<Statement>) {
        for statement in statements {
            if Arc::make_mut(&mut self.statements)
                .restore(statement, &*self.config.signer)
                .is_none()
            {
                tracing::error!("ignoring a stored statement that is not signed by the cluster CA");
            }
        }
        self.show_statements();
    }

    /// Stores and applies statements. Returns whether any of them is new.
    fn apply_statements(&mut self, statements: &[Statement]) -> bool {
        if statements.is_empty() {
            return false;
        }

        let mut known = Statements::clone(&self.statements);
        let Learnt { new, forged } = known.learn(statements, &*self.config.signer);
        if forged > 0 {
            self.counters.forged += forged;
            tracing::debug!(
                "rejected a statement that is not signed by the cluster CA or an issuer"
            );
        }
        if new.is_empty() {
            return false;
        }

        self.statements = Arc::new(known);
        for statement in &new {
            if let Some(Decision::Remove { node, .. }) = statement.decision()
                && self.is_removed(node)
            {
                self.replica.remove(node);
                self.detector.forget(node);
                self.addresses.remove(&node);
                self.view.dirty.insert(node);
            }
            self.report(statement);
        }
        self.show_statements();
        true
    }

    /// Copies the removed and the listed nodes to the next view.
    fn show_statements(&mut self) {
        self.view.removed = removed_peers(&self.statements, self.config.node);
        self.view.successors = Arc::new(self.statements.successors().clone());
        self.view.listed = Arc::new(self.statements.members().into_keys().collect_tree());
    }

    fn report(&self, statement: &Statement) {
        match statement.decision() {
            Some(Decision::Remove { node, name, .. }) if self.statements.is_void(statement.by) => {
                tracing::warn!(%node, %name, "ignoring a removal by a revoked signer");
            }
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
