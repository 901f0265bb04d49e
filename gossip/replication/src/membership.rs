//! The membership rules: which peers may connect, when to renew a certificate, and which entries an
//! issuer must add to the member list.
//!
//! The caller verifies certificates and reads the clock. The rules see only the results, so the
//! agent and the simulation share them.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::{CollectTree as _, Label, NodeId};

use crate::{Decision, Entry, Statements};

/// The verified facts about a node's certificate. The node has proved that it holds the key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Credential {
    pub node: NodeId,
    /// `None` if no CA in the local trust store has signed the certificate.
    pub signers: Option<Signers>,
    /// Whether the local time is within the certificate's validity period.
    pub is_current: bool,
}

/// The signers of a certificate chain.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Signers {
    /// The key ID of the CA, or `None` for the cluster's original CA.
    pub authority: Option<NodeId>,
    /// The appointed issuer, or `None` if the CA signed directly.
    pub issuer: Option<NodeId>,
}

/// A node's own settings for accepting peers.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Rules {
    /// Requires a valid certificate even from a listed node.
    pub strict_expiry: bool,
    /// Nodes that root has blocked on this host.
    pub blocked: BTreeSet<NodeId>,
}

/// The reason for accepting a peer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Grounds {
    /// The key is on the member list, so the certificate does not matter.
    Listed,
    /// The certificate is valid. The peer is accepted until it expires.
    Certified,
}

/// The reason for refusing a peer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Denial {
    Removed,
    Blocked,
    /// The certificate is from an unknown or retired CA.
    UntrustedAuthority,
    /// The certificate is from this dismissed issuer.
    DismissedIssuer(NodeId),
    /// The certificate has expired or is not valid yet.
    Expired,
}

impl Rules {
    /// Decides whether a peer may exchange records and traffic keys with this node.
    pub fn admit(&self, known: &Statements, peer: &Credential) -> Result<Grounds, Denial> {
        if known.removed().contains_key(&peer.node) {
            return Err(Denial::Removed);
        }
        if self.blocked.contains(&peer.node) {
            return Err(Denial::Blocked);
        }
        if !self.strict_expiry && known.is_listed(peer.node) {
            return Ok(Grounds::Listed);
        }

        let signers = peer.signers.filter(|signers| !known.is_retired(signers.authority));
        let signers = signers.ok_or(Denial::UntrustedAuthority)?;
        // A dismissed issuer's certificates stay valid only for the nodes that the dismissal lists.
        if let Some(issuer) = signers.issuer
            && known.dismissed().get(&issuer).is_some_and(|kept| !kept.contains(&peer.node))
        {
            return Err(Denial::DismissedIssuer(issuer));
        }
        if peer.is_current { Ok(Grounds::Certified) } else { Err(Denial::Expired) }
    }

    /// Decides whether a peer may read this node's statements before it is admitted.
    ///
    /// Even a peer with an expired certificate may read them. Otherwise two such nodes could never
    /// exchange the member list entries that would admit them.
    pub fn may_read_statements(&self, known: &Statements, peer: &Credential) -> bool {
        matches!(self.admit(known, peer), Ok(_) | Err(Denial::Expired))
    }

    /// Returns the member list entries that an issuer must sign now, so that the list covers every
    /// admitted member and every replacement of the CA.
    ///
    /// `seen` holds the published certificate and name of each member. `is_outgoing` selects the
    /// signers whose entries are about to be dropped: replaced CAs, and an issuer that is being
    /// dismissed.
    pub fn due_entries(
        &self,
        known: &Statements,
        seen: impl IntoIterator<Item = (Credential, Label)>,
        is_outgoing: impl Fn(Option<NodeId>) -> bool,
    ) -> Vec<Entry> {
        // Start with all members and CA replacements. The loop below removes each one that the
        // member list already has.
        let admitted = seen.into_iter().filter(|(peer, _)| self.admit(known, peer).is_ok());
        let mut unlisted_members: BTreeMap<_, _> =
            admitted.map(|(peer, name)| (peer.node, name)).collect_tree();
        let mut unlisted_replacements: Vec<_> = known
            .iter()
            .filter(|statement| matches!(statement.decision(), Some(Decision::Replace { .. })))
            .collect();

        let mut due = Vec::new();
        for (entry, mut signers) in known.list().current() {
            let mut published_name = None;
            match entry {
                Entry::Member { node, .. } => published_name = unlisted_members.remove(node),
                Entry::Succession { replace } => {
                    unlisted_replacements.retain(|other| *other != replace);
                }
            }

            // Sign a listed entry again if its node has a new name, or if the entry would be
            // dropped together with its signers.
            if let Some(renamed) = published_name.and_then(|name| renamed_entry(entry, name)) {
                due.push(renamed);
            } else if signers.all(&is_outgoing) {
                due.push(entry.clone());
            }
        }

        // Sign a first entry for everything that is not listed yet.
        for (node, name) in unlisted_members {
            due.push(Entry::Member { node, name, revision: 0 });
        }
        for replace in unlisted_replacements {
            due.push(Entry::Succession { replace: replace.clone() });
        }
        due
    }
}

/// Returns the next revision of a member's `entry`, if the member now publishes a different name.
fn renamed_entry(entry: &Entry, published_name: Label) -> Option<Entry> {
    match entry {
        Entry::Member { node, name, revision } if *name != published_name => {
            let revision = revision.saturating_add(1);
            Some(Entry::Member { node: *node, name: published_name, revision })
        }
        Entry::Member { .. } | Entry::Succession { .. } => None,
    }
}

/// Returns whether a certificate should be renewed: after two thirds of its lifetime, or if a wrong
/// clock dated it in the future. `from` and `until` are its validity period, in Unix time.
///
/// A certificate from a replaced CA should be renewed whatever its age.
pub fn is_renewal_due(from: i64, until: i64, now: i64) -> bool {
    now < from || from + (until - from) * 2 / 3 <= now
}

#[cfg(test)]
mod tests;
