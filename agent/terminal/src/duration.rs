//! Parsers for durations on the command line, such as `500ms`, `30s` or `1h30m`.

use std::time::Duration;

use weft_api::types::FLOW_HISTORY;
use weft_control::syntax::duration_up_to as up_to;
pub use weft_control::syntax::milliseconds;

const HOUR: Duration = Duration::from_hours(1);
const MAX_TOKEN_TTL: Duration = Duration::from_hours(30 * 24);

/// Parses a timeout of at most one hour.
pub fn parse(text: &str) -> Result<Duration, String> {
    up_to(HOUR, text)
}

/// Parses the lifetime of a join token: whole seconds, from one second to 30 days.
pub fn token_ttl(text: &str) -> Result<Duration, String> {
    let ttl = up_to(MAX_TOKEN_TTL, text)?;
    if ttl.is_zero() || ttl.subsec_millis() != 0 {
        return Err("expected a whole number of seconds, at least 1s".into());
    }
    Ok(ttl)
}

/// Parses how far back to read observed flows, and returns it in seconds.
pub fn flow_period(text: &str) -> Result<u64, String> {
    up_to(FLOW_HISTORY, text).map(|period| period.as_secs())
}

/// Formats a duration in the largest unit that fits at least twice, rounded down. For example, 90
/// seconds are `90s`, and 150 seconds are `2m`.
pub fn rounded(seconds: u64) -> String {
    let units = [(86_400, 'd'), (3_600, 'h'), (60, 'm')];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2 * size).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / size)
}

/// Parses a duration into seconds, rounded up.
pub fn seconds(text: &str) -> Result<u32, String> {
    let milliseconds = milliseconds(text)?;
    let seconds = milliseconds.div_ceil(1_000);
    if milliseconds % 1_000 != 0 {
        super::output::warn(format_args!("{text} is rounded up to {seconds}s"));
    }
    Ok(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_converted() {
        for (text, expected) in [
            ("0", 0),
            ("0s", 0),
            ("500ms", 500),
            ("+30s", 30_000),
            ("007s", 7_000),
            ("2m", 120_000),
            ("1h30m", 5_400_000),
            ("49d", 4_233_600_000),
        ] {
            assert_eq!(milliseconds(text), Ok(expected), "{text}");
        }
        assert_eq!(seconds("1ms"), Ok(1));
    }

    #[test]
    fn malformed_durations_are_rejected() {
        for bad in ["", "5", "s", "-1s", "1us", "1é", "99999999999999999999s"] {
            assert!(milliseconds(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn each_parser_enforces_its_range() {
        assert_eq!(parse("60m"), Ok(HOUR));
        assert!(parse("61m").is_err());
        assert!(milliseconds("50d").is_err());
        assert_eq!(token_ttl("30d"), Ok(MAX_TOKEN_TTL));
        for bad in ["0s", "1500ms", "31d"] {
            assert!(token_ttl(bad).is_err(), "{bad}");
        }
    }
}
