//! Permanent, signed membership decisions: node removals, issuer changes and CA rotation. Every
//! member persists and enforces them.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use ::time::OffsetDateTime;
use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD as BASE64};
use tokio::{sync::watch, time};
use tokio_util::sync::CancellationToken;
use weft_control::{
    capabilities,
    refusal::{Refusal, RefusalKind},
};
use weft_gossip::{
    Appointment, Decision, Gossip, Statement, Statements,
    identity::{Authority, Certificate, IdentityError, read, write_atomic},
    quic::{Dismissed, QuicCarrier, is_by_present_authority},
};
use weft_model::{Capability, Chain, Label, NodeId};

use crate::{
    api::types::{AuthorityStatus, IssuerRequest, IssuerStatus},
    control::Snapshots,
    host::clock,
    membership::tokens::rfc3339,
};

/// The time to wait for a decision to reach the disk before the request fails.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a failed write is retried.
const RETRY: Duration = Duration::from_secs(5);

/// Loads the statements that the agent persisted during its last run.
pub fn load(state_dir: &Path) -> Vec<Statement> {
    let path = path_in(state_dir);
    let read = read(&path).map_err(|error| Chain(&error).to_string());
    let statements = read.and_then(|bytes| match bytes {
        Some(bytes) => serde_json::from_slice(&bytes).map_err(|error| error.to_string()),
        None => Ok(Vec::new()),
    });
    statements.unwrap_or_else(|error| {
        let path = path.display();
        tracing::warn!(%path, error, "failed to read stored membership decisions; peers will resend them");
        Vec::new()
    })
}

/// Returns the nodes that `statements` remove from the cluster.
pub fn removed(statements: &[Statement]) -> BTreeSet<NodeId> {
    let decisions = statements.iter().filter_map(Statement::decision);
    let removed = decisions.filter_map(|decision| match decision {
        Decision::Remove { node, .. } => Some(node),
        Decision::Appoint { .. }
        | Decision::Dismiss { .. }
        | Decision::Replace { .. }
        | Decision::Retire { .. } => None,
    });
    removed.collect()
}

/// Returns the issuers that `statements` dismiss.
pub fn dismissed(statements: &[Statement]) -> Dismissed {
    let decisions = statements.iter().filter_map(Statement::decision);
    let dismissed = decisions.filter_map(|decision| match decision {
        Decision::Dismiss { node, certified } => Some((node, certified)),
        Decision::Appoint { .. }
        | Decision::Remove { .. }
        | Decision::Replace { .. }
        | Decision::Retire { .. } => None,
    });
    dismissed.collect()
}

/// The task that enforces and persists membership decisions on this node.
pub struct Follower {
    pub state_dir: PathBuf,
    pub me: NodeId,
    pub carrier: Arc<QuicCarrier>,
    pub statements: watch::Receiver<Arc<Statements>>,
    pub revoked: watch::Sender<BTreeSet<NodeId>>,
    pub dismissed: watch::Sender<Dismissed>,
    /// Publishes the statements that have been written to disk.
    pub kept: watch::Sender<Arc<Statements>>,
}

impl Follower {
    /// Applies each change to the statements until `stop` is cancelled: disconnects removed nodes,
    /// updates this node's issuer role, and persists the statements.
    pub async fn run(mut self, stop: CancellationToken) {
        let path = path_in(&self.state_dir);
        self.statements.mark_changed();
        while let Some(Ok(())) = stop.run_until_cancelled(self.statements.changed()).await {
            let known = Arc::clone(&self.statements.borrow_and_update());
            self.revoked.send_replace(known.removed().keys().copied().collect());
            self.dismissed.send_replace(known.dismissed().clone());
            if let Err(error) = self.follow_authority(&known) {
                tracing::warn!(error = %Chain(&error), "failed to persist the cluster CA certificate");
            }
            if let Err(error) = self.update_issuer_role(&known) {
                tracing::warn!(error = %Chain(&error), "failed to persist the issuer certificate");
            }
            let all: Vec<&Statement> = known.iter().collect();
            let bytes = serde_json::to_vec(&all).expect("statements serialise to JSON");
            let target = path.clone();
            match tokio::task::spawn_blocking(move || write_atomic(&target, &bytes)).await {
                Ok(Ok(())) => drop(self.kept.send_replace(known)),
                Ok(Err(error)) => {
                    tracing::warn!(error = %Chain(&error), "failed to persist membership decisions");
                    self.statements.mark_changed();
                    let _ = stop.run_until_cancelled(time::sleep(RETRY)).await;
                }
                Err(_) => return,
            }
        }
    }

