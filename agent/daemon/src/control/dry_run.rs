//! Dry runs: applies changes to a copy of the controller's state, to find out whether they would be
//! accepted. The work runs on blocking threads, so that it does not stall the async runtime.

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

        // Apply each batch of changes in a blocking task of its own. A blocking task cannot be
        // cancelled, so a single task would keep working after the client has disconnected.
        let changes = Arc::<[Change]>::from(changes);
        let mut applied = 0;
        while applied < changes.len() {
            let control = self.clone();
            let log = no_log.clone();
            let changes = Arc::clone(&changes);
            let batch = off_worker(move || control.apply_batch(copy, &changes[applied..], &log));

            match batch.await {
                Ok((updated_copy, count)) => {
                    copy = updated_copy;
                    applied += count;
                }
                Err(refusal) => return Ok(Err((applied, refusal))),
            }
        }
        Ok(Ok(Arc::clone(copy.cluster())))
    }

    /// Applies the first one or more of `changes` to `copy`, and sends any log output to `log`.
    /// Returns the updated copy and the number of changes that were applied.
    fn apply_batch(
        &self,
        mut copy: DryRun,
        changes: &[Change],
        log: &Dispatch,
    ) -> Result<(DryRun, usize), Refusal> {
        let inspect = |work| self.inspect(work);
        let count = dispatcher::with_default(log, || copy.advance(changes, &inspect))?;
        Ok((copy, count))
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
