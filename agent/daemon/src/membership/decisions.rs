//! Permanent, signed membership decisions: node removals, issuer changes and CA rotation. Every
//! member persists and enforces them.
//!
//! A signed decision is a *statement*. An *issuer* is a node that may sign certificates and
//! removals, either because it holds the cluster CA key or because that key has appointed it.

mod follower;
mod member_list;
mod nodes;

use std::{fs, sync::Arc, time::Duration};

use ::time::OffsetDateTime;
use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD as BASE64};
use tokio::{sync::watch, time};
use tokio_util::sync::CancellationToken;
use weft_api::{
    text::rfc3339,
    types::{AuthorityStatus, IssuerRequest, IssuerStatus},
};
use weft_control::{
    cluster::{
        issuers::Issuers,
        lookup::{self, Reference},
    },
    refusal::{Refusal, RefusalKind},
};
use weft_gossip::{
    Decision, Gossip, Statement, Statements,
    identity::{Authority, Certificate, Issuer},
    quic::{QuicCarrier, is_by_present_authority},
};
use weft_model::{Chain, CollectTree as _, Label, NodeId};
use weft_shell::command;
use weft_storage::{off_worker, write_atomic};

pub use self::follower::{Follower, dismissed, load_entries, removed};
pub use self::member_list::first_entries;
use crate::{
    control::Snapshots,
    host::clock,
    membership::{ca_key, issuers, local_rules::LocalRules},
};

/// The time to wait for a decision to reach the disk before the request fails.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a failed write is retried.
const RETRY: Duration = Duration::from_secs(5);

/// Signs and publishes membership decisions. This node must be an issuer or hold the CA key.
pub struct Decisions {
    pub me: NodeId,
    pub carrier: Arc<QuicCarrier>,
    pub gossip: Gossip,
    pub snapshots: Snapshots,
    pub kept: watch::Receiver<Arc<Statements>>,
    pub local: Arc<LocalRules>,
}

impl Decisions {
    /// Removes a node from the cluster, given its name, ID or ID prefix. Succeeds if the node was
    /// already removed.
    pub async fn remove(&self, text: &str) -> Result<(), Refusal> {
        let Some((node, name)) = self.find(text)? else { return Ok(()) };
        if node == self.me {
            return Err(self.refuse_own_removal(&name));
        }

        let issuer = self.issuer()?;
        if self.known().issuers().contains_key(&node) {
            if !issuer.authority.is_root() {
                return Err(conflict(format!(
                    "{name} is an issuer, and removing an issuer needs the cluster CA key; {}, \
                     or first run `{}`",
                    issuers::remedy(&self.other_key_holders()),
                    command!("weft issuer rm {} --authority-key FILE", name)
                )));
            }
            self.dismiss(node, &issuer.authority).await?;
        }

        // If no other member holds the CA key, this removal loses the key. Record that in a marker
        // file, so that `weft status` can report it.
        let is_last_key_holder =
            matches!(self.key_holders().as_slice(), [(only, _)] if *only == node);
        if is_last_key_holder {
            let marker = ca_key::removal_marker(&self.local.state_dir);
            off_worker(move || write_atomic(&marker, b"")).await.map_err(|error| failed(&error))?;
        }

        // This node takes over the removed node's address blocks: it is running, and its copy of
        // the node's records is as recent as any.
        let successor = Some(self.me);
        self.decide(&issuer.authority, &Decision::Remove { node, name, successor }).await
    }

    fn refuse_own_removal(&self, name: &Label) -> Refusal {
        let has_key = self.key_holders().iter().any(|(id, _)| *id == self.me);
        // Only the CA key can remove an appointed issuer.
        let is_appointed = self.known().issuers().contains_key(&self.me);
        let others = if is_appointed { self.other_key_holders() } else { self.other_issuers() };

        let remedy = if has_key && others.running().is_none() && others.unreachable().is_none() {
            "it is the only issuer, so add another with `weft issuer add NODE` and run the command \
             there"
                .to_owned()
        } else {
            issuers::remedy(&others)
        };
        conflict(format!("cannot remove {name} because it is this node; {remedy}"))
    }