    /// Adds each successor CA to the trusted set, and drops the former CAs once they are all
    /// retired.
    fn follow_authority(&self, known: &Statements) -> Result<(), IdentityError> {
        loop {
            let present = self.carrier.identity().ca().authority();
            let Some((key, certificate)) = known.successor_of(present) else { break };
            let der = BASE64.decode(certificate).unwrap_or_default();
            match Certificate::from_der(&der) {
                Ok(certificate) if certificate.authority() == Some(key) => {
                    self.carrier.succeed(certificate)?;
                }
                parsed => {
                    let error = parsed.map_or_else(
                        |error| error.to_string(),
                        |_| "its key differs from the announced key".to_owned(),
                    );
                    tracing::error!(%error, "the certificate of the new cluster CA is invalid");
                    break;
                }
            }
        }
        let identity = self.carrier.identity();
        let mut former = identity.authorities().skip(1).peekable();
        if former.peek().is_some() && former.all(|ca| known.is_retired(ca.authority())) {
            self.carrier.settle()?;
        }
        Ok(())
    }

    fn update_issuer_role(&self, known: &Statements) -> Result<(), IdentityError> {
        let identity = self.carrier.identity();
        let appointment = known.issuers().get(&self.me);
        match (appointment, identity.issuer()) {
            (Some(_), Some(issuer)) if issuer.authority.is_root() => Ok(()),
            (Some(appointment), issuer) => {
                let der = BASE64.decode(&appointment.certificate).unwrap_or_default();
                let own = issuer.map(|issuer| issuer.authority.certificate());
                match Certificate::from_der(&der) {
                    Ok(certificate) if own == Some(&certificate) => Ok(()),
                    Ok(certificate) => self.carrier.appoint(Some(&certificate)),
                    Err(error) => {
                        tracing::error!(%error, "the issuer certificate for this node is invalid");
                        Ok(())
                    }
                }
            }
            (None, Some(issuer)) if !issuer.authority.is_root() => self.carrier.appoint(None),
            (None, _) => Ok(()),
        }
    }
}

/// Signs and publishes membership decisions. This node must be an issuer or hold the CA key.
pub struct Decisions {
    pub me: NodeId,
    pub carrier: Arc<QuicCarrier>,
    pub gossip: Gossip,
    pub snapshots: Snapshots,
    pub kept: watch::Receiver<Arc<Statements>>,
}

impl Decisions {
    /// Removes a node from the cluster, given its name, ID or ID prefix. Succeeds if the node was
    /// already removed.
    pub async fn remove(&self, text: &str) -> Result<(), Refusal> {
        let Some((node, name)) = self.find(text)? else { return Ok(()) };
        if node == self.me {
            return Err(conflict(format!(
                "cannot remove {name} because it is this node; stop its agent to leave the \
                 cluster, or run `weft node rm {name}` on another issuer"
            )));
        }
        let issuer = self.carrier.identity().issuer().cloned().ok_or_else(|| {
            conflict(
                "only issuers can remove nodes; run `weft node rm` on the host with the \
                 cluster CA key, or on a node listed by `weft issuer ls`",
            )
        })?;
        capabilities::require_for_removal(&self.snapshots.borrow().cluster, node)?;
        if self.known().issuers().contains_key(&node) {
            if !issuer.authority.is_root() {
                return Err(conflict(format!(
                    "{name} is an issuer, and removing an issuer needs the cluster CA key; \
                     run `weft issuer rm {name}` on the host with that key"
                )));
            }
            self.dismiss(node, &issuer.authority).await?;
        }
        // This node takes over the removed node's address blocks: it is running, and its copy of
        // the node's records is as recent as any.
        let successor = Some(self.me);
        self.decide(&issuer.authority, &Decision::Remove { node, name, successor }).await
    }

