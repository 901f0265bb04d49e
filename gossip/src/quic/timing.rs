use std::time::Duration;

/// Timeouts and intervals of the QUIC transport.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Time without a completed handshake after which the next dial attempt starts. The handshake
    /// takes two round trips, so a slow attempt continues in the background.
    pub dial: Duration,
    /// Maximum backoff between dial attempts while messages are queued.
    pub retry: Duration,
    /// Maximum backoff after a rejection, which usually needs operator action to resolve.
    pub retry_refused: Duration,
    /// QUIC keep-alive interval. Must be below the NAT mapping timeout, which is assumed to be at
    /// least 30 seconds (see RFC 4787 §4.3). Failure detection relies on gossip instead, which is
    /// cheaper in a large cluster.
    pub keep_alive: Duration,
    /// Time after which a connection with unacknowledged data is considered lost.
    pub silence: Duration,
    /// Round-trip time assumed before the first measurement. The first retransmission follows after
    /// about three times this value.
    pub initial_rtt: Duration,
    /// Time without messages after which a connection is closed. Also limits how long an
    /// unreachable peer is dialled after the last send.
    pub idle: Duration,
    /// Grace period for in-flight data before the losing connection of a simultaneous dial is
    /// closed.
    pub linger: Duration,
    /// Age at which the dialling side replaces a connection, which rotates the keys exported from
    /// it. Jitter shortens the age by up to a quarter to spread out the handshakes.
    pub session_age: Duration,
    /// Time for which a replaced connection stays open, so that in-flight packets encrypted with
    /// its keys can still be decrypted.
    pub overlap: Duration,
    /// Maximum backoff between dial attempts while another connection works. Applies to upgrading a
    /// relayed connection to a direct one, and to replacing an old connection.
    pub retry_direct: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            dial: Duration::from_secs(1),
            retry: Duration::from_millis(500),
            retry_refused: Duration::from_secs(2),
            keep_alive: Duration::from_secs(15),
            silence: Duration::from_secs(4),
            initial_rtt: Duration::from_millis(30),
            // With 500 peers, gossip contacts each peer about every 40 s, so connections stay open.
            idle: Duration::from_mins(5),
            linger: Duration::from_secs(1),
            session_age: Duration::from_hours(1),
            overlap: Duration::from_secs(30),
            retry_direct: Duration::from_secs(15),
        }
    }
}

impl Timing {
    /// Returns the QUIC idle timeout, which closes a connection on which no packet arrives.
    pub(super) fn idle_timeout(&self) -> Duration {
        4 * self.keep_alive
    }

    /// Returns the age at which to replace a connection that expires in `remaining`. `jitter` is a
    /// random number from 0 to 1.
    ///
    /// The age is at most two thirds of `remaining`. If the replacement still has the old
    /// certificate, that leaves time to replace it again after a renewal.
    pub(super) fn replace_after(&self, remaining: time::Duration, jitter: f64) -> Duration {
        let remaining = Duration::try_from(remaining).unwrap_or_default();
        let longest = self.session_age.min(remaining * 2 / 3).max(MIN_SESSION_AGE);
        longest.mul_f64(0.75 + 0.25 * jitter.clamp(0.0, 1.0))
    }
}

/// Exponential backoff that doubles from [`INITIAL_BACKOFF`] up to a limit. Jitter shortens each
/// delay by up to half, so that peers do not all redial a returning node at once.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BackOff {
    attempts: u32,
}

impl BackOff {
    /// Returns the next delay. `jitter` is a random number from 0 to 1.
    pub(super) fn next(&mut self, limit: Duration, jitter: f64) -> Duration {
        let full = INITIAL_BACKOFF.saturating_mul(1 << self.attempts.min(16)).min(limit);
        self.attempts = self.attempts.saturating_add(1);
        full.mul_f64(0.5 + 0.5 * jitter.clamp(0.0, 1.0))
    }

    pub(super) fn reset(&mut self) {
        self.attempts = 0;
    }
}

/// The longest round-trip time that timeouts allow for. weft supports paths of up to 2 s, and the
/// rest is a margin.
pub(super) const MAX_RTT: Duration = Duration::from_secs(3);
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MIN_SESSION_AGE: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_is_replaced_after_45_to_60_minutes() {
        let timing = Timing::default();
        let minutes = |jitter| timing.replace_after(time::Duration::days(9), jitter).as_secs() / 60;
        assert_eq!([0.0, 0.5, 1.0].map(minutes), [45, 52, 60]);
    }

    #[test]
    fn session_is_replaced_before_certificate_expiry() {
        let timing = Timing::default();
        let mut remaining = time::Duration::minutes(30);
        let mut attempts = 0;
        while remaining > time::Duration::SECOND {
            let replace_after = timing.replace_after(remaining, 1.0);
            assert!(replace_after < remaining);
            remaining -= replace_after;
            attempts += 1;
        }
        assert_eq!(attempts, 7);
        assert_eq!(timing.replace_after(time::Duration::MINUTE * -1, 1.0), MIN_SESSION_AGE);
    }

    #[test]
    fn backoff_doubles_to_limit_and_resets() {
        let mut back_off = BackOff::default();
        let limit = Duration::from_millis(500);
        let waits: Vec<_> = (0..6).map(|_| back_off.next(limit, 1.0).as_millis()).collect();
        assert_eq!(waits, [50, 100, 200, 400, 500, 500]);
        back_off.reset();
        assert_eq!(back_off.next(limit, 0.0), Duration::from_millis(25));
    }
}