    /// Makes a node an issuer, so that it can admit and remove nodes.
    pub async fn appoint(&self, request: &IssuerRequest) -> Result<(), Refusal> {
        let (node, name) = self.member(&request.node)?;
        let authority = self.authority(request)?;
        // The operator has just supplied or used the CA key, so delete the marker that records its
        // loss.
        let marker = ca_key::removal_marker(&self.local.state_dir);
        let _ = off_worker(move || fs::remove_file(marker)).await;

        let known = self.known();
        if known.issuers().contains_key(&node) {
            return Ok(());
        }
        if known.dismissed().contains_key(&node) {
            return Err(conflict(format!(
                "{name} was removed as an issuer and cannot become one again; choose another node"
            )));
        }

        let certificates = self.gossip.certificates().await.map_err(|error| failed(&error))?;
        let certificate = certificates.get(&node).and_then(|der| Certificate::from_chain(der).ok());
        let certificate = certificate.ok_or_else(|| {
            conflict(format!(
                "{name} has not published its certificate; check that its agent is running"
            ))
        })?;
        let appointed = authority.appoint(&certificate.public_key(), OffsetDateTime::now_utc());
        let certificate = BASE64.encode(appointed.der());
        self.decide(&authority, &Decision::Appoint { node, name, certificate }).await
    }

    /// Revokes a node's issuer role.
    pub async fn dismiss_issuer(&self, request: &IssuerRequest) -> Result<(), Refusal> {
        let known = self.known();
        let wanted = Reference::new(&request.node);
        let is_match = |issuer: &IssuerStatus| {
            known.issuers().contains_key(&issuer.id) && wanted.matches(&issuer.name, issuer.id)
        };
        let Some(node) = self.issuers().into_iter().find(is_match).map(|issuer| issuer.id) else {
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
        let lock = Arc::clone(&self.local.replacing_ca).lock_owned().await;
        let current = self.stored_authority().map_err(conflict)?;
        let identity = self.carrier.identity();
        let is_announced = self.known().successor_of(current.root().authority()).is_some();
        if is_announced || identity.authorities().count() > 1 {
            return Err(conflict(
                "the previous CA replacement is still in progress; run `weft authority ls` \
                 to list the nodes that still use the old CA",
            ));
        }

        let next = current.successor(OffsetDateTime::now_utc());
        // Move the lock into the write, so that it stays held even if this request is cancelled.
        let persist = move || identity.keep_successor(&next).map(|()| (next, lock));
        let (next, _lock) = off_worker(persist).await.map_err(|error| failed(&error))?;

        let authority = next.root().public_key().node_id();
        let certificate = BASE64.encode(next.root().der());
        self.decide(&current, &Decision::Replace { authority, certificate }).await?;
        self.sign_again(current.root().authority(), &next).await
    }

    /// Has the `current` CA sign each decision of the `former` CA that it has not signed yet, and
    /// then the member list. The former CA's statements become invalid when that CA is retired.
    async fn sign_again(&self, former: Option<NodeId>, current: &Authority) -> Result<(), Refusal> {
        let known = self.known();
        let decisions_by = |authority| {
            let signed = known.iter().filter(move |statement| statement.by == authority);
            signed.filter_map(Statement::decision)
        };
        let already_signed: Vec<_> = decisions_by(current.root().authority()).collect();
        let is_appointed = |issuer: NodeId| {
            already_signed.iter().any(
                |decision| matches!(decision, Decision::Appoint { node, .. } if *node == issuer),
            )
        };

        for decision in decisions_by(former).filter(|decision| !already_signed.contains(decision)) {
            let renewed = match decision {
                // A replacement announces a CA's successor, so the successor must not repeat it.
                Decision::Replace { .. } => continue,
                // A renewed appointment has a new certificate, so recognise it by its node.
                Decision::Appoint { node, .. } if is_appointed(node) => continue,
                Decision::Appoint { node, name, certificate } => {
                    let Ok(certificate) = Certificate::from_base64(&certificate) else { continue };
                    let appointed =
                        current.appoint(&certificate.public_key(), OffsetDateTime::now_utc());
                    Decision::Appoint { node, name, certificate: BASE64.encode(appointed.der()) }
                }
                other => other,
            };
            self.decide(current, &renewed).await?;
        }
        self.sign_entries(current, |by| by == former).await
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
            // Skip the first CA, which is the current one.
            let former: Vec<_> =
                identity.authorities().skip(1).map(Certificate::authority).collect();
            if former.is_empty() {
                continue;
            }
            let Some(issuer) = identity.issuer().filter(|issuer| issuer.authority.is_root()) else {
                continue;
            };
            let Ok(users) = self.nodes_of_former_authorities().await else { continue };
            if !users.is_empty() {
                continue;
            }

            for authority in former {
                let decision = Decision::Retire { authority };
                let retired = match self.sign_again(authority, &issuer.authority).await {
                    Ok(()) => self.decide(&issuer.authority, &decision).await,
                    refused => refused,
                };
                if let Err(refusal) = retired {
                    tracing::warn!(error = %refusal, "failed to retire the former cluster CA; will retry");
                }
            }
        }
    }