    /// Makes a node an issuer, so that it can admit and remove nodes.
    pub async fn appoint(&self, request: &IssuerRequest) -> Result<(), Refusal> {
        let (node, name) = self.member(&request.node)?;
        let authority = self.authority(request)?;
        let known = self.known();
        if known.issuers().contains_key(&node) {
            return Ok(());
        }
        capabilities::require(&self.snapshots.borrow().cluster, [Capability::Membership])?;
        if known.dismissed().contains_key(&node) {
            return Err(conflict(format!(
                "{name} was removed as an issuer and cannot become one again; choose another node"
            )));
        }
        let certificates = self.gossip.certificates().await.map_err(|error| failed(&error))?;
        let certificate = certificates.get(&node).and_then(|der| Certificate::from_chain(der).ok());
        let certificate = certificate.ok_or_else(|| {
            conflict(format!("{name} has not published its certificate; upgrade its agent first"))
        })?;
        let made = authority.appoint(&certificate.public_key(), OffsetDateTime::now_utc());
        let certificate = BASE64.encode(made.der());
        self.decide(&authority, &Decision::Appoint { node, name, certificate }).await
    }

    /// Revokes a node's issuer role.
    pub async fn dismiss_issuer(&self, request: &IssuerRequest) -> Result<(), Refusal> {
        let known = self.known();
        let is_match = |(node, issuer): &(&NodeId, &Appointment)| {
            issuer.name.as_str() == request.node || is_id_prefix(&request.node, **node)
        };
        let Some((&node, _)) = known.issuers().iter().find(is_match) else {
            let text = &request.node;
            return Err(Refusal::missing(format!(
                "{text} is not an issuer; run `weft issuer ls` to list issuers"
            )));
        };
        let authority = self.authority(request)?;
        self.dismiss(node, &authority).await
    }

    /// Replaces the cluster CA. Both CAs are trusted until every node has a certificate from the
    /// new one.
    pub async fn replace_authority(&self) -> Result<(), Refusal> {
        let present =
            self.authority(&IssuerRequest { node: String::new(), authority_key: None })?;
        let identity = self.carrier.identity();
        if identity.authorities().count() > 1 {
            return Err(conflict(
                "the previous CA replacement is still in progress; run `weft authority ls` \
                 to list the nodes that still use the old CA",
            ));
        }
        capabilities::require(&self.snapshots.borrow().cluster, [Capability::Membership])?;
        let next = present.successor(OffsetDateTime::now_utc());
        identity
            .keep_successor(&next)
            .map_err(|error| Refusal::new(RefusalKind::Failed, Chain(&error).to_string()))?;
        let authority = next.root().public_key().node_id();
        let certificate = BASE64.encode(next.root().der());
        self.decide(&present, &Decision::Replace { authority, certificate }).await?;
        self.sign_again(present.root().authority(), &next).await
    }

    /// Signs the decisions of the `former` CA again with the `present` CA, skipping those already
    /// signed. Decisions that are not signed again expire with the former CA.
    async fn sign_again(&self, former: Option<NodeId>, present: &Authority) -> Result<(), Refusal> {
        let known = self.known();
        let of = |authority| {
            let signed = known.iter().filter(move |statement| statement.by == authority);
            signed.filter_map(Statement::decision)
        };
        let repeated: Vec<_> = of(present.root().authority()).collect();
        let is_appointed = |issuer: NodeId| {
            repeated
                .iter()
                .any(|one| matches!(one, Decision::Appoint { node, .. } if *node == issuer))
        };
        for decision in of(former).filter(|decision| !repeated.contains(decision)) {
            let again = match decision {
                Decision::Replace { .. } => continue,
                Decision::Appoint { node, .. } if is_appointed(node) => continue,
                Decision::Appoint { node, name, certificate } => {
                    let der = BASE64.decode(&certificate).unwrap_or_default();
                    let Ok(certificate) = Certificate::from_der(&der) else { continue };
                    let made =
                        present.appoint(&certificate.public_key(), OffsetDateTime::now_utc());
                    Decision::Appoint { node, name, certificate: BASE64.encode(made.der()) }
                }
                other => other,
            };
            self.decide(present, &again).await?;
        }
        Ok(())
    }

