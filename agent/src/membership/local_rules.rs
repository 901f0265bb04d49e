//! This host's own rules for accepting peers: the blocked nodes and the expiry setting.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use tokio::sync::watch;
use weft_gossip::{
    Roster,
    identity::{Identity, read, write_atomic},
    membership::Rules,
};
use weft_model::{Label, NodeId};

use crate::{config::Config, host::clock};

const FILE: &str = "blocked.json";

/// The downtime in seconds after which a node counts as returning. It exceeds the interval of the
/// marks that measure it, so that a restart never counts.
const LONG_DOWNTIME_SECONDS: u64 = 20 * 60;
/// The time for which a returning node only fetches statements. It must be well below the timeout
/// of the check for a stale state directory, which needs a connection.
const RETURN_HOLD: Duration = Duration::from_secs(1);

/// The rules that the transport applies, and their persistent form.
#[derive(Debug)]
pub struct LocalRules {
    pub roster: Roster,
    pub state_dir: PathBuf,
    /// The time at which the agent began to look for its peers.
    pub since: Instant,
    blocked: watch::Sender<BTreeMap<NodeId, Label>>,
}

impl LocalRules {
    /// Creates the rules with the nodes that [`load_blocked`] returned.
    pub fn new(config: &Config, identity: &Identity, blocked: BTreeMap<NodeId, Label>) -> Self {
        let rules = Rules {
            strict_expiry: config.strict_expiry,
            blocked: blocked.keys().copied().collect(),
        };
        let last_ran = identity.last_mark().unwrap_or(0);
        let is_returning =
            last_ran > 0 && clock::unix_seconds().abs_diff(last_ran) > LONG_DOWNTIME_SECONDS;
        Self {
            roster: Roster::new(rules, if is_returning { RETURN_HOLD } else { Duration::ZERO }),
            state_dir: config.state_dir.clone(),
            since: Instant::now(),
            blocked: watch::Sender::new(blocked),
        }
    }

    /// Returns the blocked nodes, with the names that they had when they were blocked.
    pub fn blocked(&self) -> BTreeMap<NodeId, Label> {
        self.blocked.borrow().clone()
    }

    /// Blocks `node` under `name`, or unblocks it if `name` is `None`.
    ///
    /// # Errors
    ///
    /// Fails, and changes nothing, if the change cannot be persisted.
    pub async fn set_blocked(&self, node: NodeId, name: Option<Label>) -> anyhow::Result<()> {
        let mut written = Ok(());
        self.blocked.send_modify(|blocked| {
            let mut next = blocked.clone();
            next.remove(&node);
            next.extend(name.map(|name| (node, name)));
            let bytes = serde_json::to_vec(&next).expect("node names serialise to JSON");
            written = write_atomic(&self.state_dir.join(FILE), &bytes).map(|()| *blocked = next);
        });
        written?;
        Ok(self.roster.block(self.blocked().into_keys().collect()).await?)
    }
}

/// Loads the nodes that are blocked on this host.
///
/// # Errors
///
/// Fails if the file is unreadable or invalid, because ignoring it would lift the blocks.
pub fn load_blocked(state_dir: &Path) -> anyhow::Result<BTreeMap<NodeId, Label>> {
    let path = state_dir.join(FILE);
    let Some(bytes) = read(&path)? else { return Ok(BTreeMap::new()) };
    serde_json::from_slice(&bytes).with_context(|| {
        format!("{} is corrupt; delete it and repeat each `weft node block`", path.display())
    })
}
