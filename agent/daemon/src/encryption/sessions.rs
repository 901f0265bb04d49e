//! Derives the tunnel's peers and keys from node records and TLS sessions.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use time::OffsetDateTime;
use tokio::{sync::watch, time as clock};
use tokio_util::sync::CancellationToken;
use weft_control::cluster::Cluster;
use weft_gossip::quic::{ExportError, QuicCarrier, Session};
use weft_model::{Chain, CollectTree as _, Family, NodeId, VtepAddr};
use weft_tunnel::{
    Members, Peer,
    key::{Role, Root},
};
use zeroize::Zeroizing;

use super::{
    faults::SessionState,
    keyring::{Keyring, SessionKey},
};
use crate::control::Snapshots;

/// The task that gives the tunnel a root key for every open TLS session. For each peer that has no
/// key, it gives the tunnel the reason instead.
pub(super) struct Sessions {
    pub(super) me: NodeId,
    pub(super) local: VtepAddr,
    pub(super) carrier: Arc<QuicCarrier>,
    pub(super) snapshots: Snapshots,
    /// The nodes that were removed from the cluster. Their keys are discarded.
    pub(super) revoked: watch::Receiver<BTreeSet<NodeId>>,
    pub(super) members: watch::Sender<Arc<Members>>,
}

impl Sessions {
    /// Updates the tunnel whenever QUIC sessions or node records change, until `stop` is cancelled.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut changes = self.carrier.changes();
        let mut keyring = Keyring::default();
        let mut last_cluster = None;
        loop {
            let cluster = Arc::clone(&self.snapshots.borrow_and_update().cluster);
            let is_unchanged =
                last_cluster.as_ref().is_some_and(|last| Arc::ptr_eq(last, &cluster));
            if !is_unchanged {
                // Keep the connections to tunnel peers open even when gossip is idle, because the
                // tunnel's keys are derived from their TLS sessions.
                self.carrier.keep(cluster.tunnel_peers(self.me));
            }
            self.update(&mut keyring, &cluster);
            last_cluster = Some(cluster);

            let should_continue = async {
                // Every `select!` branch is cancel-safe, and no branch handler awaits.
                tokio::select! {
                    () = changes.next() => true,
                    changed = self.snapshots.changed() => changed.is_ok(),
                    Ok(()) = self.revoked.changed() => true,
                    () = clock::sleep(INTERVAL) => true,
                }
            };
            if stop.run_until_cancelled(should_continue).await != Some(true) {
                return;
            }
            // Wait briefly, so that a burst of changes causes a single update.
            clock::sleep(DEBOUNCE).await;
        }
    }

    /// Updates the keyring from the open sessions, and sends the resulting peers to the tunnel.
    fn update(&mut self, keyring: &mut Keyring, cluster: &Cluster) {
        let mut removed = self.revoked.borrow_and_update().clone();
        removed.extend(self.carrier.blocked());

        let now = Instant::now();
        let mut live = BTreeSet::new();
        for peer in cluster.members().map(|member| member.id).filter(|id| *id != self.me) {
            for session in self.carrier.sessions(peer) {
                match ensure_root(keyring, peer, &session, now) {
                    Ok(session) => live.extend([session]),
                    Err(error) => {
                        let peer = cluster.node_name(peer);
                        let error = Chain(&error);
                        tracing::error!(%peer, %error, "failed to derive a tunnel key from the TLS session");
                    }
                };
            }
        }
        keyring.prune(now, &live, &removed);

        let members = self.members(cluster, keyring);
        self.members.send_if_modified(|current| {
            let changed = !is_same(current, &members);
            if changed {
                *current = Arc::new(members);
            }
            changed
        });
    }

    /// Builds the tunnel's peers, each with its root keys and any session fault. Skips members
    /// whose node record has not arrived.
    fn members(&self, cluster: &Cluster, keyring: &Keyring) -> Members {
        let failures = self.carrier.last_failures();
        let others = cluster.members().filter(|member| member.id != self.me);
        let peers = others.filter_map(|member| {
            let node = member.node.as_ref()?;
            let roots = keyring.roots(member.id);
            let state = SessionState {
                peer: node,
                family: Family::of(self.local.ip()),
                has_root: !roots.is_empty(),
                expired: keyring.has_expired(member.id),
                failure: failures.get(&node.address),
            };
            let peer = Peer {
                name: node.name.clone(),
                address: node.vtep.ip(),
                public: node.public_ips().collect(),
                offer: node.sealing.clone(),
                fault: state.fault(),
                roots,
            };
            Some((member.id, peer))
        });
        Members { peers: peers.collect_tree() }
    }
}

