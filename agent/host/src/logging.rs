//! Sends the agent's log to the systemd journal or to standard error.

mod journal;

use std::io::IsTerminal as _;

use tracing_subscriber::{EnvFilter, layer::SubscriberExt as _, util::SubscriberInitExt as _};

use self::journal::Journal;

/// Installs the global logger. `WEFT_LOG` sets the filter.
pub fn start() {
    // Filters that were written for 0.4.0 name the crate that the daemon was part of.
    let text = std::env::var("WEFT_LOG").map(|text| text.replace("weft_agent", "weft_daemon"));
    let filter = text.ok().and_then(|text| EnvFilter::try_new(text).ok());
    let filter = filter.unwrap_or_else(|| EnvFilter::new("info"));
    let journal = Journal::behind_stderr();
    let text = journal.is_none().then(|| {
        let stderr = std::io::stderr;
        tracing_subscriber::fmt::layer().with_writer(stderr).with_ansi(stderr().is_terminal())
    });
    tracing_subscriber::registry().with(filter).with(journal).with(text).init();
}
