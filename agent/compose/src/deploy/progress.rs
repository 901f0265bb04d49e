//! Reports each step as it begins, and names it if it fails.

use std::{
    fmt,
    io::{self, Write as _},
    sync::mpsc::{self, RecvTimeoutError, Sender},
    thread,
    time::{Duration, Instant},
};

use weft_terminal::{escape, output};

use super::plan::size::size;

/// The time for which an observation prints nothing.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The unit tests simulate thousands of deployments, and their harness cannot capture this output.
const IS_SILENT: bool = cfg!(test);

pub(crate) fn report(host: &str, text: &str) {
    if !IS_SILENT {
        // Ignore write errors: a closed terminal must not interrupt a move.
        let _ = writeln!(io::stderr(), "{host}: {}", escape::line(text));
    }
}

/// Prints a message about the whole deployment.
pub(crate) fn note(text: impl fmt::Display) {
    if !IS_SILENT {
        output::report(text);
    }
}

pub(crate) fn warn(text: impl fmt::Display) {
    if !IS_SILENT {
        output::warn(text);
    }
}

pub(crate) fn failed(host: &str, activity: &str) -> String {
    format!("failed on {host} while {activity}")
}

/// Returns a function that reports the bytes of a copy from time to time.
pub(crate) fn meter(host: String, total_bytes: u64) -> impl FnMut(u64) {
    let mut reported_at = Instant::now();
    move |bytes| {
        if reported_at.elapsed() >= REPORT_INTERVAL {
            reported_at = Instant::now();
            report(
                &host,
                &format!("received {} of about {}", size(bytes), size(total_bytes.max(bytes))),
            );
        }
    }
}

/// Reports the activities of a command's observation, once that has lasted long enough to notice.
pub(crate) struct Activities(Sender<String>);

impl Activities {
    pub(crate) fn start() -> Self {
        let (sender, activities) = mpsc::channel::<String>();
        thread::spawn(move || {
            let quiet_until = Instant::now() + QUIET_PERIOD;
            let mut latest = None;
            loop {
                match activities.recv_timeout(quiet_until.saturating_duration_since(Instant::now()))
                {
                    Ok(activity) => latest = Some(activity),
                    Err(RecvTimeoutError::Timeout) => break,
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }

            for activity in latest.into_iter().chain(activities) {
                report("planning", &activity);
            }
        });
        Self(sender)
    }

    /// `activity` reads like "comparing the files".
    pub(crate) fn begin(&self, activity: impl Into<String>) {
        // The thread receives for as long as the sender exists.
        let _ = self.0.send(activity.into());
    }
}
