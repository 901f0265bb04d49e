//! Sends the agent's log to the systemd journal or to standard error.

use std::io::IsTerminal as _;

use tracing_subscriber::{EnvFilter, layer::SubscriberExt as _, util::SubscriberInitExt as _};

use super::journal::Journal;

/// Installs the global logger. `WEFT_LOG` sets the filter.
pub fn start() {
    let filter = EnvFilter::try_from_env("WEFT_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    let journal = Journal::behind_stderr();
    let text = journal.is_none().then(|| {
        let stderr = std::io::stderr;
        tracing_subscriber::fmt::layer().with_writer(stderr).with_ansi(stderr().is_terminal())
    });
    tracing_subscriber::registry().with(filter).with(journal).with(text).init();
}
