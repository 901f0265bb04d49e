//! Signed statements: permanent cluster-wide decisions such as node removals, issuer appointments
//! and CA rotations.
//!
//! A statement contains either such a [`Decision`], or an [`Entry`] of the member list, which names
//! the keys of the cluster's members. It is signed by the cluster CA or by an issuer, a node that
//! the CA has appointed to admit and remove nodes.
//!
//! Every member stores all statements and exchanges them with its peers until the sets match.

mod removals;
mod member_list;
mod signer;

use std::{collections::BTreeMap, collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weft_model::{CollectTree as _, Label, NodeId};

use self::member_list::{MemberList, Signed};
pub use self::{
    member_list::Entry,
    signer::{Signer, Unsigned},
};

/// A [`Decision`] or an [`Entry`], signed by the cluster CA or by an appointed issuer.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Statement {
    /// The content as JSON. The signature covers this text.
    pub text: String,
    /// Ed25519 signature in base64.
    pub sig: String,
    /// Node ID of the signing issuer, or key ID of a rotated-in CA. `None` for the cluster's
    /// original CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<NodeId>,
}

/// The content of a [`Statement`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Decision {
    /// Permanently removes a node. `successor` takes over the address blocks that the node owned.
    Remove {
        node: NodeId,
        name: Label,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        successor: Option<NodeId>,
    },
    /// Appoints a node as an issuer, which may admit and remove nodes using `certificate` (base64
    /// DER). Only the cluster CA can sign this decision.
    Appoint { node: NodeId, name: Label, certificate: String },
    /// Permanently revokes an issuer. Certificates that it issued stay valid only for the nodes in
    /// `certified`. Only the cluster CA can sign this decision.
    Dismiss { node: NodeId, certified: BTreeSet<NodeId> },
    /// Rotates the cluster CA to `certificate` (base64 DER). Certificates and statements signed by
    /// the outgoing CA stay valid. Only the outgoing CA can sign this decision.
    Replace { authority: NodeId, certificate: String },
    /// Retires a previous CA, which invalidates its certificates and statements. Statements that
    /// must survive are re-signed beforehand. `authority` is `None` for the original CA. Only a
    /// later CA can sign this decision.
    Retire {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        authority: Option<NodeId>,
    },
}

impl Statement {
    /// Parses the decision. Returns `None` if this version does not recognise it.
    pub fn decision(&self) -> Option<Decision> {
        serde_json::from_str(&self.text).ok()
    }

    pub(crate) fn id(&self) -> u64 {
        let by = self.by.map_or_default(|node| node.to_string());
        let digest = Sha256::new().chain_update(&self.text).chain_update(by).finalize();
        u64::from_be_bytes(*digest.first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

/// The set of statements known to a member. A decision lasts until its signer is dismissed or
/// retired, so any two sets can be merged.
#[derive(Clone, Debug, Default)]
pub struct Statements {
    by_id: BTreeMap<u64, Statement>,
    removed: BTreeMap<NodeId, Label>,
    successors: BTreeMap<NodeId, NodeId>,
    issuers: BTreeMap<NodeId, Appointment>,
    dismissed: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// Rotated-in CAs, by key ID.
    authorities: BTreeMap<NodeId, Successor>,
    /// Retired CAs. `None` is the cluster's original CA.
    retired: BTreeSet<Option<NodeId>>,
    list: MemberList,
    /// The certificate of every issuer that was ever appointed.
    appointed: BTreeMap<NodeId, String>,
    /// Removals that no longer apply because their signer was revoked, by node. They are not sent
    /// to peers.
    undone: BTreeMap<NodeId, Statement>,
}

/// The result of [`Statements::learn`].
#[derive(Debug, Default)]
pub(crate) struct Learnt {
    pub(crate) new: Vec<Statement>,
    /// The number of decisions that failed verification.
    pub(crate) forged: u64,
}

/// A CA that replaced an earlier CA.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Successor {
    before: Option<NodeId>,
    certificate: String,
}

/// The name and intermediate CA certificate of an appointed issuer.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Appointment {
    pub name: Label,
    /// The issuer's certificate as base64 DER.
    pub certificate: String,
    /// Key ID of the signing CA, or `None` for the cluster's original CA.
    by: Option<NodeId>,
}

impl Statements {
    /// Adds `statement` if the cluster CA or an authorised issuer signed it. Returns whether the
    /// statement is new, or `None` if it fails verification.
    pub(crate) fn add(&mut self, statement: Statement, signer: &dyn Signer) -> Option<bool> {
        let id = statement.id();
        if self.by_id.contains_key(&id) {
            return Some(false);
        }
        if self.is_void(statement.by) {
            // Do not apply a statement from a retired CA or a dismissed issuer. The current CA has
            // re-signed those that should survive.
            return self.add_void(statement, signer);
        }

        match statement.entry() {
            Some(entry) => self.add_entry(Signed::new(entry, statement), signer),
            None => self.add_decision(id, statement, signer),
        }
    }

