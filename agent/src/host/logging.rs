//! Where the agent's log goes.

use std::io::IsTerminal as _;

use tracing_subscriber::{EnvFilter, layer::SubscriberExt as _, util::SubscriberInitExt as _};

/// Logs to the journal with priorities and fields where standard error leads there, else to standard
/// error.
pub fn start() {
    let filter = EnvFilter::try_from_env("WEFT_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    let journal = is_journal()
        .then(tracing_journald::layer)
        .and_then(Result::ok)
        .map(|journal| journal.with_field_prefix(None));
    let text = journal.is_none().then(|| {
        let stderr = std::io::stderr;
        tracing_subscriber::fmt::layer().with_writer(stderr).with_ansi(stderr().is_terminal())
    });
    tracing_subscriber::registry().with(filter).with(journal).with(text).init();
}

/// Whether standard error leads to the journal: systemd says its device and inode (`systemd.exec(5)`).
fn is_journal() -> bool {
    let own = nix::sys::stat::fstat(std::io::stderr());
    let said = std::env::var("JOURNAL_STREAM");
    said.is_ok_and(|said| own.is_ok_and(|own| said == format!("{}:{}", own.st_dev, own.st_ino)))
}
