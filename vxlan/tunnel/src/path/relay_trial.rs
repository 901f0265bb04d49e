//! The search for a faster relay while the current one works.
//!
//! A relay that is close to this node may be far from the peer, so one alternative at a time is
//! probed end to end. Relays are compared by their fastest round trip, because the traffic itself
//! adds queueing delay at the relay in use.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use weft_model::NodeId;

use super::candidate::{ACTIVE_PROBE_INTERVAL, PathCandidate, Source};
use super::relay::Offer;
use super::route::Via;

/// The trials of alternative relays to one peer.
#[derive(Debug, Default)]
pub(super) struct RelayTrials {
    /// The relay in use at the last step.
    current: Option<Via>,
    /// The relay that was in use until it failed. It is the first to be tried once it is available
    /// again.
    failed: Option<Via>,
    /// The relays that have already been tested. The set is cleared once every promising relay is
    /// in it.
    tried: BTreeSet<NodeId>,
    /// The fastest round trip through the current relay in each recent interval, newest first.
    recent_rtts: VecDeque<Duration>,
    next: Option<Instant>,
    trial: Option<Trial>,
}

/// The trial of one relay: a series of `PROBES` probes, each sent after the reply to the previous
/// one. A lost probe ends the trial without a result.
#[derive(Debug)]
struct Trial {
    candidate: PathCandidate,
    /// The fastest recent round trip through the current relay.
    rtt_to_beat: Duration,
    sent: u32,
    answered: u32,
}

impl RelayTrials {
    /// Advances the trials, and replaces `current` with a relay that has proved clearly faster.
    /// `send` sends a small probe and returns its id.
    pub(super) fn step(
        &mut self,
        now: Instant,
        current: &mut PathCandidate,
        offers: &BTreeMap<NodeId, Offer>,
        send: impl FnOnce(Via) -> u32,
    ) {
        // If the caller has switched to another relay, the previous relay has failed. Discard the
        // trial and the round-trip times, which were measured against that relay.
        if self.current != Some(current.via) {
            self.failed = self.current.replace(current.via);
            self.trial = None;
            self.recent_rtts.clear();
        }

        // Start one trial per `INTERVAL`. It replaces any trial that has stalled on a lost probe.
        let next_trial = *self.next.get_or_insert(now + INTERVAL);
        if now >= next_trial {
            self.next = Some(now + INTERVAL);
            self.trial = self.start(now, current, offers);
        }

        // Conclude a complete trial, or else send its next probe once the last one is answered.
        if let Some(mut trial) = self.trial.take_if(|trial| trial.answered == PROBES) {
            if let Some(rtt) = trial.candidate.take_fastest_rtt()
                && is_clearly_faster(rtt, trial.rtt_to_beat)
            {
                self.current = Some(trial.candidate.via);
                self.recent_rtts = VecDeque::from([rtt]);
                *current = trial.candidate;
            }
        } else if let Some(trial) = &mut self.trial
            && trial.answered == trial.sent
        {
            trial.sent += 1;
            trial.candidate.track_probe(now, send(trial.candidate.via));
        }
    }

    /// Applies a probe reply. Returns whether `id` belongs to the trial.
    pub(super) fn reply(&mut self, now: Instant, id: u32) -> bool {
        let Some(trial) = &mut self.trial else { return false };
        let is_known = trial.candidate.reply(now, id, ACTIVE_PROBE_INTERVAL);
        trial.answered += u32::from(is_known);
        is_known
    }

    /// Chooses the next relay to test and returns its trial. Only *promising* relays are tested:
    /// those for which the round trip from this node to the relay alone is clearly faster than the
    /// current path. If the relay that failed last is promising again, it goes first. Otherwise the
    /// promising relays take turns, nearest first.
    ///
    /// Returns `None` if no relay qualifies, or if the current one has no new measurement.
    fn start(
        &mut self,
        now: Instant,
        current: &mut PathCandidate,
        offers: &BTreeMap<NodeId, Offer>,
    ) -> Option<Trial> {
        self.recent_rtts.push_front(current.take_fastest_rtt()?);
        self.recent_rtts.truncate(REMEMBERED_INTERVALS);
        let rtt_to_beat = *self.recent_rtts.iter().min()?;

        let promising: Vec<NodeId> = offers
            .iter()
            .filter(|(_, offer)| offer.rtt.is_some_and(|rtt| is_clearly_faster(rtt, rtt_to_beat)))
            .map(|(&relay, _)| relay)
            .filter(|&relay| Via::Relay(relay) != current.via)
            .collect();
        if promising.iter().all(|relay| self.tried.contains(relay)) {
            self.tried.clear();
        }

        let recovered = promising.iter().find(|&&relay| self.failed == Some(Via::Relay(relay)));
        let relay = if let Some(&relay) = recovered {
            self.failed = None;
            relay
        } else {
            let untried = promising.iter().filter(|relay| !self.tried.contains(relay));
            *untried.min_by_key(|relay| offers[relay].rtt)?
        };
        self.tried.insert(relay);

        let candidate = PathCandidate::new(now, Via::Relay(relay), Source::Relay);
        Some(Trial { candidate, rtt_to_beat, sent: 0, answered: 0 })
    }
}

/// Returns whether `rtt` is lower than `current` by at least a quarter and at least `MIN_GAIN`. The
/// margin keeps jitter from moving the route back and forth.
fn is_clearly_faster(rtt: Duration, current: Duration) -> bool {
    rtt + MIN_GAIN.max(current / 4) <= current
}

const INTERVAL: Duration = Duration::from_mins(1);
/// The number of intervals over which the current relay's fastest round trip is kept. A single
/// interval is not enough, because a long transfer can keep the relay's queues full for all of it.
const REMEMBERED_INTERVALS: usize = 10;
const PROBES: u32 = 3;
const MIN_GAIN: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_moves_the_route_only_after_ten_minutes() {
        let idle_rtt = Duration::from_millis(40);
        let loaded_rtt = Duration::from_millis(200);
        let busy = NodeId::from([1; 16]);
        let idle = NodeId::from([2; 16]);
        let offers = BTreeMap::from([(idle, Offer { packet: 1400, rtt: Some(idle_rtt / 2) })]);

        let start = Instant::now();
        let mut current = PathCandidate::new(start, Via::Relay(busy), Source::Relay);
        let mut trials = RelayTrials::default();

        // Both relays are equally far away. A transfer starts after the first minute.
        for minute in 0..=11 {
            let mut now = start + INTERVAL * minute;
            let rtt = if minute <= 1 { idle_rtt } else { loaded_rtt };
            current.track_probe(now, 0);
            now += rtt;
            assert!(current.reply(now, 0, ACTIVE_PROBE_INTERVAL));

            for id in 0..=PROBES {
                trials.step(now, &mut current, &offers, |_| id);
                now += idle_rtt;
                trials.reply(now, id);
            }

            let expected = if minute <= 10 { busy } else { idle };
            assert_eq!(current.via, Via::Relay(expected), "minute {minute}");
        }
    }
}