    /// Returns the members that hold up a CA rotation, because they have not yet published a
    /// certificate from the current CA.
    async fn nodes_of_former_authorities(&self) -> Result<Vec<Label>, Refusal> {
        let identity = self.carrier.identity();
        let certificates = self.gossip.certificates().await.map_err(|error| failed(&error))?;
        let is_current = |node: &NodeId| {
            let certificate = certificates.get(node);
            let certificate = certificate.and_then(|der| Certificate::from_chain(der).ok());
            certificate.is_some_and(|certificate| is_by_present_authority(&identity, &certificate))
        };

        let snapshot = self.snapshots.borrow().clone();
        let cluster = &snapshot.cluster;
        let awaited = cluster.awaited_by_ca_rotation(&snapshot.state.absent);
        let name =
            |id| cluster.node_name(id).parse().expect("node names and short IDs are valid labels");
        Ok(awaited.into_iter().filter(|id| !is_current(id)).map(name).collect())
    }

    /// Returns the appointed issuers, preceded by the nodes that hold the CA key.
    pub fn issuers(&self) -> Vec<IssuerStatus> {
        let known = self.known();
        let members = self.members();
        let mut appointed = Vec::new();
        for (&id, appointment) in known.issuers() {
            // Prefer the member's name, because the node may have been renamed since its appointment.
            let member = members.iter().find(|member| member.id == id);
            let name = member.map_or(&appointment.name, |member| &member.name).clone();
            appointed.push(IssuerStatus { id, name, authority: false, ca_key: false });
        }

        let holders = self.key_holders();
        appointed.retain(|issuer| holders.iter().all(|(id, _)| *id != issuer.id));
        let holders = holders.into_iter().map(|(id, name)| IssuerStatus {
            id,
            name,
            authority: id == self.me,
            ca_key: true,
        });
        holders.chain(appointed).collect()
    }

    fn key_holders(&self) -> Vec<(NodeId, Label)> {
        ca_key::holders(&self.carrier.identity(), &self.snapshots.borrow().cluster, &self.known())
    }

    /// Revokes an issuer's role. The decisions and certificates that the issuer has signed stay
    /// valid, provided that this host has received them: `authority` signs the decisions again, and
    /// the dismissal lists the nodes whose certificates remain acceptable.
    async fn dismiss(&self, node: NodeId, authority: &Authority) -> Result<(), Refusal> {
        let known = self.known();
        for statement in known.iter().filter(|statement| statement.by == Some(node)) {
            if let Some(decision) = statement.decision() {
                self.decide(authority, &decision).await?;
            }
        }

        let certificates = self.gossip.certificates().await.map_err(|error| failed(&error))?;
        let issuer_of = |der: &[u8]| {
            let certificate = Certificate::from_chain(der).ok()?;
            Some(certificate.issuer()?.public_key().node_id())
        };
        let certified = certificates.iter().filter(|(_, der)| issuer_of(der) == Some(node));
        let certified = certified.map(|(holder, _)| *holder).collect_tree();

        self.sign_entries(authority, |by| by == Some(node)).await?;
        self.decide(authority, &Decision::Dismiss { node, certified }).await
    }

    /// Signs a decision, publishes it to all members, and waits until it is on this host's disk.
    async fn decide(&self, authority: &Authority, decision: &Decision) -> Result<(), Refusal> {
        let statement = authority.decide(decision);
        let is_accepted =
            self.gossip.decide(statement.clone()).await.map_err(|error| failed(&error))?;
        if !is_accepted {
            return Err(conflict(format!(
                "this node is no longer authorised to make this change; {}",
                issuers::remedy(&self.other_issuers())
            )));
        }
        self.persisted(|kept| kept.iter().any(|stored| *stored == statement)).await
    }

