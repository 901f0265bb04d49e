//! Tracks the queries that keep failing, so that the agent can report them.
//!
//! A failed query does not prove that the upstream server is down, because the servers of the
//! queried domain may be at fault. An outage is therefore reported only after a probe, which is a
//! query for an unrelated name, has failed as well. Probes are sent only after failed queries,
//! because a host whose containers use no external names needs no upstream server.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use crate::limiter::ClientKey;

/// The time for which a failure is reported after its last occurrence.
const WINDOW: Duration = Duration::from_mins(2);
/// The time for which upstream servers must keep failing before that is reported as an outage. It
/// is longer than the retries of one lookup.
const MIN_OUTAGE: Duration = Duration::from_secs(10);
/// The minimum time from the first failure to a probe, and between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// An error response that takes at least this long counts as a timeout, because a forwarder such as
/// Docker's reports the timeout of its own upstream server as SERVFAIL.
const SLOW: Duration = Duration::from_secs(2);

/// A reason why clients' queries fail. `name` is the first name that failed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum QueryFailure {
    /// Every recent query to these servers of the host has failed.
    HostServers { servers: Vec<SocketAddr>, name: String },
    /// Every recent query to a sandbox's own servers has failed.
    OwnServers { client: ClientKey, name: String },
    /// A client's queue of queries or connections has overflowed.
    Limit { client: ClientKey },
}

#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Cause {
    HostServers(Vec<SocketAddr>),
    OwnServers(ClientKey),
    Limit(ClientKey),
}

#[derive(Debug, Default)]
pub(crate) struct Failures(Mutex<BTreeMap<Cause, Streak>>);

/// A series of consecutive failures with the same cause.
#[derive(Debug)]
struct Streak {
    first: Instant,
    last: Instant,
    name: String,
    /// Whether the servers themselves may be down: a query has timed out, or queries for several
    /// domains have failed.
    suspects_servers: bool,
    next_probe: Instant,
    has_probe_failed: bool,
}

impl Failures {
    /// Records a query for `name` that has failed. `error_after` is the delay of an error response,
    /// or `None` if there was no response.
    pub(crate) fn record(
        &self,
        cause: Cause,
        name: &str,
        error_after: Option<Duration>,
        now: Instant,
    ) {
        // A slow error counts as a timeout. Timeouts, or failures for several domains, suggest that
        // the servers themselves are down.
        let timed_out = error_after.is_none_or(|delay| delay >= SLOW);
        let mut streaks = self.streaks();
        // Extend the current streak of failures, or start a new one if the last has expired.
        match streaks.get_mut(&cause) {
            Some(streak) if now - streak.last < WINDOW => {
                streak.last = now;
                let is_other_domain = domain(name).ne(domain(&streak.name));
                streak.suspects_servers |= timed_out || is_other_domain;
            }
            _ => {
                streaks.retain(|_, streak| now - streak.last < WINDOW);
                let streak = Streak {
                    first: now,
                    last: now,
                    name: name.to_owned(),
                    suspects_servers: timed_out,
                    next_probe: now + PROBE_INTERVAL,
                    has_probe_failed: false,
                };
                streaks.insert(cause, streak);
            }
        }
    }

    /// Returns whether the caller should probe the servers now. It then reports the outcome with
    /// [`clear`](Self::clear) or [`confirm`](Self::confirm).
    pub(crate) fn start_probe(&self, cause: &Cause, now: Instant) -> bool {
        let mut streaks = self.streaks();
        match streaks.get_mut(cause) {
            Some(streak) if streak.suspects_servers && streak.next_probe <= now => {
                streak.next_probe = now + PROBE_INTERVAL;
                true
            }
            _ => false,
        }
    }

    /// Records the failure of a probe that was sent at `started`. A probe from before the current
    /// streak is ignored.
    pub(crate) fn confirm(&self, cause: &Cause, started: Instant) {
        if let Some(streak) = self.streaks().get_mut(cause) {
            streak.has_probe_failed |= streak.first <= started;
        }
    }

    /// Ends the streak of `cause` after a successful query. Also drops the streaks of servers that
    /// are no longer configured.
    pub(crate) fn clear(&self, cause: &Cause, is_configured: impl Fn(&SocketAddr) -> bool) {
        self.streaks().retain(|known, _| match known {
            _ if known == cause => false,
            Cause::HostServers(servers) => servers.iter().all(&is_configured),
            Cause::OwnServers(_) | Cause::Limit(_) => true,
        });
    }

