//! A progress line on the terminal for commands that are waiting.

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use tokio::time::{self, Instant};

const SECOND: Duration = Duration::from_secs(1);

/// Awaits `work`. After one second, shows `what` and the elapsed time on the terminal, and erases
/// the line when `work` completes.
pub async fn show<T>(what: &str, work: impl Future<Output = T>) -> T {
    let mut terminal = io::stderr();
    if !terminal.is_terminal() {
        return work.await;
    }

    tokio::pin!(work);
    let started = Instant::now();
    let mut seconds = time::interval_at(started + SECOND, SECOND);
    let mut shown = false;
    loop {
        // Ignore write errors: a closed terminal must not abort the command.
        tokio::select! {
            output = &mut work => {
                if shown {
                    let _ = write!(terminal, "\r\x1b[K");
                }
                return output;
            }
            _ = seconds.tick() => {
                let _ = write!(terminal, "\r{what}: {} s ", started.elapsed().as_secs());
                shown = true;
            }
        }
    }
}