    /// Returns the trusted CAs, starting with the current one.
    pub async fn authorities(&self) -> Result<Vec<AuthorityStatus>, Refusal> {
        let identity = self.carrier.identity();
        let needed_by = self.nodes_of_former_authorities().await?;
        let status = |(place, ca): (usize, &Certificate)| AuthorityStatus {
            fingerprint: ca.public_key().node_id(),
            since: rfc3339(ca.validity().from),
            present: place == 0,
            needed_by: if place == 0 { Vec::new() } else { needed_by.clone() },
        };
        Ok(identity.authorities().enumerate().map(status).collect())
    }

    /// Retires former CAs once no member uses them. Has an effect only on the node with the current
    /// CA key, and runs until `stop` is cancelled.
    pub async fn retire_authorities(self: Arc<Self>, stop: CancellationToken) {
        let mut interval = clock::every(RETRY);
        while stop.run_until_cancelled(interval.tick()).await.is_some() {
            let identity = self.carrier.identity();
            let former: Vec<_> =
                identity.authorities().skip(1).map(Certificate::authority).collect();
            let issuer = identity.issuer().filter(|issuer| issuer.authority.is_root());
            let Some(issuer) = issuer.filter(|_| !former.is_empty()) else { continue };
            if !matches!(self.nodes_of_former_authorities().await.as_deref(), Ok([])) {
                continue;
            }
            for authority in former {
                let decision = Decision::Retire { authority };
                let ended = match self.sign_again(authority, &issuer.authority).await {
                    Ok(()) => self.decide(&issuer.authority, &decision).await,
                    refused => refused,
                };
                if let Err(refusal) = ended {
                    tracing::warn!(error = %refusal, "failed to retire the former cluster CA; will retry");
                }
            }
        }
    }

    /// Returns the members that have not published a certificate from the current CA.
    async fn nodes_of_former_authorities(&self) -> Result<Vec<Label>, Refusal> {
        let identity = self.carrier.identity();
        let certificates = self.gossip.certificates().await.map_err(|error| failed(&error))?;
        let is_current = |node: &NodeId| {
            let certificate = certificates.get(node);
            let certificate = certificate.and_then(|der| Certificate::from_chain(der).ok());
            certificate.is_some_and(|one| is_by_present_authority(&identity, &one))
        };
        let cluster = Arc::clone(&self.snapshots.borrow().cluster);
        let members = cluster.members().filter(|member| !is_current(&member.id));
        let name =
            |id| cluster.node_name(id).parse().expect("node names and short IDs are valid labels");
        Ok(members.map(|member| name(member.id)).collect())
    }

    /// Returns the appointed issuers, preceded by this node if it holds the CA key.
    pub fn issuers(&self) -> Vec<IssuerStatus> {
        let known = self.known();
        let issuers = known.issuers().iter();
        let status = |(id, issuer): (&NodeId, &Appointment)| IssuerStatus {
            id: *id,
            name: issuer.name.clone(),
            authority: false,
        };
        let mut all: Vec<_> = issuers.map(status).collect();
        let identity = self.carrier.identity();
        if identity.issuer().is_some_and(|issuer| issuer.authority.is_root()) {
            all.retain(|issuer| issuer.id != self.me);
            all.insert(
                0,
                IssuerStatus { id: self.me, name: identity.name().clone(), authority: true },
            );
        }
        all
    }

    /// Dismisses an issuer. Its earlier decisions and the certificates that it has issued stay
    /// valid.
    async fn dismiss(&self, node: NodeId, authority: &Authority) -> Result<(), Refusal> {
        let known = self.known();
        for statement in known.iter().filter(|statement| statement.by == Some(node)) {
            if let Some(decision) = statement.decision() {
                self.decide(authority, &decision).await?;
            }
        }
        let certificates = self.gossip.certificates().await.map_err(|error| failed(&error))?;
        let is_by = |der: &[u8]| {
            let certificate = Certificate::from_chain(der).ok()?;
            Some(certificate.issuer()?.public_key().node_id() == node)
        };
        let certified = certificates.iter().filter(|(_, der)| is_by(der) == Some(true));
        let certified = certified.map(|(holder, _)| *holder).collect();
        self.decide(authority, &Decision::Dismiss { node, certified }).await
    }

