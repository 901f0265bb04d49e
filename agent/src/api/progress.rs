//! Shows on a terminal that a command waits, and for how long already.

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use tokio::time::{self, Instant};

const SECOND: Duration = Duration::from_secs(1);

/// Does `work`; if that takes longer than a second, says `what` it is meanwhile. Nothing is left of that.
pub(crate) async fn show<T>(what: &str, work: impl Future<Output = T>) -> T {
    let mut terminal = io::stderr();
    if !terminal.is_terminal() {
        return work.await;
    }
    tokio::pin!(work);
    let begun = Instant::now();
    let mut seconds = time::interval_at(begun + SECOND, SECOND);
    let mut shown = false;
    loop {
        // A terminal that has gone is no reason to stop.
        let _ = tokio::select! {
            done = &mut work => {
                if shown {
                    let _ = write!(terminal, "\r\x1b[K");
                }
                return done;
            }
            _ = seconds.tick() => write!(terminal, "\r{what}: {} s ", begun.elapsed().as_secs()),
        };
        shown = true;
    }
}
