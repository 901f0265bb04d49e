//! Enforces the statements on this node, and stores them in the state directory.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use tokio::{sync::watch, time};
use tokio_util::sync::CancellationToken;
use weft_gossip::{
    Decision, Statement, Statements,
    identity::{Certificate, FileError, IdentityError, read, write_atomic},
    quic::{Dismissed, QuicCarrier},
};
use weft_model::{Chain, NodeId};

use super::RETRY;

const DECISIONS: &str = "identity/statements.json";
/// The member list has its own file, because release 0ab3e75 would send its entries to peers as
/// decisions.
const ENTRIES: &str = "identity/members.json";

/// Loads the decisions that the agent persisted during its last run.
pub fn load(state_dir: &Path) -> Vec<Statement> {
    load_file(&state_dir.join(DECISIONS))
}

/// Loads the member list that the agent persisted during its last run.
pub fn load_entries(state_dir: &Path) -> Vec<Statement> {
    load_file(&state_dir.join(ENTRIES))
}

fn load_file(path: &Path) -> Vec<Statement> {
    let read = read(path).map_err(|error| Chain(&error).to_string());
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
            let (state_dir, all) = (self.state_dir.clone(), Arc::clone(&known));
            match tokio::task::spawn_blocking(move || save(&state_dir, &all)).await {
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
            match Certificate::from_base64(certificate) {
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
                let own = issuer.map(|issuer| issuer.authority.certificate());
                match Certificate::from_base64(&appointment.certificate) {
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

/// Writes the member list before the decisions. A decision that drops a signer is then never on disk
/// without the entries that were signed again for it.
fn save(state_dir: &Path, known: &Statements) -> Result<(), FileError> {
    let write = |name: &str, all: Vec<&Statement>| {
        let bytes = serde_json::to_vec(&all).expect("statements serialise to JSON");
        write_atomic(&state_dir.join(name), &bytes)
    };
    write(ENTRIES, known.entries().collect())?;
    write(DECISIONS, known.iter().collect())
}
