//! The channel on which the control task publishes the core's state to the rest of the agent.

use std::sync::Arc;

use tokio::sync::watch;
use weft_control::Snapshot;

/// A watch channel with the latest snapshot of the cluster and local state.
pub type Snapshots = watch::Receiver<Arc<Snapshot>>;
