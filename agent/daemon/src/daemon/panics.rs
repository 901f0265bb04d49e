//! Ends the agent when one of its tasks or threads panics.
//!
//! Otherwise the agent would keep answering the watchdog while part of it no longer worked. A
//! restart is cheap, because kernel state outlives the agent.

use std::{panic, process, thread};

/// The exit code of a Rust program whose main thread panics.
const EXIT_CODE: i32 = 101;

/// Makes every panic outside [`weft_model::recover`] exit the process.
pub(super) fn exit_on_panic() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        print(info);
        if !weft_model::is_recovering() {
            tracing::error!(panic = %info, "exiting after an internal error; please report this bug");
            process::exit(EXIT_CODE);
        }
    }));
}

/// Makes every later panic block its thread instead of exiting the process. Call this before the
/// agent restarts itself with `exec`.
///
/// Linux refuses to create threads while an `exec` is in progress, so code that spawns a thread
/// then panics. If that panic exited the process, the restart would fail.
pub(super) fn block_on_panic() {
    panic::set_hook(Box::new(|_| {
        loop {
            thread::park();
        }
    }));
}

#[cfg(test)]
mod tests {
    use std::{
        env,
        process::Command,
        sync::mpsc::{self, RecvTimeoutError},
        time::Duration,
    };

    use tokio_util::task::TaskTracker;

    use super::*;

    /// Set in the child process that a test starts, because the hook applies to a whole process.
    const CHILD: &str = "WEFT_PANICS_CHILD";

    /// Runs `task` on the runtime of a child process that has the hook. Returns the exit code.
    fn exit_code(test: &str, task: fn()) -> Option<i32> {
        if env::var_os(CHILD).is_some() {
            exit_on_panic();
            let runtime = tokio::runtime::Runtime::new().unwrap();
            let task = TaskTracker::new().spawn_on(async move { task() }, runtime.handle());
            let _ = runtime.block_on(task);
            process::exit(42);
        }
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["--exact", &format!("daemon::panics::tests::{test}")]).env(CHILD, "1");
        let output = child.output().unwrap();
        // A failed test also exits with 101, but prints a summary first.
        assert!(!String::from_utf8_lossy(&output.stdout).contains("test result"), "{output:?}");
        output.status.code()
    }

    #[test]
    fn panicked_task_ends_the_process() {
        assert_eq!(exit_code("panicked_task_ends_the_process", || panic!("bug")), Some(EXIT_CODE));
    }

    #[test]
    fn panic_before_exec_keeps_the_process() {
        let task = || {
            block_on_panic();
            let (running, ended) = mpsc::channel::<()>();
            thread::spawn(move || panic!("no thread for {running:?}"));
            if ended.recv_timeout(Duration::from_millis(200)) != Err(RecvTimeoutError::Timeout) {
                process::exit(1);
            }
        };
        assert_eq!(exit_code("panic_before_exec_keeps_the_process", task), Some(42));
    }

    #[test]
    fn recovered_panic_keeps_the_process() {
        let task = || assert_eq!(weft_model::recover(|| panic!("bug")), Err::<(), _>("bug".into()));
        assert_eq!(exit_code("recovered_panic_keeps_the_process", task), Some(42));
    }
}
