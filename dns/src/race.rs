//! Schedules staggered attempts across upstream servers and selects the reply. The caller supplies
//! the time and performs the I/O.
//!
//! The servers are queried in order of preference, and the next one is added whenever an attempt
//! fails or is slow. The first positive answer wins. A negative answer is held back while a more
//! preferred server may still reply, because only that server may know a private name.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tokio::time::Instant;
use weft_zone::is_denial;

use crate::message::is_failure;

/// The state of one query to a list of upstream servers. A rank is an index into that list.
#[derive(Debug)]
pub(crate) struct Race {
    started: Instant,
    deadline: Instant,
    /// The time after which a negative answer no longer waits for unresponsive servers.
    grace: Instant,
    /// Whether each server was recently unresponsive, by rank.
    unresponsive: Vec<bool>,
    /// The indexes of the servers that are still to be queried, with the next one last.
    upcoming: Vec<usize>,
    next_start: Instant,
    /// Number of attempts for each server that has neither replied nor failed yet.
    open: BTreeMap<usize, usize>,
    /// The timeout and rank of each outstanding attempt, earliest first.
    expected: VecDeque<(Instant, usize)>,
    /// Whether each server has replied or failed, by rank.
    settled: Vec<bool>,
    answer: Option<Vec<u8>>,
    /// The negative answer from the most preferred server that has sent one, with that server's
    /// index.
    denial: Option<(usize, Vec<u8>)>,
    failure: Option<Vec<u8>>,
}

impl Race {
    /// Starts a race that queries each server up to `rounds` times. `unresponsive` has one flag for
    /// each server, in order of rank. After `grace`, a negative answer no longer waits for the
    /// unresponsive ones.
    pub(crate) fn new(
        now: Instant,
        deadline: Instant,
        grace: Duration,
        unresponsive: Vec<bool>,
        rounds: usize,
    ) -> Self {
        // Store the ranks in reverse order, so that the next one can be popped from the end.
        let upcoming = (0..rounds).flat_map(|_| 0..unresponsive.len()).rev().collect();
        Self {
            started: now,
            deadline,
            grace: now + grace,
            upcoming,
            next_start: now,
            open: BTreeMap::new(),
            expected: VecDeque::new(),
            settled: vec![false; unresponsive.len()],
            unresponsive,
            answer: None,
            denial: None,
            failure: None,
        }
    }

    /// Returns the rank of the server to query now, if an attempt is due.
    ///
    /// The next attempt is due after `interval`, or immediately if this server was recently
    /// unresponsive.
    pub(crate) fn next(&mut self, now: Instant, interval: Duration) -> Option<usize> {
        // Skip the servers that have already replied or failed.
        let settled = &self.settled;
        while self.upcoming.pop_if(|rank| settled[*rank]).is_some() {}
        if now < self.next_start || self.is_over(now) {
            return None;
        }

        let rank = self.upcoming.pop()?;
        let is_first_time = !self.open.contains_key(&rank);
        *self.open.entry(rank).or_default() += 1;
        self.expected.push_back((now + interval, rank));

        // A server that was recently unresponsive will probably time out again, so do not let it
        // delay the first attempt at another server.
        let at_once = is_first_time && self.unresponsive[rank] && self.has_untried_server();
        self.next_start = if at_once { now } else { now + interval };
        Some(rank)
    }

    /// Returns the rank of a server whose attempt has timed out. Each attempt is reported once.
    pub(crate) fn overdue(&mut self, now: Instant) -> Option<usize> {
        let &(timeout, rank) = self.expected.front()?;
        if now < timeout {
            return None;
        }
        self.expected.pop_front();
        Some(rank)
    }

    /// Records a server's reply, or `None` if the attempt failed with an I/O error.
    pub(crate) fn settle(&mut self, rank: usize, reply: Option<Vec<u8>>) {
        self.open.remove(&rank);
        self.expected.retain(|(_, other)| *other != rank);
        self.settled[rank] = true;

        // After a failure, move `next_start` into the past, so that the next server is due at once.
        match reply {
            None => self.next_start = self.started,
            Some(reply) if is_failure(&reply) => {
                self.failure.get_or_insert(reply);
                self.next_start = self.started;
            }
            Some(reply) if is_denial(&reply) => {
                if self.denial.as_ref().is_none_or(|(known, _)| rank < *known) {
                    self.denial = Some((rank, reply));
                }
            }
            Some(reply) => self.answer = Some(reply),
        }
    }