    /// Adds an entry of the member list. The result is as for [`Self::add`].
    fn add_entry(&mut self, signed: Signed, signer: &dyn Signer) -> Option<bool> {
        if self.is_obsolete(&signed) {
            return Some(false);
        }
        if !self.has_valid_signature(&signed.statement, signer) {
            return None;
        }

        self.list.insert(signed);
        self.forget_confirmed();
        Some(true)
    }

    /// Applies and stores a decision whose ID is `id`. The result is as for [`Self::add`].
    fn add_decision(&mut self, id: u64, statement: Statement, signer: &dyn Signer) -> Option<bool> {
        if !self.has_valid_signature(&statement, signer) {
            return None;
        }

        let decision = statement.decision();
        if !self.may_decide(statement.by, decision.as_ref()) {
            return None;
        }

        // Store an unrecognised decision too, so that it reaches the peers that understand it.
        if let Some(decision) = decision {
            self.apply_decision(decision, statement.by);
        }
        self.by_id.insert(id, statement);
        Some(true)
    }

    /// Returns whether a known CA or issuer has signed `statement`.
    fn has_valid_signature(&self, statement: &Statement, signer: &dyn Signer) -> bool {
        let Some(by) = statement.by else { return signer.is_decided(statement, None) };

        if let Some(issuer) = self.issuers.get(&by) {
            signer.is_decided(statement, Some(issuer.certificate.as_str()))
        } else if let Some(authority) = self.authorities.get(&by) {
            signer.is_decided(statement, Some(authority.certificate.as_str()))
        } else {
            signer.trusts(by) && signer.is_decided(statement, None)
        }
    }

    /// Returns whether the signer `by` has the right to make `decision`. An issuer may only remove
    /// nodes that are not issuers. A CA may decide anything but its own retirement.
    fn may_decide(&self, by: Option<NodeId>, decision: Option<&Decision>) -> bool {
        let is_issuer = by.is_some_and(|node| self.issuers.contains_key(&node));
        match decision {
            Some(Decision::Remove { node, .. }) if is_issuer => !self.issuers.contains_key(node),
            _ if is_issuer => false,
            Some(Decision::Retire { authority }) => *authority != by,
            _ => true,
        }
    }

    fn apply_decision(&mut self, decision: Decision, by: Option<NodeId>) {
        match decision {
            Decision::Remove { node, name, successor } => self.apply_removal(node, name, successor),
            Decision::Appoint { node, name, certificate } => {
                self.appointed.insert(node, certificate.clone());
                // A new CA re-signs existing appointments, so prefer the certificate from the later
                // CA.
                let is_from_later_ca = |known: &Appointment| self.rank(known.by) > self.rank(by);
                if !self.dismissed.contains_key(&node)
                    && !self.issuers.get(&node).is_some_and(is_from_later_ca)
                {
                    self.issuers.insert(node, Appointment { name, certificate, by });
                }
            }
            Decision::Dismiss { node, certified } => {
                self.issuers.remove(&node);
                self.dismissed.insert(node, certified);
                self.drop_signer(Some(node));
            }
            Decision::Replace { authority, certificate } => {
                self.authorities.insert(authority, Successor { before: by, certificate });
            }
            Decision::Retire { authority } => {
                self.retired.insert(authority);
                self.drop_signer(authority);
            }
        }
    }

    /// Returns whether an entry adds nothing: its node has been removed, or the list has the same
    /// or a later entry from its signer.
    fn is_obsolete(&self, signed: &Signed) -> bool {
        matches!(signed.entry, Entry::Member { node, .. } if self.removed.contains_key(&node))
            || self.list.covers(signed)
    }

