//! Marks code that recovers from its own panics. The agent exits on any other panic.

use std::{
    cell::Cell,
    panic::{AssertUnwindSafe, catch_unwind},
};

thread_local! {
    static RECOVERS: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work`, and returns the panic message if it panics.
///
/// The caller must discard or rebuild all state that `work` can modify, and report the failure.
pub fn recover<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    let outer = RECOVERS.replace(true);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    RECOVERS.set(outer);
    outcome.map_err(|panic| match panic.downcast::<String>() {
        Ok(message) => *message,
        Err(panic) => panic.downcast_ref::<&str>().copied().unwrap_or("no message").to_owned(),
    })
}

/// Returns whether the calling thread is inside [`recover`].
pub fn is_recovering() -> bool {
    RECOVERS.get()
}
