//! The event log that is printed when a seed is replayed.

use std::{collections::VecDeque, fmt, time::Duration};

/// A human-readable event log. It is enabled only to replay a seed, because formatting would
/// dominate the run time.
#[derive(Debug)]
pub(crate) struct Log {
    lines: Option<VecDeque<String>>,
}

impl Log {
    pub(crate) fn new(enabled: bool) -> Self {
        Self { lines: enabled.then(VecDeque::new) }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.lines.is_some()
    }

    pub(crate) fn write(&mut self, now: Duration, text: fmt::Arguments<'_>) {
        let Some(lines) = &mut self.lines else { return };
        if lines.len() == MAX_LINES {
            lines.pop_front();
        }
        lines.push_back(format!("{:>9.3}  {text}", now.as_secs_f64()));
    }

    pub(crate) fn text(&self) -> String {
        self.lines.iter().flatten().map(|line| format!("{line}\n")).collect()
    }
}

/// Maximum number of log lines, enough for the last few minutes of a small cluster.
const MAX_LINES: usize = 20_000;

/// Logs an event for a host if the log is enabled.
macro_rules! note {
    ($world:expr, $host:expr, $($text:tt)+) => {
        if $world.log.is_enabled() {
            let now = $world.now;
            $world.log.write(now, format_args!("n{}  {}", $host, format_args!($($text)+)));
        }
    };
}
pub(crate) use note;