    /// Adds a batch of statements from a peer, after the CA replacements that they depend on.
    pub(crate) fn learn(&mut self, statements: &[Statement], signer: &dyn Signer) -> Learnt {
        let mut learnt = Learnt { new: self.follow_successions(statements, signer), forged: 0 };
        let mut failed = 0;
        for statement in statements {
            match self.add(statement.clone(), signer) {
                Some(true) => learnt.new.push(statement.clone()),
                Some(false) => {}
                None => {
                    // Do not count a member list entry as forged. It may have arrived before its
                    // signer's appointment, in which case a later exchange fetches it again.
                    learnt.forged += u64::from(statement.entry().is_none());
                    failed += 1;
                    if failed == MAX_FAILURES {
                        break;
                    }
                }
            }
        }
        learnt
    }

    /// Lets a node catch up on the CA replacements that it missed. Applies the replacements that
    /// `Succession` entries preserve, both in `statements` and in the member list, and returns
    /// those that are new.
    ///
    /// Each replacement is verified by its own signature, because the entry around it may be signed
    /// by a CA that this node does not trust yet.
    fn follow_successions(
        &mut self,
        statements: &[Statement],
        signer: &dyn Signer,
    ) -> Vec<Statement> {
        let received = statements.iter().filter_map(Statement::entry).filter_map(replacement_in);
        let mut waiting: Vec<_> = received.take(MAX_SUCCESSIONS).collect();
        let mut new = Vec::new();
        if waiting.is_empty() {
            return new;
        }

        waiting.extend(self.list.current().filter_map(|(entry, _)| replacement_in(entry.clone())));
        waiting.retain(|statement| matches!(statement.decision(), Some(Decision::Replace { .. })));

        // One replacement can introduce the signer of another, so repeat until a pass adds none.
        loop {
            let before = new.len();
            for replace in std::mem::take(&mut waiting) {
                match self.add(replace.clone(), signer) {
                    Some(true) => new.push(replace),
                    Some(false) => {}
                    None => waiting.push(replace),
                }
            }
            if new.len() == before {
                return new;
            }
        }
    }

    /// Returns the position of `authority` in the CA rotation chain. Later CAs rank higher.
    fn rank(&self, authority: Option<NodeId>) -> usize {
        let predecessor = |authority: &Option<NodeId>| {
            let key = authority.as_ref()?;
            self.authorities.get(key).map(|successor| successor.before)
        };
        // Bound the walk, in case the replacements form a cycle.
        std::iter::successors(Some(authority), predecessor).take(self.authorities.len() + 1).count()
    }

    /// Returns the key ID and certificate of the CA that replaced `authority`, if any.
    pub fn successor_of(&self, authority: Option<NodeId>) -> Option<(NodeId, &str)> {
        let (key, successor) =
            self.authorities.iter().find(|(_, successor)| successor.before == authority)?;
        Some((*key, &successor.certificate))
    }

    /// Returns whether the CA with this key ID is retired. `None` is the cluster's original CA.
    pub fn is_retired(&self, authority: Option<NodeId>) -> bool {
        self.retired.contains(&authority)
    }

    /// Returns all decisions in dependency order, so that a receiver learns each signer before it
    /// verifies that signer's statements.
    pub fn iter(&self) -> impl Iterator<Item = &Statement> {
        // The CA replacements come first, oldest first. The other decisions of the CAs follow, and
        // the decisions of issuers come last.
        let place = |statement: &&Statement| {
            let by_issuer = statement.by.is_some_and(|node| self.issuers.contains_key(&node));
            let replaces = matches!(statement.decision(), Some(Decision::Replace { .. }));
            (by_issuer, !replaces, self.rank(statement.by))
        };
        let mut all: Vec<_> = self.by_id.values().collect();
        all.sort_by_key(place);
        all.into_iter()
    }

    /// Returns the signed entries of the member list. A receiver must apply the decisions first,
    /// because they introduce the entries' signers.
    pub fn entries(&self) -> impl Iterator<Item = &Statement> {
        self.list.iter().map(|signed| &signed.statement)
    }

    /// Returns whether the member list has the key of `node`. A removed node is never listed.
    pub fn is_listed(&self, node: NodeId) -> bool {
        self.list.contains(node)
    }