    /// Waits until the statements on this host's disk satisfy `is_written`.
    async fn persisted(&self, is_written: impl Fn(&Statements) -> bool) -> Result<(), Refusal> {
        let mut kept = self.kept.clone();
        let written = kept.wait_for(|kept| is_written(kept));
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
        self.stored_authority().map_err(|problem| {
            conflict(format!("{problem}, or pass the key or a backup with --authority-key"))
        })
    }

    /// Returns the cluster CA if its key is on this host. The error names a host that has the key.
    fn stored_authority(&self) -> Result<Arc<Authority>, String> {
        let identity = self.carrier.identity();
        let issuer = identity.issuer().filter(|issuer| issuer.authority.is_root());
        issuer.map(|issuer| Arc::clone(&issuer.authority)).ok_or_else(|| {
            let remedy = self.remedy(&self.other_key_holders());
            format!("the cluster CA key is not on this host; {remedy}")
        })
    }

    /// Returns this node's issuer state, which most changes to the membership need.
    pub(crate) fn issuer(&self) -> Result<Issuer, Refusal> {
        self.carrier.identity().issuer().cloned().ok_or_else(|| {
            let remedy = self.remedy(&self.other_issuers());
            conflict(format!("this node is not an issuer; {remedy}"))
        })
    }

    /// Tells the operator where to run a command that only `others` accept.
    fn remedy(&self, others: &Issuers) -> String {
        let cluster = Arc::clone(&self.snapshots.borrow().cluster);
        let is_issuer = self.carrier.identity().issuer().is_some();
        if !is_issuer && issuers::awaits_first_contact(&cluster, &self.known()) {
            return "this host has reached no member since it joined, so run the command on the \
                    cluster's first host"
                .to_owned();
        }
        issuers::remedy(others)
    }

    fn other_issuers(&self) -> Issuers {
        let cluster = Arc::clone(&self.snapshots.borrow().cluster);
        let mut nodes = issuers::known(&cluster, &self.known());
        nodes.remove(&self.me);
        Issuers::among(&cluster, nodes)
    }

    fn other_key_holders(&self) -> Issuers {
        let mut nodes = self.key_holders();
        nodes.retain(|(id, _)| *id != self.me);
        Issuers::among(&self.snapshots.borrow().cluster, nodes)
    }

    fn member(&self, text: &str) -> Result<(NodeId, Label), Refusal> {
        self.find(text)?.ok_or_else(|| conflict(format!("{text} was removed from the cluster")))
    }

    /// Finds a node by name, ID or ID prefix. Returns `None` if the node has already been removed.
    fn find(&self, text: &str) -> Result<Option<(NodeId, Label)>, Refusal> {
        let wanted = Reference::new(text);
        let members = self.members().into_iter().map(|member| (member.id, member.name));
        let matches: Vec<_> = members.filter(|(id, name)| wanted.matches(name, *id)).collect();
        match &matches[..] {
            [one] => return Ok(Some(one.clone())),
            [] => {}
            [(one, _), (other, _), ..] => {
                let one = one.short();
                let other = other.short();
                return Err(conflict(format!(
                    "{text} matches both node {one} and node {other}; specify the ID"
                )));
            }
        }

        if self.known().removed().iter().any(|(node, name)| wanted.matches(name, *node)) {
            return Ok(None);
        }
        // Accept any full ID: the node may have joined without its records ever reaching this host.
        let node = wanted.as_str().parse::<NodeId>().map_err(|_| lookup::unknown_node(text))?;
        Ok(Some((node, short_name(node))))
    }
}

fn failed(error: &(dyn std::error::Error + 'static)) -> Refusal {
    Refusal::new(RefusalKind::Failed, Chain(error).to_string())
}

fn conflict(message: impl Into<String>) -> Refusal {
    Refusal::new(RefusalKind::Conflict, message)
}

/// Returns the name under which a node appears until its own name is known.
fn short_name(node: NodeId) -> Label {
    node.short().parse().expect("a short ID is a valid label")
}
