//! Maintains the member list on an issuer, and reports it on every node. The member list holds one
//! signed entry per member. A listed node can return even after its certificate has expired.

use std::{collections::BTreeMap, sync::Arc};

use time::OffsetDateTime;
use tokio_util::sync::CancellationToken;
use weft_api::types::{JoinRequest, JoinResponse, MemberState, MemberStatus};
use weft_control::{records::peer_cache::PeerCache, refusal::Refusal};
use weft_gossip::{
    Entry, Liveness, Statement, Statements,
    identity::{Authority, Certificate, Identity},
    quic::credential,
};
use weft_model::{Label, NodeId};

use super::{Decisions, RETRY, conflict, failed, short_name};
use crate::host::clock;

/// Builds the initial member list for a cluster that has none: this node and its cached peers, even
/// those whose certificates have since expired. Returns an empty list unless this node is an
/// issuer.
pub fn first_entries(identity: &Identity, peers: &PeerCache) -> Vec<Statement> {
    let Some(issuer) = identity.issuer() else { return Vec::new() };
    let view = peers.complete(&Arc::default());
    let peers = view.members.values().filter_map(|peer| Some((peer.id, &peer.node.as_ref()?.name)));
    let entry = |(node, name): (NodeId, &Label)| {
        issuer.authority.list(&Entry::Member { node, name: name.clone(), revision: 0 })
    };
    peers.chain([(identity.node(), identity.name())]).map(entry).collect()
}

impl Decisions {
    /// Periodically adds new and renamed members to the signed member list, if this node is an
    /// issuer. Runs until `stop` is cancelled.
    pub async fn keep_member_list(self: Arc<Self>, stop: CancellationToken) {
        let mut interval = clock::every(RETRY);
        while stop.run_until_cancelled(interval.tick()).await.is_some() {
            if let Some(issuer) = self.carrier.identity().issuer() {
                // Ignore the error, which occurs only during shutdown.
                let _ = self.sign_entries(&issuer.authority, |_| false).await;
            }
        }
    }

    /// Adds new and renamed members to the member list. Also re-signs the entries of each signer
    /// that is about to be revoked, as selected by `is_outgoing`.
    pub(super) async fn sign_entries(
        &self,
        authority: &Authority,
        is_outgoing: impl Fn(Option<NodeId>) -> bool,
    ) -> Result<(), Refusal> {
        let known = self.known();
        let changed = self.new_and_renamed(&known);

        // Pair each changed member with the credential from its certificate. Skip a member whose
        // certificate is missing or belongs to another node.
        let mut seen = Vec::new();
        if !changed.is_empty() {
            let certificates = self.gossip.certificates().await.map_err(|error| failed(&error))?;
            let identity = self.carrier.identity();
            let now = OffsetDateTime::now_utc();
            seen.extend(changed.into_iter().filter_map(|(node, name)| {
                let certificate = Certificate::from_chain(certificates.get(&node)?).ok()?;
                let peer = credential(&identity, &known, &certificate, now);
                (peer.node == node).then_some((peer, name))
            }));
        }

        let due = self.local.roster.rules().due_entries(&known, seen, is_outgoing);
        if due.is_empty() {
            return Ok(());
        }
        let signed = due.iter().map(|entry| authority.list(entry)).collect();
        self.gossip.learn(signed).await.map_err(|error| failed(&error))
    }

    /// Returns the members whose current name is not in the member list.
    fn new_and_renamed(&self, known: &Statements) -> Vec<(NodeId, Label)> {
        let view = Arc::clone(&self.gossip.view().borrow());
        let listed = known.members();

        let mut changed = Vec::new();
        for member in view.members.values() {
            let Some(node) = &member.node else { continue };
            let needs_entry = match listed.get(&member.id) {
                None => true,
                // Trust only a running member's name, because other records may predate the last
                // rename.
                Some(listed_name) => {
                    *listed_name != node.name && view.agent(member.id).is_running()
                }
            };
            if needs_entry {
                changed.push((member.id, node.name.clone()));
            }
        }
        changed
    }

    /// Adds a node to the member list, so that it can return with an expired certificate. If an
    /// earlier removal of the node has been undone, the entry also confirms that the node is a
    /// member again.
    pub async fn admit(&self, node: NodeId) -> Result<(), Refusal> {
        let issuer = self.issuer()?;
        let known = self.known();
        if known.removed().contains_key(&node) {
            return Err(conflict(format!(
                "node {node} was removed from the cluster, and can only join as a new node"
            )));
        }

        let member = self.members().into_iter().find(|member| member.id == node);
        let name = member.map_or_else(|| short_name(node), |member| member.name);
        let Some(entry) = known.confirmation(node, name.clone()) else { return Ok(()) };
        let signed = vec![issuer.authority.list(&entry)];
        self.gossip.learn(signed).await.map_err(|error| failed(&error))?;
        self.persisted(|kept| kept.confirmation(node, name.clone()).is_none()).await
    }

    /// Admits a new node whose request has not arrived over a join connection.
    pub async fn admit_join(&self, join: &JoinRequest) -> Result<JoinResponse, Refusal> {
        self.issuer()?;
        let admitted = self.carrier.admit_carried(&join.request, join.address).await;
        Ok(JoinResponse { response: admitted.map_err(|failure| conflict(failure.text))? })
    }

    /// Returns every node that has records on this host, is listed or is blocked, sorted by name.
    pub fn members(&self) -> Vec<MemberStatus> {
        let known = self.known();
        let cluster = Arc::clone(&self.snapshots.borrow().cluster);
        let mut members = BTreeMap::new();
        let mut insert = |id, name, state| {
            members.insert(id, MemberStatus { id, name, state, listed: known.is_listed(id) });
        };

        // Start with every listed member as absent. The loops below overwrite that state for the
        // nodes about which more is known.
        for (id, name) in known.members() {
            insert(id, name, MemberState::Absent);
        }
        for member in cluster.members() {
            let Some(node) = &member.node else { continue };
            let state = match member.liveness {
                Liveness::Alive => MemberState::Alive,
                Liveness::Suspect => MemberState::Suspect,
                Liveness::Left => MemberState::Left,
            };
            insert(member.id, node.name.clone(), state);
        }
        for (id, name) in self.local.blocked() {
            if !known.removed().contains_key(&id) {
                insert(id, name, MemberState::Blocked);
            }
        }

        let mut members: Vec<_> = members.into_values().collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }
}