    /// Returns the listed nodes and their last known names.
    pub fn members(&self) -> BTreeMap<NodeId, Label> {
        let members = self.list.current().filter_map(|(entry, _)| match entry {
            Entry::Member { node, name, .. } => Some((*node, name.clone())),
            Entry::Succession { .. } => None,
        });
        members.collect_tree()
    }

    pub(crate) fn list(&self) -> &MemberList {
        &self.list
    }

    /// Returns a number that is equal on two nodes if they have the same decisions and entries.
    pub fn fingerprint(&self) -> u64 {
        self.sum().wrapping_add(self.list.digest().unwrap_or(0))
    }

    /// Returns the IDs of all decisions and entries.
    pub fn ids(&self) -> BTreeSet<u64> {
        self.by_id.keys().copied().chain(self.list.iter().map(|signed| signed.id)).collect_tree()
    }

    /// Returns the decisions and entries that a peer with these `ids` lacks, in dependency order.
    pub fn missing(&self, ids: &BTreeSet<u64>) -> Vec<Statement> {
        let decisions = self.iter().filter(|one| !ids.contains(&one.id()));
        let entries = self.list.iter().filter(|signed| !ids.contains(&signed.id));
        decisions.chain(entries.map(|signed| &signed.statement)).cloned().collect()
    }

    /// Returns the appointed issuers. Nodes that hold the CA key need no appointment and are not
    /// listed.
    pub fn issuers(&self) -> &BTreeMap<NodeId, Appointment> {
        &self.issuers
    }

    /// Returns the dismissed issuers, each with the nodes whose certificates from that issuer stay
    /// valid.
    pub fn dismissed(&self) -> &BTreeMap<NodeId, BTreeSet<NodeId>> {
        &self.dismissed
    }

    /// Returns the removed nodes and their names.
    pub fn removed(&self) -> &BTreeMap<NodeId, Label> {
        &self.removed
    }

    /// Returns, for each removed node, the node that took over its address blocks.
    pub fn successors(&self) -> &BTreeMap<NodeId, NodeId> {
        &self.successors
    }

    /// Returns the digest to send to peers, or `None` if the set is empty.
    pub(crate) fn summary(&self) -> Option<Exchange> {
        let count = self.by_id.len();
        let sum = self.sum();
        let list = self.list.digest();
        (count > 0 || list.is_some()).then_some(Exchange::Digest { count, sum, list })
    }

    /// Returns the responses to the peer's message `theirs`.
    ///
    /// A digest that differs is answered with this node's IDs. A list of IDs is answered with the
    /// statements that it lacks. If it names unknown decisions, this node also sends its own IDs to
    /// request them.
    pub(crate) fn answer(&self, theirs: &Exchange) -> Vec<Exchange> {
        match theirs {
            Exchange::Digest { count, sum, list } => {
                let mut responses = Vec::new();
                if *count != self.by_id.len() || *sum != self.sum() {
                    responses.push(self.known());
                }
                if list.is_some() && *list != self.list.digest() {
                    responses
                        .push(Exchange::Listed(self.list.iter().map(|signed| signed.id).collect()));
                }
                responses
            }
            Exchange::Known(ids) => {
                let mut answer = messages(self.iter(), ids);
                if ids.iter().any(|id| !self.by_id.contains_key(id)) {
                    answer.push(self.known());
                }
                answer
            }
            Exchange::Listed(ids) => messages(self.entries(), ids),
            Exchange::Statements(_) => Vec::new(),
        }
    }

    fn sum(&self) -> u64 {
        self.by_id.keys().fold(0_u64, |sum, id| sum.wrapping_add(*id))
    }

    fn known(&self) -> Exchange {
        Exchange::Known(self.by_id.keys().copied().collect())
    }
}

/// Returns the statement of the CA replacement that `entry` preserves, if it is such an entry.
fn replacement_in(entry: Entry) -> Option<Statement> {
    match entry {
        Entry::Succession { replace } => Some(replace),
        Entry::Member { .. } => None,
    }
}

/// Packs the `statements` whose IDs are not in `known` into messages.
fn messages<'a>(statements: impl Iterator<Item = &'a Statement>, known: &[u64]) -> Vec<Exchange> {
    let known: BTreeSet<_> = known.iter().copied().collect_tree();
    let missing: Vec<_> = statements.filter(|one| !known.contains(&one.id())).cloned().collect();
    missing
        .chunks(MAX_STATEMENTS_PER_MESSAGE)
        .map(<[_]>::to_vec)
        .map(Exchange::Statements)
        .collect()
}