    /// Signs a decision, publishes it to all members, and waits until it is on this host's disk.
    async fn decide(&self, authority: &Authority, decision: &Decision) -> Result<(), Refusal> {
        let statement = authority.decide(decision);
        let taken = self.gossip.decide(statement.clone()).await.map_err(|error| failed(&error))?;
        if !taken {
            return Err(conflict(
                "this node is no longer authorised to make this change; run `weft issuer ls` to \
             list issuers",
            ));
        }
        let mut kept = self.kept.clone();
        let written = kept.wait_for(|kept| kept.iter().any(|one| *one == statement));
        match time::timeout(WRITE_TIMEOUT, written).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Refusal::new(
                RefusalKind::Failed,
                "the change was published to the cluster but is not yet on this host's disk; \
                 run `weft status` to check for disk errors",
            )),
        }
    }

    fn known(&self) -> Arc<Statements> {
        Arc::clone(&self.gossip.statements().borrow())
    }

    /// Returns the cluster CA, using the key in the request or else the key stored on this host.
    fn authority(&self, request: &IssuerRequest) -> Result<Arc<Authority>, Refusal> {
        let identity = self.carrier.identity();
        if let Some(key) = &request.authority_key {
            let authority = identity.authority(key.as_bytes());
            return authority.map(Arc::new).map_err(|_| {
                Refusal::field("authority_key", "the key does not match this cluster's CA")
            });
        }
        let issuer = identity.issuer().filter(|issuer| issuer.authority.is_root());
        issuer.map(|issuer| Arc::clone(&issuer.authority)).ok_or_else(|| {
            conflict(
                "the cluster CA key is not on this host; run the command on the host that \
                 ran `weft init`, or pass the key with --authority-key",
            )
        })
    }

    fn member(&self, text: &str) -> Result<(NodeId, Label), Refusal> {
        self.find(text)?.ok_or_else(|| conflict(format!("{text} was removed from the cluster")))
    }

    /// Finds a node by name, ID or ID prefix. Returns `None` if the node has already been removed.
    fn find(&self, text: &str) -> Result<Option<(NodeId, Label)>, Refusal> {
        let cluster = Arc::clone(&self.snapshots.borrow().cluster);
        let members = cluster.members().filter_map(|member| {
            let name = &member.node.as_ref()?.name;
            let is_match = name.as_str() == text || is_id_prefix(text, member.id);
            is_match.then(|| (member.id, name.clone()))
        });
        let found: Vec<_> = members.collect();
        match &found[..] {
            [one] => return Ok(Some(one.clone())),
            [] => {}
            [(one, _), (other, _), ..] => {
                let (one, other) = (one.short(), other.short());
                return Err(conflict(format!(
                    "{text} matches both node {one} and node {other}; specify the ID"
                )));
            }
        }
        let statements = self.gossip.statements();
        let gone =
            |(node, name): (&NodeId, &Label)| name.as_str() == text || is_id_prefix(text, *node);
        if statements.borrow().removed().iter().any(gone) {
            return Ok(None);
        }
        // Accept any full ID: the node may have joined without its records ever reaching this host.
        if let Ok(node) = text.parse::<NodeId>() {
            return Ok(Some((node, node.short().parse().expect("a short ID is a valid label"))));
        }
        Err(Refusal::missing(format!("node {text} not found; run `weft nodes` to list nodes")))
    }
}

fn failed(error: &dyn std::error::Error) -> Refusal {
    Refusal::new(RefusalKind::Failed, error.to_string())
}

fn conflict(message: impl Into<String>) -> Refusal {
    Refusal::new(RefusalKind::Conflict, message)
}

/// Returns whether `text` is a prefix of the node's ID with at least six digits.
fn is_id_prefix(text: &str, node: NodeId) -> bool {
    text.len() >= 6 && node.to_string().starts_with(text)
}

fn path_in(state_dir: &Path) -> PathBuf {
    state_dir.join("identity").join("statements.json")
}
