//! Tries changes on a copy of the core, off the async worker.

use std::sync::Arc;

use tokio::sync::oneshot;
use tracing::{Dispatch, dispatcher, subscriber::NoSubscriber};
use weft_control::{
    DryRun, KernelResult, KernelWork, apply::Change, cluster::Cluster, refusal::Refusal,
};
use weft_storage::off_worker;

use super::{
    Control,
    kernel::{refusal_of_parent, scan_ports},
    stopping,
};

impl Control {
    /// Applies `changes` to a copy of the core, and returns the resulting cluster.
    ///
    /// The inner error has the index of the first refused change and the reason. The outer error
    /// means that the agent is shutting down.
    pub(crate) async fn dry_run(
        &self,
        changes: Vec<Change>,
    ) -> Result<Result<Arc<Cluster>, (usize, Refusal)>, Refusal> {
        let (reply, fork) = oneshot::channel();
        self.forks.send(reply).await.map_err(|_| stopping())?;
        let fork = fork.await.map_err(|_| stopping())?;

        // Turn logging off, or the copy would log its changes as if they were real.
        let no_log = Dispatch::new(NoSubscriber::default());
        let log = no_log.clone();
        let mut copy =
            off_worker(move || dispatcher::with_default(&log, || DryRun::new(fork))).await;

        // `advance` applies one batch of changes and returns their count. Move the copy into a new
        // task for each batch, so that the work ends when the client disconnects.
        let changes = Arc::<[Change]>::from(changes);
        let mut index = 0;
        while index < changes.len() {
            let control = self.clone();
            let log = no_log.clone();
            let changes = Arc::clone(&changes);
            let outcome = off_worker(move || {
                let inspect = |work| control.inspect(work);
                dispatcher::with_default(&log, || copy.advance(&changes[index..], &inspect))
                    .map(|count| (copy, index + count))
            });
            (copy, index) = match outcome.await {
                Ok(next) => next,
                Err(refusal) => return Ok(Err((index, refusal))),
            };
        }
        Ok(Ok(Arc::clone(copy.cluster())))
    }

    /// Executes a read-only kernel operation for a dry run. Returns `None` for any other operation.
    fn inspect(&self, work: KernelWork) -> Option<KernelResult> {
        match work {
            KernelWork::ScanPorts { request, ports } => {
                Some(scan_ports(&self.host_ports, request, ports))
            }
            KernelWork::CheckParent { request, parent, mode, mtu } => {
                // Skip the test for a VLAN interface that does not exist yet, because the test
                // would create it.
                let is_missing = self.parents.mtu(parent).is_none();
                let outcome = if is_missing && self.parents.fault(parent).is_none() {
                    Ok(Vec::new())
                } else {
                    self.parents
                        .try_out(parent, mode, mtu)
                        .map_err(|error| refusal_of_parent(&error))
                };
                Some(KernelResult::Parent { request, outcome })
            }
            _ => None,
        }
    }
}
