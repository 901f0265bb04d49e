//! Formats that the agent and the commands share.

use time::{OffsetDateTime, format_description::well_known::Rfc3339};
pub use weft_findings::lists::first_few;

/// Formats a time as RFC 3339, truncated to whole seconds.
pub fn rfc3339(time: OffsetDateTime) -> String {
    time.replace_nanosecond(0)
        .expect("zero nanoseconds is in range")
        .format(&Rfc3339)
        .expect("a UTC time can be formatted as RFC 3339")
}

/// Lists the first few of `names`.
pub fn first_names(names: &[String]) -> String {
    const SHOWN: usize = 5;
    first_few(names, SHOWN)
}
