//! Publishes the parts of this node's identity that can change while the agent runs: its name, its
//! issuer role and its certificate.

use time::OffsetDateTime;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_gossip::{
    Gossip,
    identity::{Certificate, Identity},
};
use weft_model::Node;

/// Adds the current name and role to each `observed` node record, and sends it to `complete`. Also
/// publishes the node's certificate whenever it differs from the last `published` one. Runs until
/// `stop` is cancelled.
pub async fn follow(
    mut observed: watch::Receiver<Node>,
    mut identities: watch::Receiver<Identity>,
    complete: watch::Sender<Node>,
    gossip: Gossip,
    mut published: Certificate,
    stop: CancellationToken,
) {
    loop {
        let identity = identities.borrow_and_update().clone();
        let node = Node {
            name: identity.name().clone(),
            issuer: Some(can_issue(&identity, OffsetDateTime::now_utc())),
            ..observed.borrow_and_update().clone()
        };
        // Send the record even if it has not changed here. The control task can also request a
        // record directly from the underlay watcher, so its current copy may differ from the last
        // one sent.
        complete.send_replace(node);

        if published != *identity.certificate() {
            if gossip.renew_certificate().await.is_err() {
                return;
            }
            published = identity.certificate().clone();
        }

        tokio::select! {
            () = stop.cancelled() => return,
            Ok(()) = observed.changed() => {}
            Ok(()) = identities.changed() => {}
        }
    }
}

/// Returns whether this node can sign certificates that peers accept. Peers check the expiry of an
/// appointed issuer's certificate, but not that of the cluster CA.
pub fn can_issue(identity: &Identity, now: OffsetDateTime) -> bool {
    identity.issuer().is_some_and(|issuer| {
        issuer.authority.is_root() || now < issuer.authority.certificate().validity().until
    })
}
