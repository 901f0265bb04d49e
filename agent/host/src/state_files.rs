//! The files of the state directory that commands also read or write.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use weft_gossip::Statement;
use weft_model::NodeId;
use weft_storage::StateFile;

/// The state directory was cloned from another host or restored from an old backup.
#[derive(Debug, thiserror::Error)]
pub enum StaleState {
    #[error(
        "the host at {0} is running with this node's identity; on the host that is the \
         clone, remove the state directory and run `weft join TOKEN`"
    )]
    Copied(SocketAddr),
    #[error(
        "the state directory is an old copy: peers have newer records from this node, so its \
         addresses may have been reallocated; remove the directory and run `weft join TOKEN`. \
         Running containers are not affected"
    )]
    Restored,
}

/// Returns the file with the addresses of the peers that were alive when the agent last ran. It is
/// not synced to disk, because it changes often and [`last_known_peers_file`] also has the
/// addresses.
pub fn live_peers_file(state_dir: &Path) -> StateFile<BTreeSet<SocketAddr>> {
    StateFile::new(state_dir.join("peers.json")).unsynced()
}

/// The last known local and public addresses of every peer that has not been removed.
pub fn last_known_peers_file(state_dir: &Path) -> StateFile<BTreeMap<NodeId, Vec<SocketAddr>>> {
    StateFile::new(state_dir.join("peer-addresses.json"))
}

/// Loads the peer addresses that the agent stored during its last run.
pub fn load_peer_addresses(state_dir: &Path) -> Vec<SocketAddr> {
    let mut all = live_peers_file(state_dir).load_or_relearn().unwrap_or_default();
    let last_known = last_known_peers_file(state_dir).load_or_relearn().unwrap_or_default();
    all.extend(last_known.into_values().flatten());
    all.into_iter().collect()
}

/// Returns the file that exists from a restore until the node first reaches a peer.
pub fn restored_marker(state_dir: &Path) -> PathBuf {
    state_dir.join("restored")
}

/// The signed decisions about members, issuers and the CA.
pub fn decisions(state_dir: &Path) -> StateFile<Vec<Statement>> {
    StateFile::new(state_dir.join("identity/statements.json"))
}

/// Loads the decisions that the agent persisted during its last run.
///
/// # Errors
///
/// Fails if the file is unreadable or corrupt, because ignoring it would readmit removed nodes.
pub fn load_decisions(state_dir: &Path) -> anyhow::Result<Vec<Statement>> {
    let remedy = "cannot load the membership decisions; replace the file with a copy from another \
                  member, or delete it if no node or issuer was ever removed";
    Ok(decisions(state_dir).load().context(remedy)?.unwrap_or_default())
}
