//! Decides whether an issuer signs a certificate, for a joining node or for a member.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use time::OffsetDateTime;
use tokio::{sync::watch, time::Instant};
use weft_model::{Label, NodeId};

use super::{
    clock::Clock,
    refusal::PeerRefusal,
    request::{Admitted, Request, Response},
};
use crate::{
    Entry, Roster,
    identity::{
        Certificate, ConsumeError, Identity, Issuer, PublicKey, Subject, TokenId, Validity,
    },
};

/// The callbacks and settings with which an issuer admits nodes.
#[derive(Clone)]
pub struct Admission {
    /// Callback that checks whether a node may use a name.
    pub admit: Admit,
    /// Callback that checks whether a node with these underlay addresses may join.
    pub admit_addresses: AdmitAddresses,
    /// Callback that returns the addresses of live members, which a new node uses as seeds.
    pub seeds: Arc<dyn Fn() -> Vec<SocketAddr> + Send + Sync>,
    /// Lifetime of the issued node certificates.
    pub validity: Duration,
}

/// A non-blocking check of whether a node may use a name. The error text is the reason for the
/// rejection. The check must accept the node that already holds the name.
pub type Admit = Arc<dyn Fn(&Label, NodeId) -> Result<(), String> + Send + Sync>;

/// A check of a joining node's addresses. The error text is the reason for the rejection.
type AdmitAddresses = Arc<dyn Fn(&[IpAddr]) -> Result<(), String> + Send + Sync>;

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admission").field("validity", &self.validity).finish_non_exhaustive()
    }
}

/// Issues certificates to joining nodes and renews the certificates of members.
#[derive(Debug)]
pub(super) struct Enrolment {
    /// The local identity, which holds the signing CA while this node is an issuer.
    identity: watch::Receiver<Identity>,
    admission: Admission,
    revoked: watch::Receiver<BTreeSet<NodeId>>,
    roster: Roster,
    /// Names recently granted to nodes that have not published them yet.
    reserved: Mutex<BTreeMap<Label, Reservation>>,
}

#[derive(Debug)]
struct Reservation {
    holder: NodeId,
    /// The name in the holder's node record when the reservation was made, if any. The reservation
    /// ends when that name changes.
    published: Option<Label>,
    at: Instant,
}

impl Enrolment {
    pub(super) fn new(
        identity: watch::Receiver<Identity>,
        revoked: watch::Receiver<BTreeSet<NodeId>>,
        roster: Roster,
        admission: Admission,
    ) -> Self {
        Self { identity, admission, revoked, roster, reserved: Mutex::default() }
    }

    fn issuer(&self) -> Result<Issuer, PeerRefusal> {
        self.identity.borrow().issuer().cloned().ok_or(PeerRefusal::NotIssuer)
    }

    /// Verifies that a joining node's `certificate` proves knowledge of a usable token, and returns
    /// that token. On a join connection, the TLS handshake does this.
    pub(super) fn verify_token(
        &self,
        certificate: &Certificate,
        now: OffsetDateTime,
    ) -> Result<TokenId, PeerRefusal> {
        let Subject::Joiner { token, proof } = certificate.subject() else {
            return Err(PeerRefusal::NotOfThisKind);
        };
        let key = certificate.public_key();
        self.issuer()?.tokens.tokens().judge(*token, &key, proof, now)?;

        if self.revoked.borrow().contains(&key.node_id()) {
            return Err(PeerRefusal::Revoked(key.node_id()));
        }
        Ok(*token)
    }

    /// Admits a node as [`Self::admit`] does, and adds it to the member list.
    pub(super) async fn enrol(
        self: Arc<Self>,
        request: Request,
        token: TokenId,
        key: PublicKey,
        clock: &Clock,
    ) -> Result<Certificate, PeerRefusal> {
        let gossip = self.roster.attached().await;
        let entry = Entry::Member { node: key.node_id(), name: request.name.clone(), revision: 0 };

        let now = clock.now();
        let enrolment = Arc::clone(&self);
        let certificate =
            tokio::task::spawn_blocking(move || enrolment.admit(&request, token, &key, now))
                .await
                .map_err(|_| PeerRefusal::Busy)??;

        // Add the node to the member list at once, because its certificate may expire before its
        // agent first starts. The entry also tells the other issuers that the name is taken.
        if let Ok(issuer) = self.issuer() {
            gossip.decide(issuer.authority.list(&entry)).await.map_err(|_| PeerRefusal::Busy)?;
        }
        Ok(certificate)
    }