/// Derives a root key for `session` if it has never had one, and returns the session's ID.
fn ensure_root(
    keyring: &mut Keyring,
    peer: NodeId,
    session: &Session,
    now: Instant,
) -> Result<SessionKey, ExportError> {
    let key = *session.id().as_bytes();
    if keyring.lacks(peer, &key) {
        let secret = Zeroizing::new(session.export::<32>(LABEL, b"")?);
        let role = if session.dialled() { Role::Dialler } else { Role::Acceptor };
        let left = session.expires() - OffsetDateTime::now_utc();
        let left = Duration::try_from(left).unwrap_or(Duration::ZERO);
        let root = Root::new(&secret, role, now + left);
        tracing::debug!(%peer, root = %root.id(), ?role, "derived a tunnel key from a new TLS session");
        keyring.add(peer, key, root);
    }
    Ok(key)
}

/// Returns whether two peer sets are equivalent for the tunnel. Root keys are compared by pointer.
fn is_same(one: &Members, other: &Members) -> bool {
    one.peers.len() == other.peers.len()
        && one
            .peers
            .iter()
            .all(|(id, peer)| other.peers.get(id).is_some_and(|other| is_same_peer(peer, other)))
}

fn is_same_peer(a: &Peer, b: &Peer) -> bool {
    let has_same_roots = a.roots.len() == b.roots.len()
        && a.roots.iter().zip(&b.roots).all(|(a, b)| Arc::ptr_eq(a, b));
    has_same_roots
        && a.name == b.name
        && a.address == b.address
        && a.fault == b.fault
        && a.offer == b.offer
        && a.public == b.public
}

/// The TLS exporter label from which both peers derive the session's root key.
const LABEL: &str = "weft data root";
/// The interval at which root keys are polled, because their expiry and confirmation raise no
/// event.
const INTERVAL: Duration = Duration::from_secs(5);
const DEBOUNCE: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use weft_control::fixture::{Builder, network, node_id};

    #[test]
    fn partners_share_an_encrypted_network() {
        let plain = network(1, "app");
        let secret = weft_model::Network { encrypted: true, ..network(2, "secret") };
        let foreign = weft_model::Network { encrypted: true, ..network(3, "foreign") };
        let cluster = [1, 2, 3, 4].into_iter().fold(Builder::default(), Builder::node);
        let cluster = [&plain, &secret, &foreign]
            .into_iter()
            .fold(cluster, |cluster, network| cluster.network(1, network))
            .endpoint(1, &plain, "a", "10.1.0.8")
            .endpoint(2, &plain, "b", "10.1.0.9")
            .endpoint(1, &secret, "c", "10.2.0.8")
            .endpoint(3, &secret, "d", "10.2.0.9")
            .endpoint(3, &foreign, "e", "10.3.0.8")
            .endpoint(4, &foreign, "f", "10.3.0.9")
            .build();
        assert_eq!(cluster.tunnel_peers(node_id(1)), BTreeSet::from([node_id(3)]));
        assert!(cluster.tunnel_peers(node_id(2)).is_empty());
    }

    #[test]
    fn members_compare_roots_by_pointer() {
        let expires = Instant::now() + Duration::from_mins(1);
        let root = || Arc::new(Root::new(&[1; 32], Role::Dialler, expires));
        let members = |roots: &[Arc<Root>], fault: Option<&str>| {
            let peer = Peer {
                name: "h2".parse().unwrap(),
                address: [192, 0, 2, 2].into(),
                public: Vec::new(),
                offer: None,
                roots: roots.to_vec(),
                fault: fault.map(Into::into),
            };
            Members { peers: BTreeMap::from([(node_id(2), peer)]) }
        };
        let (first, second) = (root(), root());
        let one = members(std::slice::from_ref(&first), None);
        assert!(is_same(&one, &members(std::slice::from_ref(&first), None)));
        assert!(!is_same(&one, &members(&[second], None)));
        assert!(!is_same(&one, &members(&[first], Some("gone"))));
        assert!(!is_same(&one, &Members::default()));
    }
}