    /// Returns the recent failures to report. Servers are reported only if they have failed for
    /// `MIN_OUTAGE` and a probe has confirmed it.
    pub(crate) fn current(&self, now: Instant) -> Vec<QueryFailure> {
        let mut failures = Vec::new();
        for (cause, streak) in self.streaks().iter() {
            if now - streak.last >= WINDOW {
                continue;
            }

            let name = streak.name.clone();
            let is_outage = streak.has_probe_failed && streak.last - streak.first >= MIN_OUTAGE;
            failures.push(match cause.clone() {
                Cause::Limit(client) => QueryFailure::Limit { client },
                Cause::HostServers(_) | Cause::OwnServers(_) if !is_outage => continue,
                Cause::HostServers(servers) => QueryFailure::HostServers { servers, name },
                Cause::OwnServers(client) => QueryFailure::OwnServers { client, name },
            });
        }
        failures
    }

    fn streaks(&self) -> MutexGuard<'_, BTreeMap<Cause, Streak>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the last two labels of `name`.
fn domain(name: &str) -> impl Iterator<Item = &str> {
    name.rsplit('.').take(2)
}

#[cfg(test)]
mod tests {
    use weft_model::NetworkId;

    use super::*;

    #[test]
    fn only_lasting_failures_are_reported() {
        let (failures, start) = (Failures::default(), Instant::now());
        let cause = Cause::HostServers(vec![([192, 0, 2, 1], 53).into()]);
        for (why, seconds, is_failure, expected) in [
            ("first failure", 0, Some(true), 0),
            ("retry of the lookup", 5, Some(true), 0),
            ("outage", 10, Some(true), 1),
            ("success", 11, Some(false), 0),
            ("new streak", 12, Some(true), 0),
            ("second outage", 30, Some(true), 1),
            ("no further query", 149, None, 1),
            ("window has passed", 150, None, 0),
            ("failure long after", 151, Some(true), 0),
        ] {
            let now = start + Duration::from_secs(seconds);
            match is_failure {
                Some(true) => fail_with_probe(&failures, &cause, ("example.com", SLOW), now),
                Some(false) => failures.clear(&cause, |_| true),
                None => {}
            }
            assert_eq!(failures.current(now).len(), expected, "{why}");
        }
    }

    #[test]
    fn one_broken_domain_or_a_replaced_server_is_not_reported() {
        let (failures, start) = (Failures::default(), Instant::now());
        let [old, new] = [1, 2].map(|last| SocketAddr::from(([192, 0, 2, last], 53)));
        let fail = |name, now| {
            fail_with_probe(&failures, &Cause::HostServers(vec![old]), (name, Duration::ZERO), now);
            failures.current(now).len()
        };
        let later = start + MIN_OUTAGE;
        assert_eq!([fail("a.example.com", start), fail("b.example.com", later)], [0, 0]);
        assert_eq!(fail("example.org", later), 1);
        failures.clear(&Cause::HostServers(vec![new]), |server| *server == new);
        assert_eq!(failures.current(later), []);
    }

    #[test]
    fn outage_needs_a_failed_probe() {
        let (failures, start) = (Failures::default(), Instant::now());
        let cause = Cause::OwnServers((NetworkId::from([1; 16]), None));
        let at = |seconds| start + Duration::from_secs(seconds);
        let probes = [0, 2, 5, 6, 15].map(|second| {
            failures.record(cause.clone(), "hook.dead.example", None, at(second));
            failures.start_probe(&cause, at(second))
        });
        assert_eq!(probes, [false, false, true, false, true]);
        assert_eq!(failures.current(at(15)), []);
        failures.confirm(&cause, at(15));
        assert_eq!(failures.current(at(20)).len(), 1);
    }

    #[test]
    fn one_overflow_is_reported_for_a_while() {
        let (failures, now) = (Failures::default(), Instant::now());
        let client = (NetworkId::from([1; 16]), None);
        failures.record(Cause::Limit(client), "", None, now);
        assert_eq!(failures.current(now), [QueryFailure::Limit { client }]);
        assert_eq!(failures.current(now + WINDOW), []);
    }

    fn fail_with_probe(all: &Failures, cause: &Cause, query: (&str, Duration), now: Instant) {
        all.record(cause.clone(), query.0, Some(query.1), now);
        if all.start_probe(cause, now) {
            all.confirm(cause, now);
        }
    }
}