    /// Issues a certificate for `key`, whose holder has proved knowledge of the secret of `token`.
    /// The token use is persisted before this function returns.
    fn admit(
        &self,
        request: &Request,
        token: TokenId,
        key: &PublicKey,
        now: OffsetDateTime,
    ) -> Result<Certificate, PeerRefusal> {
        let node = key.node_id();
        let issuer = self.issuer()?;
        let validity = self.validity(request, now)?;
        (self.admission.admit_addresses)(&request.addresses).map_err(PeerRefusal::ClearText)?;

        let taken = |why| PeerRefusal::Name { name: request.name.clone(), why };
        self.reserve_name(&request.name, node).map_err(taken)?;
        issuer.tokens.consume(token, node, now).map_err(|error| {
            self.release_name(&request.name, node);
            match error {
                ConsumeError::Refused(refusal) => PeerRefusal::Token(refusal),
                ConsumeError::File(error) => PeerRefusal::Internal(format!(
                    "the issuer failed to update its token store: {error}; check the issuer's log"
                )),
            }
        })?;
        Ok(issuer.authority.issue(key, &request.name, validity))
    }

    /// Issues a renewed certificate for the member with `key`.
    pub(super) fn renew(
        &self,
        request: &Request,
        key: &PublicKey,
        now: OffsetDateTime,
    ) -> Result<Certificate, PeerRefusal> {
        let validity = self.validity(request, now)?;
        let issuer = self.issuer()?;
        self.reserve_name(&request.name, key.node_id())
            .map_err(|why| PeerRefusal::Name { name: request.name.clone(), why })?;
        Ok(issuer.authority.issue(key, &request.name, validity))
    }

    /// Returns the validity period for a new certificate. Fails if the requester's clock is outside
    /// that period.
    fn validity(&self, request: &Request, now: OffsetDateTime) -> Result<Validity, PeerRefusal> {
        let validity = Validity::starting(now, self.admission.validity);
        let theirs = OffsetDateTime::from_unix_timestamp(request.clock).map_err(|_| {
            PeerRefusal::Request(format!("invalid Unix timestamp {}", request.clock))
        })?;
        if validity.contains(theirs) {
            Ok(validity)
        } else {
            Err(PeerRefusal::JoinerClock { theirs, ours: now, validity })
        }
    }

    /// Checks that `node` may use `name`, and refuses the name to others until the node has
    /// published it. Every join, renewal and rename on this issuer passes through here.
    pub(super) fn reserve_name(&self, name: &Label, node: NodeId) -> Result<(), String> {
        let mut reserved = self.reserved.lock().unwrap_or_else(PoisonError::into_inner);
        let at = Instant::now();
        let view = self.roster.view();
        let published_name = |node: NodeId| {
            let member = view.members.get(&node)?;
            member.node.as_ref().map(|record| record.name.clone())
        };

        // Drop the reservations that have ended: those that have expired, and those whose holder
        // has since been removed or has changed its published name.
        reserved.retain(|_, reservation| {
            at.duration_since(reservation.at) < RESERVATION
                && !self.revoked.borrow().contains(&reservation.holder)
                && published_name(reservation.holder) == reservation.published
        });

        // Let the agent check the name against the cluster's members. If the node already publishes
        // the name, that check protects it, so it needs no reservation.
        (self.admission.admit)(name, node)?;
        if published_name(node).as_ref() == Some(name) {
            return Ok(());
        }
        if let Some(other) = reserved.get(name).filter(|one| one.holder != node) {
            return Err(format!("node {} is already taking this name", other.holder));
        }
        reserved.insert(
            name.clone(),
            Reservation { holder: node, published: published_name(node), at },
        );
        Ok(())
    }

    fn release_name(&self, name: &Label, node: NodeId) {
        let mut reserved = self.reserved.lock().unwrap_or_else(PoisonError::into_inner);
        if reserved.get(name).is_some_and(|one| one.holder == node) {
            reserved.remove(name);
        }
    }

    pub(super) fn response(&self, certificate: &Certificate) -> Response {
        Response::Admitted(Box::new(self.admitted(certificate)))
    }

    pub(super) fn admitted(&self, certificate: &Certificate) -> Admitted {
        let identity = self.identity.borrow().clone();
        Admitted {
            cluster: identity.cluster(),
            certificate: certificate.to_pem(),
            authority: identity.authorities().map(Certificate::to_pem).collect(),
            seeds: (self.admission.seeds)(),
        }
    }
}

const RESERVATION: Duration = Duration::from_secs(15);
