//! Moves blocking work off the async worker thread.

use std::{any::Any, panic::resume_unwind};

use tokio::task::spawn_blocking;

/// Runs `work` on a thread that may block. The work continues if the caller is cancelled.
pub async fn off_worker<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> R {
    let result = run_boxed(Box::new(|| Box::new(work()))).await;
    *result.downcast().expect("the work returns an `R`")
}

/// Runs `work` on the blocking pool, and propagates its panic. The work is boxed so that tokio's
/// task code is compiled only once, instead of for each closure type.
async fn run_boxed(work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> Box<dyn Any + Send> {
    match spawn_blocking(work).await.map_err(|error| error.try_into_panic()) {
        Ok(result) => result,
        Err(Ok(panic)) => resume_unwind(panic),
        // Wait forever, because the runtime is shutting down and is about to drop the calling task.
        Err(Err(_)) => std::future::pending().await,
    }
}
