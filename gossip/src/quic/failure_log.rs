use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    directory::evict_if_full,
    refusal::{Failure, FailureReason},
};

/// Rate-limits the logging of connection failures, because any host that can reach the port can
/// cause them without a certificate.
#[derive(Debug, Default)]
pub(super) struct FailureLog {
    last: BTreeMap<(IpAddr, FailureReason), Instant>,
    minute: Option<Minute>,
}

#[derive(Clone, Copy, Debug)]
struct Minute {
    begin: Instant,
    lines: u32,
}

/// The way in which one connection failure is logged.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Line {
    Full,
    /// Log a single notice that further failures are suppressed for the rest of the minute.
    Last,
    Debug,
}

impl FailureLog {
    /// Logs a failed connection with `address`. Logs at debug level if the peer is still
    /// `connected` through another connection.
    pub(super) fn log(&mut self, address: SocketAddr, failure: &Failure, connected: bool) {
        let line = if connected {
            Line::Debug
        } else {
            self.classify(address.ip(), failure.reason, Instant::now())
        };
        match line {
            Line::Full => tracing::warn!(%address, reason = %failure, "peer connection failed"),
            Line::Last => tracing::warn!(
                lines = MAX_LINES_PER_MINUTE,
                "too many connection failures, suppressing further warnings for up to a \
                 minute: run `weft status` for details"
            ),
            Line::Debug => tracing::debug!(%address, reason = %failure, "peer connection failed"),
        }
    }

    /// Decides how to log a failure. Each address and reason gets one warning per minute, up to
    /// `MAX_LINES_PER_MINUTE` warnings in total.
    fn classify(&mut self, ip: IpAddr, reason: FailureReason, now: Instant) -> Line {
        let is_recent = |at: &Instant| now.duration_since(*at) < MINUTE;
        if self.last.get(&(ip, reason)).is_some_and(is_recent) {
            return Line::Debug;
        }

        let minute = self.minute.filter(|minute| is_recent(&minute.begin));
        let mut minute = minute.unwrap_or(Minute { begin: now, lines: 0 });
        minute.lines = minute.lines.saturating_add(1);
        self.minute = Some(minute);
        if minute.lines > MAX_LINES_PER_MINUTE {
            return if minute.lines == MAX_LINES_PER_MINUTE + 1 { Line::Last } else { Line::Debug };
        }

        evict_if_full(&mut self.last, |at| *at);
        self.last.insert((ip, reason), now);
        Line::Full
    }
}

const MINUTE: Duration = Duration::from_mins(1);
const MAX_LINES_PER_MINUTE: u32 = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_log_limits_per_address_and_total() {
        let (mut log, start) = (FailureLog::default(), Instant::now());
        let mut classify = |n: u8, reason, after| {
            log.classify([10, 0, 0, n].into(), reason, start + Duration::from_secs(after))
        };
        assert_eq!(classify(1, FailureReason::Protocol, 0), Line::Full);
        assert_eq!(classify(1, FailureReason::Protocol, 59), Line::Debug);
        assert_eq!(classify(1, FailureReason::Timeout, 59), Line::Full);
        assert_eq!(classify(1, FailureReason::Protocol, 60), Line::Full);
        let lines: Vec<_> = (2..100).map(|n| classify(n, FailureReason::Protocol, 61)).collect();
        assert_eq!(lines.iter().filter(|line| **line == Line::Full).count(), 19);
        assert_eq!(lines.iter().filter(|line| **line == Line::Last).count(), 1);
        assert_eq!(classify(200, FailureReason::Protocol, 121), Line::Full);
    }
}
