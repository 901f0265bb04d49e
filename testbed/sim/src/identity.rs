//! Certificates and trust stores without cryptography. Nothing in the simulation forges a signature,
//! so a signature is only the name of its signer.

use std::sync::{Arc, Mutex, MutexGuard};

use weft_model::NodeId;
use weft_replication::{
    Signer, Statement, Statements,
    membership::{Credential, Signers},
};

/// The key ID of a CA, or `None` for the cluster's original CA.
pub(crate) type Authority = Option<NodeId>;

pub(crate) const DAY_SECONDS: u64 = 86_400;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Certificate {
    pub(crate) node: NodeId,
    pub(crate) signers: Signers,
    /// The start of the validity period, in Unix seconds.
    pub(crate) from: u64,
}

impl Certificate {
    /// Issues a certificate at the Unix time `now`. Like a real one, it is backdated by an hour.
    pub(crate) fn issue(node: NodeId, signers: Signers, now: u64) -> Self {
        Self { node, signers, from: now - 3600 }
    }

    pub(crate) fn until(&self) -> u64 {
        self.from + 30 * DAY_SECONDS
    }

    pub(crate) fn is_valid_at(&self, now: u64) -> bool {
        (self.from..self.until()).contains(&now)
    }

    fn encode(&self) -> Vec<u8> {
        let fields = (self.node, self.signers.authority, self.signers.issuer, self.from);
        serde_json::to_vec(&fields).expect("a certificate serialises to JSON")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (node, authority, issuer, from) = serde_json::from_slice(bytes).ok()?;
        Some(Self { node, signers: Signers { authority, issuer }, from })
    }
}

/// The contents of a host's identity directory.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) certificate: Certificate,
    /// The trusted CAs, starting with the current one.
    pub(crate) authorities: Vec<Authority>,
    pub(crate) statements: Vec<Statement>,
}

impl Identity {
    /// Returns the identity of a node that joins through `authority` at the Unix time `now`.
    pub(crate) fn joined(node: NodeId, authority: Authority, now: u64) -> Self {
        Self {
            certificate: Certificate::issue(node, Signers { authority, issuer: None }, now),
            authorities: vec![authority],
            statements: Vec::new(),
        }
    }

    pub(crate) fn authority(&self) -> Authority {
        self.authorities[0]
    }

    /// Verifies a peer's certificate against the trust store at the Unix time `now`.
    pub(crate) fn verify(&self, peer: &Certificate, now: u64) -> Credential {
        let is_trusted = self.authorities.contains(&peer.signers.authority);
        Credential {
            node: peer.node,
            signers: is_trusted.then_some(peer.signers),
            is_current: peer.is_valid_at(now),
        }
    }
}

/// Signs a decision or an entry of the member list as `by`.
pub(crate) fn sign(content: serde_json::Result<String>, by: Option<NodeId>) -> Statement {
    Statement { text: content.expect("a statement serialises to JSON"), sig: String::new(), by }
}

/// The replicator's access to the identity of a running agent.
#[derive(Debug)]
pub(crate) struct NodeSigner(Mutex<Trust>);

#[derive(Debug)]
struct Trust {
    certificate: Certificate,
    authorities: Vec<Authority>,
    known: Arc<Statements>,
}

impl NodeSigner {
    pub(crate) fn new(identity: &Identity) -> Self {
        let Identity { certificate, authorities, .. } = identity.clone();
        Self(Mutex::new(Trust { certificate, authorities, known: Arc::default() }))
    }

    pub(crate) fn update(&self, identity: &Identity, known: &Arc<Statements>) {
        let mut trust = self.trust();
        trust.certificate = identity.certificate;
        trust.authorities.clone_from(&identity.authorities);
        trust.known = Arc::clone(known);
    }

    fn trust(&self) -> MutexGuard<'_, Trust> {
        self.0.lock().expect("the trust lock is not poisoned")
    }
}

impl Signer for NodeSigner {
    fn certificate(&self) -> Vec<u8> {
        self.trust().certificate.encode()
    }

    fn sign(&self, _: &[u8]) -> Vec<u8> {
        Vec::new()
    }

    fn key_of(&self, node: NodeId, certificate: &[u8]) -> Option<[u8; 32]> {
        let (certificate, trust) = (Certificate::decode(certificate)?, self.trust());
        let is_trusted = trust.known.is_listed(node)
            || trust.authorities.contains(&certificate.signers.authority);
        (is_trusted && certificate.node == node).then_some([0; 32])
    }

    fn verify(&self, _: &[u8; 32], _: &[u8], _: &[u8]) -> bool {
        true
    }

    fn is_decided(&self, statement: &Statement, certificate: Option<&str>) -> bool {
        certificate.is_some() || self.trust().authorities.contains(&statement.by)
    }

    fn trusts(&self, authority: NodeId) -> bool {
        self.trust().authorities.contains(&Some(authority))
    }
}