    /// Returns the time of the next timer event, or `None` if no server is left to reply.
    pub(crate) fn wake(&self) -> Option<Instant> {
        let has_upcoming = !self.upcoming.is_empty();
        if self.open.is_empty() && !has_upcoming {
            return None;
        }

        let mut earliest = self.deadline;
        if has_upcoming {
            earliest = earliest.min(self.next_start);
        }
        if self.denial.is_some() && self.only_unresponsive_remain() {
            earliest = earliest.min(self.grace);
        }
        if let Some((timeout, _)) = self.expected.front() {
            earliest = earliest.min(*timeout);
        }
        Some(earliest)
    }

    /// Returns whether the result is final, so that no outstanding reply can change it.
    pub(crate) fn is_over(&self, now: Instant) -> bool {
        if now >= self.deadline || self.answer.is_some() {
            return true;
        }

        // Accept a negative answer once every more preferred server has finished, or is
        // unresponsive and has used up its grace period.
        let Some((denial_rank, _)) = &self.denial else { return false };
        let mut preferred = self.open.range(..denial_rank);
        preferred.all(|(rank, _)| self.unresponsive[*rank] && now >= self.grace)
    }

    /// Returns the best reply: an answer, otherwise a negative answer, otherwise an error response.
    /// Returns `None` if no server has replied.
    pub(crate) fn into_reply(self) -> Option<Vec<u8>> {
        self.answer.or_else(|| self.denial.map(|(_, reply)| reply)).or(self.failure)
    }

    /// Returns whether an upcoming server has no attempt outstanding.
    fn has_untried_server(&self) -> bool {
        self.upcoming.iter().any(|rank| !self.open.contains_key(rank))
    }

    fn only_unresponsive_remain(&self) -> bool {
        self.open.keys().all(|rank| self.unresponsive[*rank])
    }
}

#[cfg(test)]
mod tests {
    use domain::base::{Message, MessageBuilder, iana::Rcode};

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(1500);

    fn reply(rcode: Rcode) -> Option<Vec<u8>> {
        let query = MessageBuilder::new_vec().question().finish();
        let query = Message::from_octets(query).ok()?;
        Some(MessageBuilder::new_vec().start_answer(&query, rcode).ok()?.finish())
    }

    fn race(unresponsive: &[bool]) -> (Race, Instant) {
        let now = Instant::now();
        let (deadline, grace) = (now + 3 * INTERVAL, Duration::from_millis(500));
        (Race::new(now, deadline, grace, unresponsive.to_vec(), 2), now)
    }

    #[test]
    fn negative_answer_waits_for_preferred_server() {
        let (mut race, now) = race_with_slow_first_server(false);
        assert!(!race.is_over(now + INTERVAL + INTERVAL));
        race.settle(0, reply(Rcode::SERVFAIL));
        assert!(race.is_over(now + INTERVAL));
        assert_eq!(race.into_reply(), reply(Rcode::NXDOMAIN));

        let (race, now) = race_with_slow_first_server(true);
        assert!(!race.is_over(now + Duration::from_millis(499)));
        assert!(race.is_over(now + Duration::from_millis(500)));
    }

    /// Returns a race in which the first server has not replied and the second has returned
    /// NXDOMAIN.
    fn race_with_slow_first_server(is_unresponsive: bool) -> (Race, Instant) {
        let (mut race, now) = race(&[is_unresponsive, false]);
        assert_eq!(race.next(now, INTERVAL), Some(0));
        let second = if is_unresponsive { now } else { now + INTERVAL };
        assert_eq!(race.wake(), Some(second));
        assert_eq!(race.next(second, INTERVAL), Some(1));
        race.settle(1, reply(Rcode::NXDOMAIN));
        (race, now)
    }

    #[test]
    fn server_times_out_when_next_starts() {
        let (mut race, now) = race(&[false, false]);
        assert_eq!(race.next(now, INTERVAL), Some(0));
        let mut at = |now| (race.overdue(now), race.next(now, INTERVAL));
        assert_eq!(at(now + INTERVAL - Duration::from_nanos(1)), (None, None));
        assert_eq!(at(now + INTERVAL), (Some(0), Some(1)));
        race.settle(1, reply(Rcode::SERVFAIL));
        assert_eq!(
            race.overdue(now + 2 * INTERVAL),
            None,
            "server 0 was already reported and server 1 has replied"
        );
    }

    #[test]
    fn failure_starts_next_server_immediately() {
        let (mut race, now) = race(&[false, false]);
        assert_eq!(race.next(now, INTERVAL), Some(0));
        assert_eq!(race.next(now, INTERVAL), None);
        race.settle(0, reply(Rcode::REFUSED));
        assert_eq!(race.next(now, INTERVAL), Some(1));
        race.settle(1, None);
        assert_eq!(
            race.next(now + INTERVAL, INTERVAL),
            None,
            "a failed server should not be retried"
        );
        assert_eq!(race.wake(), None);
        assert_eq!(race.into_reply(), reply(Rcode::REFUSED));
    }
}
