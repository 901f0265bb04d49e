//! Queues the inspections of Docker containers, and reports those that keep failing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::{sync::Semaphore, time};
use weft_api::types::FindingId;
use weft_control::refusal::Refusal;
use weft_model::command;

use super::driver::Driver;
use crate::findings::{Found, Reporter, found};

/// The maximum number of concurrent container inspections.
const MAX_INSPECTIONS: usize = 64;

/// The delay before an inspection that failed is repeated.
const INSPECTION_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The queue of container inspections. At most one inspection per container is queued at a time.
#[derive(Clone)]
pub(super) struct Inspections {
    permits: Arc<Semaphore>,
    waiting: Arc<Mutex<BTreeSet<String>>>,
    /// The containers whose last inspection failed.
    failed: Arc<Mutex<BTreeMap<String, Reporter>>>,
}

impl Inspections {
    /// Returns `false` if an inspection of `container` is queued already.
    pub(super) fn enqueue(&self, container: &str) -> bool {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).insert(container.to_owned())
    }

    /// Runs a queued inspection, and repeats it for as long as it fails and Docker responds.
    pub(super) async fn run(&self, driver: &Driver, container: &str) {
        let failed = || self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let permit = self.permits.acquire().await;
            // From here on, a new event for this container queues another inspection.
            self.waiting.lock().unwrap_or_else(PoisonError::into_inner).remove(container);
            let outcome = driver.describe(container).await;
            drop(permit);
            // An unreachable daemon has its own finding, and its return causes a resync.
            let why = match outcome {
                Err(why) if driver.client.ping().await.is_ok() => why,
                Ok(()) | Err(_) => return drop(failed().remove(container)),
            };
            let previous = failed().remove(container);
            let reporter = driver.control.findings.reporter();
            // The first failure is usually that of a container that is exiting.
            match previous {
                Some(_) => reporter.set([stale_container(container, &why)]),
                None => {
                    tracing::warn!(%container, %why, "failed to update container names and labels")
                }
            }
            failed().insert(container.to_owned(), reporter);
            time::sleep(INSPECTION_RETRY_DELAY).await;
            if !self.enqueue(container) {
                return;
            }
        }
    }
}

fn stale_container(id: &str, why: &Refusal) -> Found {
    let id = id.get(..12).unwrap_or(id);
    found(
        FindingId::ContainerEngine,
        format!("container {id}"),
        format!("cannot apply the names, labels and health of Docker container {id}: {why}"),
        format!(
            "check that `{}` responds, or create the container again",
            command!("docker inspect {}", id)
        ),
    )
}

impl Default for Inspections {
    fn default() -> Self {
        let (waiting, failed) = Default::default();
        Self { permits: Arc::new(Semaphore::new(MAX_INSPECTIONS)), waiting, failed }
    }
}