/// A message of the protocol that synchronises the statement sets of two members.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Exchange {
    /// The sender's decision count and the wrapping sum of their IDs.
    Digest {
        count: usize,
        sum: u64,
        /// The wrapping sum of the IDs of the member list's entries, unless it has none.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        list: Option<u64>,
    },
    /// The IDs of all the sender's decisions. An ID is the first 8 bytes of the SHA-256 of the
    /// statement text and signer.
    Known(Vec<u64>),
    /// The IDs of the sender's member list entries. The receiver responds with the entries that are
    /// missing. Sent only in response to a digest that has a `list`.
    Listed(Vec<u64>),
    /// Statements that the receiver may be missing.
    Statements(Vec<Statement>),
}

impl Exchange {
    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a statement exchange serialises to JSON")
    }
}

/// Returns the removed nodes for the cluster view, excluding the local node `own`.
pub(crate) fn removed_peers(statements: &Statements, own: NodeId) -> Arc<BTreeSet<NodeId>> {
    Arc::new(statements.removed.keys().copied().filter(|node| *node != own).collect_tree())
}

/// Maximum number of statements per message. A statement is about 400 bytes.
const MAX_STATEMENTS_PER_MESSAGE: usize = 512;
/// Number of unverifiable statements after which the rest of a batch is dropped. Bounds the
/// signature checks that a peer can cause before it is admitted.
const MAX_FAILURES: usize = MAX_STATEMENTS_PER_MESSAGE;
/// Maximum number of missed CA replacements that are followed in one batch.
const MAX_SUCCESSIONS: usize = 64;
/// Maximum JSON size of a statement message. Fits the IDs of 25,000 statements.
pub(crate) const MAX_EXCHANGE_BYTES: usize = 512 * 1024;

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::Unsigned;

    #[test]
    fn exchange_terminates_with_union() {
        for (ours, theirs) in [(0..0, 0..3), (0..3, 0..3), (0..5, 3..9), (0..1200, 7..8)] {
            let mut sides = [set(ours), set(theirs)];
            let union: BTreeSet<_> =
                sides.iter().flat_map(|side| side.by_id.keys()).copied().collect();
            let mut in_flight: VecDeque<_> =
                (0..2).filter_map(|from| Some((from, sides[from].summary()?))).collect();
            let mut messages = 0;
            while let Some((from, message)) = in_flight.pop_front() {
                messages += 1;
                assert!(messages < 20, "the exchange did not terminate");
                let message = serde_json::from_slice(&message.encode()).unwrap();
                let side = &mut sides[1 - from];
                if let Exchange::Statements(new) = &message {
                    new.iter().for_each(|one| assert!(side.add(one.clone(), &Unsigned).is_some()));
                }
                in_flight.extend(side.answer(&message).into_iter().map(|next| (1 - from, next)));
            }
            assert!(sides.iter().all(|side| side.by_id.keys().eq(&union)));
        }
    }

    #[test]
    fn unknown_decision_is_stored_and_relayed() {
        let mut set = Statements::default();
        let new = Statement { text: r#"{"promote":{}}"#.into(), sig: String::new(), by: None };
        assert_eq!(set.add(new.clone(), &Unsigned), Some(true));
        assert_eq!(set.answer(&Exchange::Known(vec![])), [Exchange::Statements(vec![new])]);
        assert!(set.removed().is_empty());
    }

    fn set(nodes: std::ops::Range<u16>) -> Statements {
        let mut set = Statements::default();
        for n in nodes {
            let mut node = [0; 16];
            node[..2].copy_from_slice(&n.to_be_bytes());
            let decision = removal(node.into(), None);
            assert_eq!(set.add(statement(&decision, None), &Unsigned), Some(true));
        }
        set
    }

    #[test]
    fn issuer_may_only_remove_nodes_until_dismissed() {
        let [one, other, node, late] = [1, 2, 3, 4].map(|n| NodeId::from([n; 16]));
        let name: Label = "h".parse().unwrap();
        let remove = |node| removal(node, None);
        let appoint =
            |node| Decision::Appoint { node, name: name.clone(), certificate: String::new() };
        let mut set = Statements::default();
        let mut add = |decision: &Decision, by| set.add(statement(decision, by), &Unsigned);
        assert_eq!(add(&remove(node), Some(one)), None, "the signer is not an issuer yet");
        assert_eq!(add(&appoint(one), None), Some(true));
        assert_eq!(add(&appoint(other), None), Some(true));
        assert_eq!(add(&remove(node), Some(one)), Some(true));
        assert_eq!(add(&remove(other), Some(one)), None);
        assert_eq!(add(&appoint(late), Some(one)), None);

        // The CA re-signs the issuer's decision and then dismisses the issuer.
        assert_eq!(add(&remove(node), None), Some(true));
        let dismissal = Decision::Dismiss { node: one, certified: [late].into() };
        assert_eq!(add(&dismissal, None), Some(true));
        assert_eq!(add(&remove(late), Some(one)), Some(false));
        let again =
            Decision::Appoint { node: one, name: name.clone(), certificate: "another".into() };
        assert_eq!(add(&again, None), Some(true), "a reappointment is stored but has no effect");
        assert!(set.issuers().keys().eq([&other]) && set.removed().keys().eq([&node]));
        let mut reader = Statements::default();
        assert!(set.iter().all(|one| reader.add(one.clone(), &Unsigned) == Some(true)));
        assert!(reader.issuers().keys().eq([&other]) && reader.removed().keys().eq([&node]));
    }

    #[test]
    fn retiring_ca_drops_its_statements() {
        let [first, second, node, issuer] = [1, 2, 3, 4].map(|n| NodeId::from([n; 16]));
        let mut set = Statements::default();
        let mut add = |decision: &Decision, by| set.add(statement(decision, by), &Unsigned);
        let replace = |authority| Decision::Replace { authority, certificate: String::new() };
        let appoint = |certificate: &str| Decision::Appoint {
            node: issuer,
            name: "h".parse().unwrap(),
            certificate: certificate.into(),
        };
        assert_eq!(add(&appoint("old"), None), Some(true));
        assert_eq!(add(&removal(node, None), None), Some(true));
        assert_eq!(add(&removal(first, None), Some(first)), None, "the signer is not a CA yet");
        assert_eq!(add(&replace(first), None), Some(true));
        assert_eq!(add(&appoint("new"), Some(first)), Some(true));
        // Both CAs are valid until the first is retired. The later CA's appointment wins.
        assert_eq!(add(&appoint("older"), None), Some(true));
        assert_eq!(add(&removal(node, None), Some(first)), Some(true));
        assert_eq!(add(&replace(second), Some(issuer)), None, "an issuer must not rotate the CA");
        assert_eq!(
            add(&Decision::Retire { authority: None }, None),
            None,
            "a CA must not retire itself"
        );
        assert_eq!(add(&Decision::Retire { authority: None }, Some(first)), Some(true));
        assert_eq!(add(&removal(second, None), None), Some(false));
        assert_eq!(set.successor_of(None), Some((first, "")));
        assert_eq!(set.issuers()[&issuer].certificate, "new");
        assert!(set.removed().keys().eq([&node]) && set.is_retired(None));
        assert!(set.iter().all(|statement| statement.by == Some(first)));
    }

    #[test]
    fn concurrent_removals_agree_on_successor() {
        let [node, one, other] = [1, 2, 3].map(|n| NodeId::from([n; 16]));
        for order in [[Some(one), Some(other), None], [None, Some(other), Some(one)]] {
            let mut set = Statements::default();
            for successor in order {
                let decision = removal(node, successor);
                assert_eq!(set.add(statement(&decision, None), &Unsigned), Some(true));
            }
            assert_eq!(*set.successors(), BTreeMap::from([(node, one)]));
        }
    }

    fn removal(node: NodeId, successor: Option<NodeId>) -> Decision {
        Decision::Remove { node, name: "h".parse().unwrap(), successor }
    }

    fn statement(decision: &Decision, by: Option<NodeId>) -> Statement {
        let text = serde_json::to_string(decision).unwrap();
        Statement { text, sig: String::new(), by }
    }
}
