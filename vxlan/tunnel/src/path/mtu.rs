//! Path MTU discovery that distinguishes a size limit from packet loss.
//!
//! A lost probe does not prove that it was too large. A rate limiter that counts bytes also drops
//! large packets and passes small ones, just like a link with a small MTU. Probes are therefore
//! sent in rounds. A round consists of these probes, sent back to back:
//!
//! 1. A *liveness probe*, which is an ordinary small path probe that the caller sends. Its reply
//!    shows that the path is up.
//! 2. A probe of the current size. One reply to it cancels a decrease.
//! 3. During a search, a probe of the size that is being tested, which may be above or below the
//!    current size.
//! 4. After a loss, several *control probes* of the minimum packet size, `floor`. If they deliver
//!    as many bytes as the lost probe had, the path had enough bandwidth, so that probe's size is
//!    the likely cause.
//!
//! The round's *main probe* is the third during a search, and otherwise the second. The round ends
//! when the main probe is answered or times out.

use std::time::{Duration, Instant};

/// The minimum timeout of a round's main probe. A timeout counts against the probed size only if
/// the path is known to be up by then, so this must leave time for the liveness probe's reply.
const TIMEOUT: Duration = Duration::from_millis(500);

/// The number of consecutive lost probes after which a search treats a size as too large.
const TRIES: u32 = 3;

/// The number of consecutive lost probes at the current MTU that indicates a black hole. The limit
/// is higher than during a search, because congestion also drops probes.
const BLACK_HOLE_LOSSES: u32 = 8;

/// The number of consecutive rounds without a reply at the current size after which that size
/// counts as unconfirmed.
const DOUBT_AFTER: u32 = 3;

/// The number of rounds without a reply at the current size after which random loss is an unlikely
/// cause. From then on, a round has more spare control probes.
const PERSISTENT_ROUNDS: u32 = 12;

/// The precision in bytes at which an MTU search ends.
const PRECISION: u16 = 8;

/// The delay before larger sizes are probed after an MTU decrease, which may be temporary. The
/// delay doubles after each search, up to [`MAX_RAISE_INTERVAL`].
const MIN_RAISE_INTERVAL: Duration = Duration::from_secs(10);
const MAX_RAISE_INTERVAL: Duration = Duration::from_mins(5);

/// Common link and tunnel MTUs, which a search tries first.
const COMMON_MTUS: [u16; 10] = [9000, 1500, 1492, 1480, 1460, 1450, 1420, 1400, 1380, 1280];

/// Path MTU discovery for one path: searches for the largest packet size, then monitors it.
///
/// Sizes refer to sealed packets. Adding `overhead` gives the link MTU. The current size stays in
/// use during a search, because each container's kernel would cache an underestimate for minutes.
#[derive(Debug)]
pub struct Mtu {
    floor: u16,
    /// The current upper bound on the packet size.
    ceiling: u16,
    /// The initial upper bound, before any local `EMSGSIZE` error lowered it.
    initial_ceiling: u16,
    overhead: u16,
    /// The current maximum packet size.
    packet: u16,
    /// The number of rounds that have timed out since a probe of `packet` bytes got a reply, or
    /// `None` if that size has not been confirmed.
    rounds_since_proof: Option<u32>,
    /// The number of rounds that have timed out while the path was up, since a probe of `packet`
    /// bytes last got a reply.
    failed_rounds: u32,
    search: Option<Search>,
    /// Whether the current search started because packets of the current size are being lost.
    black_hole: bool,
    probe: Option<PendingProbe>,
    overtaken: Vec<OvertakenProbe>,
    /// The number of lost probes that suggest that the probed size is too large.
    size_losses: u32,
    /// The time at which the next round is due.
    next: Instant,
    /// The time at which to search for a larger size again.
    next_raise: Instant,
    /// The delay between the end of one search and the start of the next.
    pause: Duration,
}

/// The bounds of an MTU search. Size `low` fits the path, and sizes above `high` do not.
#[derive(Debug)]
struct Search {
    low: u16,
    high: u16,
    /// Whether to probe `high` before any other size.
    high_first: bool,
}

/// The main probe of the current round, with the ids of the round's other MTU probes.
#[derive(Debug)]
struct PendingProbe {
    id: u32,
    size: u16,
    sent: Instant,
    until: Instant,
    /// The id of the extra probe that checks the current packet size in this round. `None` if
    /// `size` is the current size.
    current_size_id: Option<u32>,
    /// The ids of the unanswered control probes.
    controls: Vec<u32>,
    /// The number of control probes that may be lost. If more are, the round's losses are
    /// attributed to congestion instead of packet size.
    spare_controls: usize,
}

impl PendingProbe {
    /// Infers why the probe got no reply. `last_reply` is the time of the last reply on the path.
    fn loss_cause(&self, last_reply: Option<Instant>) -> LossCause {
        let is_path_up = last_reply.is_some_and(|at| at >= self.sent);
        if !is_path_up {
            LossCause::PathDown
        } else if self.controls.len() > self.spare_controls {
            LossCause::Congestion
        } else {
            LossCause::Size
        }
    }
}

/// The likely reason why an MTU probe got no reply.
enum LossCause {
    /// No probe, not even the liveness probe, has been answered since the main probe was sent.
    PathDown,
    /// Too many control probes were lost as well, although they fit the path.
    Congestion,
    /// The path is up and shows no congestion, so the main probe may be too large.
    Size,
}

/// A probe of the current size that was still unanswered when its round ended, because the main
/// probe, which tested a lower size, was answered first. If the overtaken probe's reply arrives
/// before `until`, the current size fits after all, and any decrease is cancelled.
#[derive(Debug)]
struct OvertakenProbe {
    id: u32,
    size: u16,
    until: Instant,
}

impl Mtu {
    /// Starts a search downwards from `ceiling`, assuming that `floor` fits the path. The packet
    /// size is `ceiling` until the search ends.
    pub fn new(now: Instant, floor: u16, ceiling: u16, overhead: u16) -> Self {
        let floor = floor.min(ceiling);
        Self {
            floor,
            ceiling,
            initial_ceiling: ceiling,
            overhead,
            packet: ceiling,
            rounds_since_proof: None,
            failed_rounds: 0,
            search: Some(Search { low: floor, high: ceiling, high_first: true }),
            black_hole: false,
            probe: None,
            overtaken: Vec::new(),
            size_losses: 0,
            next: now,
            next_raise: now + MAX_RAISE_INTERVAL,
            pause: MIN_RAISE_INTERVAL,
        }
    }

    /// Returns the current maximum packet size.
    pub fn packet(&self) -> u16 {
        self.packet
    }

    /// Returns the current size if a recent probe has proved it, and otherwise the minimum.
    pub(super) fn safe_packet(&self) -> u16 {
        let is_proved = self.rounds_since_proof.is_some_and(|rounds| rounds < DOUBT_AFTER);
        if is_proved { self.packet } else { self.floor }
    }

    /// Marks the current size as unconfirmed, so that `safe_packet` returns the minimum until a
    /// probe reply confirms the size.
    pub(super) fn doubt(&mut self) {
        self.rounds_since_proof = None;
    }

    /// Marks the current size as unconfirmed and probes at once, because packets now take another
    /// path.
    pub(super) fn path_changed(&mut self, now: Instant) {
        self.doubt();
        self.probe = None;
        self.overtaken.clear();
        self.next = now;
    }

    /// Returns whether the path MTU is below the initial upper bound, or a black hole is suspected.
    pub fn is_narrow(&self) -> bool {
        self.black_hole || self.packet < self.initial_ceiling
    }

    /// Returns the time at which the next probe is due or the pending probe times out.
    pub fn deadline(&self) -> Instant {
        self.probe.as_ref().map_or(self.next, |probe| probe.until)
    }

    /// Ends the round if its probe has timed out, and schedules the next one.
    ///
    /// `answered` is the time of the last reply on the path. The loss counts against the probed
    /// size only if a reply arrived after the probe was sent. Otherwise the whole path may be down.
    pub fn expire(&mut self, now: Instant, answered: Option<Instant>) {
        let Some(probe) = self.probe.take_if(|probe| now >= probe.until) else { return };
        self.rounds_since_proof = self.rounds_since_proof.map(|rounds| rounds.saturating_add(1));

        match probe.loss_cause(answered) {
            LossCause::PathDown => self.next = now + TIMEOUT,
            LossCause::Congestion => {
                self.failed_rounds = self.failed_rounds.saturating_add(1);
                // Congestion may also have caused the earlier losses, so take one off their count.
                // Keep the count above zero, because the next round would otherwise have no control
                // probes.
                self.size_losses = self.size_losses.saturating_sub(1).max(1);
                self.next = now + TIMEOUT;
            }
            LossCause::Size => {
                self.failed_rounds = self.failed_rounds.saturating_add(1);
                self.next = now;
                self.count_size_loss(now, probe.size);
            }
        }
    }

    /// Counts a loss against `size`, and rules that size out after enough losses.
    fn count_size_loss(&mut self, now: Instant, size: u16) {
        self.size_losses += 1;
        let is_searching = self.search.is_some();
        let limit = if is_searching { TRIES } else { BLACK_HOLE_LOSSES };
        if self.size_losses < limit {
            return;
        }

        if !is_searching {
            // The size in use no longer fits, so search below it.
            self.begin_search(now, self.floor, self.ceiling.min(self.packet));
            self.black_hole = true;
        }
        self.rule_out(now, size);
    }

    /// Returns the size of the probe to send now, if one is due. `cadence` is the monitoring
    /// interval.
    pub fn due(&mut self, now: Instant, cadence: Duration) -> Option<u16> {
        if self.probe.is_some() || now < self.next {
            return None;
        }
        if self.search.is_none() && now >= self.next_raise {
            self.next_raise = now + MAX_RAISE_INTERVAL;
            // Restore the initial upper bound, because the local link's MTU may have grown. If it
            // has not, the next send fails and lowers the bound again.
            self.ceiling = self.initial_ceiling;
            if self.packet < self.ceiling {
                self.begin_search(now, self.packet, self.ceiling);
            }
        }
        self.next = now + if self.is_narrow() { cadence.min(MAX_RAISE_INTERVAL) } else { cadence };
        Some(self.next_size())
    }

    /// Brings the next probe forward to at most `interval` from now.
    pub fn limit_interval(&mut self, now: Instant, interval: Duration) {
        self.next = self.next.min(now + interval);
    }

    /// Records that the probe requested by [`due`](Self::due) was sent. `rtt` scales its timeout.
    pub fn sent(&mut self, now: Instant, id: u32, size: u16, rtt: Option<Duration>) {
        let timeout = rtt.map_or(TIMEOUT, |rtt| TIMEOUT.max(rtt * 2));
        self.probe = Some(PendingProbe {
            id,
            size,
            sent: now,
            until: now + timeout,
            current_size_id: None,
            controls: Vec::new(),
            spare_controls: 0,
        });
    }

    /// Sends the probe requested by [`due`](Self::due) and the other probes of its round. Call this
    /// instead of [`sent`](Self::sent). `send` sends one probe of the given size and returns its
    /// id.
    pub fn send_round(
        &mut self,
        now: Instant,
        size: u16,
        rtt: Option<Duration>,
        mut send: impl FnMut(u16) -> u32,
    ) {
        let current_size_id = if size == self.packet { None } else { Some(send(self.packet)) };
        self.sent(now, send(size), size, rtt);

        // If another loss could lower the MTU, add enough control probes to carry `size` bytes.
        let may_decrease = self.size_losses > 0 && self.floor < size && size <= self.packet;
        let needed = if may_decrease { usize::from(size.div_ceil(self.floor.max(1))) } else { 0 };
        let probe = self.probe.as_mut().expect("the probe was just recorded");
        probe.current_size_id = current_size_id;
        // Add spare control probes, so that random loss does not make every round look congested
        // and stall the search.
        probe.spare_controls =
            if self.failed_rounds < PERSISTENT_ROUNDS { needed.div_ceil(2) } else { 2 * needed };
        for _ in 0..needed + probe.spare_controls {
            probe.controls.push(send(self.floor));
        }
    }

    /// Applies a probe reply. Returns `false` if `id` is not a pending MTU probe.
    pub fn reply(&mut self, now: Instant, id: u32) -> bool {
        self.apply_overtaken_reply(now, id)
            || self.apply_main_reply(now, id)
            || self.apply_current_size_reply(now, id)
            || self.apply_control_reply(id)
    }

    /// Cancels a decrease if `id` is an overtaken probe that has not timed out, because its reply
    /// shows that the size before the decrease still fits. Returns whether `id` is such a probe.
    fn apply_overtaken_reply(&mut self, now: Instant, id: u32) -> bool {
        self.overtaken.retain(|probe| now < probe.until);
        let Some(probe) = self.overtaken.iter().find(|probe| probe.id == id) else { return false };
        self.cancel_decrease(now, probe.size);
        true
    }

    /// Accepts the probed size if `id` is the round's main probe. Returns whether it is.
    fn apply_main_reply(&mut self, now: Instant, id: u32) -> bool {
        let Some(probe) = self.probe.take_if(|probe| probe.id == id) else { return false };

        // During a decrease, remember the round's probe of the current size, so that a late reply
        // to it can still cancel the decrease.
        let is_decrease = probe.size < self.packet;
        if is_decrease && let Some(id) = probe.current_size_id {
            self.overtaken.push(OvertakenProbe { id, size: self.packet, until: probe.until });
        }
        self.accept(now, probe.size);
        true
    }

    /// Confirms the current size if `id` is the probe of that size which accompanies a search's
    /// main probe. Returns whether it is.
    fn apply_current_size_reply(&mut self, now: Instant, id: u32) -> bool {
        let Some(probe) = &self.probe else { return false };
        if probe.current_size_id != Some(id) {
            return false;
        }

        self.rounds_since_proof = Some(0);
        self.failed_rounds = 0;
        // A search below the current size is now unnecessary. A search above it continues.
        let is_decrease = probe.size < self.packet;
        if is_decrease {
            self.accept(now, self.packet);
        }
        true
    }

    /// Removes `id` from the round's unanswered control probes. Returns whether it was among them.
    fn apply_control_reply(&mut self, id: u32) -> bool {
        let Some(probe) = &mut self.probe else { return false };
        let unanswered = probe.controls.len();
        probe.controls.retain(|control| *control != id);
        probe.controls.len() < unanswered
    }

    /// Records that a local send of `size` bytes failed with `EMSGSIZE`. That is conclusive, so the
    /// upper bound drops at once, and so does the current size if it is too large.
    pub fn too_big(&mut self, now: Instant, size: u16) {
        if size > self.ceiling {
            return;
        }
        self.ceiling = size.saturating_sub(1).max(self.floor);
        self.probe = None;
        self.overtaken.clear();
        match &self.search {
            Some(_) => self.rule_out(now, size),
            None if size <= self.packet => self.begin_search(now, self.floor, self.ceiling),
            None => {}
        }
        if self.packet >= size {
            self.packet = self.next_size().min(self.ceiling);
            self.doubt();
        }
        self.next = now;
    }

    fn begin_search(&mut self, now: Instant, low: u16, high: u16) {
        self.search = Some(Search { low, high, high_first: true });
        self.probe = None;
        self.size_losses = 0;
        self.next = now;
    }

    /// Restores `size` as the packet size, even if the search for a smaller one has already ended.
    fn cancel_decrease(&mut self, now: Instant, size: u16) {
        self.overtaken.clear();
        self.packet = size;
        self.begin_search(now, size, size);
        self.accept(now, size);
    }

    /// Ends the round with the result that `size` fits, even if the search had ruled it out.
    fn accept(&mut self, now: Instant, size: u16) {
        self.probe = None;
        self.size_losses = 0;
        if size >= self.packet {
            self.rounds_since_proof = Some(0);
            self.failed_rounds = 0;
        }

        if let Some(search) = &mut self.search {
            search.low = search.low.max(size);
            search.high = search.high.max(size);
            search.high_first = false;
            self.next = now;
            self.settle(now);
        }
    }

    /// Lowers the search's upper bound to just below `size`.
    fn rule_out(&mut self, now: Instant, size: u16) {
        self.size_losses = 0;
        if let Some(search) = &mut self.search {
            search.high = search.high.min(size.saturating_sub(1)).max(search.low);
            search.high_first = false;
        }
        self.settle(now);
    }

    /// Ends the search once its bounds have converged.
    fn settle(&mut self, now: Instant) {
        if let Some(Search { low, high, high_first: false }) = self.search
            && high - low < PRECISION
        {
            self.pause = if low < self.packet {
                MIN_RAISE_INTERVAL
            } else {
                MAX_RAISE_INTERVAL.min(self.pause * 2)
            };
            if low != self.packet {
                // Treat the new size as unconfirmed until another reply arrives, because its last
                // reply may date from the start of the search.
                self.doubt();
            }
            self.packet = low;
            self.search = None;
            self.black_hole = false;
            self.next_raise = now + self.pause;
        }
    }

    /// Returns the next size to probe.
    fn next_size(&self) -> u16 {
        match self.search {
            None => self.packet,
            Some(Search { high, high_first: true, .. }) => high,
            Some(Search { low, high, high_first: false }) => self.size_between(low, high),
        }
    }

    /// Picks a size above `low` and up to `high`: a common MTU if there is one, or else the middle.
    fn size_between(&self, low: u16, high: u16) -> u16 {
        let middle = low + (high - low).div_ceil(2);
        let common_sizes = COMMON_MTUS.map(|mtu| mtu.saturating_sub(self.overhead));

        let in_range = common_sizes.into_iter().filter(|size| (low + 1..=high).contains(size));
        if let Some(size) = in_range.min_by_key(|size| size.abs_diff(middle)) {
            return size;
        }

        // If a common MTU fits and the next does not, the lower value is probably exact, so probe
        // just above it.
        if common_sizes.contains(&low) { (low + PRECISION).min(high) } else { middle }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Runs a search on a path that carries up to `carried` bytes, and returns the number of sizes
    /// tried.
    fn search(mtu: &mut Mtu, now: &mut Instant, carried: u16) -> usize {
        let mut sizes = Vec::new();
        for id in 0..200 {
            *now = (*now).max(mtu.deadline());
            mtu.expire(*now, Some(*now));
            if mtu.search.is_none() {
                break;
            }
            let Some(size) = mtu.due(*now, Duration::from_secs(5)) else { continue };
            sizes.push(size);
            mtu.sent(*now, id, size, None);
            if size <= carried {
                assert!(mtu.reply(*now, id));
            }
        }
        sizes.dedup();
        sizes.len()
    }

    #[test]
    fn full_size_path_needs_one_probe() {
        let mut now = Instant::now();
        let mut mtu = Mtu::new(now, 1252, 1472, 28);
        assert_eq!(mtu.packet(), 1472);
        assert_eq!(search(&mut mtu, &mut now, 1472), 1);
        assert_eq!(mtu.packet(), 1472);
    }

    #[test]
    fn common_mtus_are_found_quickly() {
        for (carried, most) in [(9000, 1), (1500, 3), (1492, 7), (1450, 7), (1420, 7), (1280, 5)] {
            let mut now = Instant::now();
            let start = now;
            let mut mtu = Mtu::new(now, 1252, 8972, 28);
            let sizes = search(&mut mtu, &mut now, carried - 28);
            assert_eq!(mtu.packet() + 28, carried);
            assert!(sizes <= most, "{carried}: {sizes}");
            assert!(now - start < Duration::from_secs(8), "{carried}: {:?}", now - start);
        }
    }

    #[test]
    fn size_is_stable_during_search() {
        let now = Instant::now();
        let mut mtu = Mtu::new(now, 1252, 8972, 28);
        let size = mtu.due(now, TIMEOUT).unwrap();
        mtu.sent(now, 1, size, None);
        mtu.expire(now + TIMEOUT, Some(now + TIMEOUT));
        assert_eq!(mtu.packet(), 8972);
    }

    #[test]
    fn emsgsize_lowers_size_immediately() {
        let mut now = Instant::now();
        let mut mtu = Mtu::new(now, 1252, 8972, 28);
        search(&mut mtu, &mut now, 8972);
        mtu.too_big(now, 8972);
        assert!(mtu.packet() < 8972);
        search(&mut mtu, &mut now, 1472);
        assert_eq!(mtu.packet(), 1472);
        mtu.too_big(now, 1473);
        assert_eq!(mtu.packet(), 1472);
    }

    #[test]
    fn size_recovers_after_emsgsize() {
        let mut now = Instant::now();
        let mut mtu = Mtu::new(now, 1252, 1472, 28);
        search(&mut mtu, &mut now, 1472);
        mtu.too_big(now, 1472);
        search(&mut mtu, &mut now, 1372);
        assert_eq!(mtu.packet(), 1372);

        now += MAX_RAISE_INTERVAL;
        mtu.due(now, TIMEOUT);
        search(&mut mtu, &mut now, 1472);
        assert_eq!(mtu.packet(), 1472);
    }

    #[test]
    fn dead_path_does_not_lower_size() {
        let mut now = Instant::now();
        let mut mtu = Mtu::new(now, 1252, 1472, 28);
        search(&mut mtu, &mut now, 1472);
        for id in 0..50 {
            now = now.max(mtu.deadline());
            mtu.expire(now, None);
            if let Some(size) = mtu.due(now, TIMEOUT) {
                mtu.sent(now, id, size, None);
            }
        }
        assert_eq!(mtu.packet(), 1472);
        assert!(mtu.search.is_none());
    }

    #[test]
    fn black_hole_is_detected_and_recovers() {
        let mut now = Instant::now();
        let mut mtu = Mtu::new(now, 1252, 1472, 28);
        search(&mut mtu, &mut now, 1472);
        let black_hole = now;
        for id in 1000..1100 {
            now = now.max(mtu.deadline());
            mtu.expire(now, Some(now));
            if let Some(size) = mtu.due(now, Duration::from_secs(5)) {
                mtu.sent(now, id, size, None);
                if size <= 1392 {
                    mtu.reply(now, id);
                }
            }
            if mtu.packet() < 1472 {
                break;
            }
        }
        assert!((1385..=1392).contains(&mtu.packet()), "{}", mtu.packet());
        assert!(now - black_hole < Duration::from_secs(16), "{:?}", now - black_hole);

        now += MAX_RAISE_INTERVAL;
        assert!(mtu.due(now, Duration::from_secs(5)).is_some());
        mtu.probe = None;
        mtu.next = now;
        search(&mut mtu, &mut now, 1472);
        assert_eq!(mtu.packet(), 1472);
    }

    #[test]
    fn brief_mtu_drop_recovers_quickly() {
        for seconds in 1..40 {
            let start = Instant::now();
            let mut now = start;
            let mut mtu = Mtu::new(now, 1252, 1472, 28);
            search(&mut mtu, &mut now, 1472);
            let restored = now + Duration::from_secs(seconds);
            for id in 1000.. {
                now = now.max(mtu.deadline());
                if now > restored && !mtu.is_narrow() && mtu.search.is_none() {
                    break;
                }
                mtu.expire(now, Some(now));
                if let Some(size) = mtu.due(now, Duration::from_secs(5)) {
                    mtu.sent(now, id, size, None);
                    if size <= 1392 || now >= restored {
                        mtu.reply(now, id);
                    }
                }
            }
            assert_eq!(mtu.packet(), 1472);
            assert!(now - restored < Duration::from_secs(45), "{seconds}: {:?}", now - restored);
        }
    }

    #[test]
    fn overtaken_reply_cancels_a_decrease() {
        // The first search is still running when the reply arrives, and the second has ended.
        for high in [1471, 1260] {
            let now = Instant::now();
            let mut mtu = with_overtaken_probe(now, high);

            assert!(mtu.reply(now, 1472));

            assert_eq!(mtu.safe_packet(), 1472);
            assert!(mtu.search.is_none() && !mtu.is_narrow(), "{mtu:?}");
        }
    }

    #[test]
    fn outdated_overtaken_reply_is_ignored() {
        let now = Instant::now();
        assert!(!with_overtaken_probe(now, 1260).reply(now + TIMEOUT, 1472));

        let mut rerouted = with_overtaken_probe(now, 1260);
        rerouted.path_changed(now);
        assert!(!rerouted.reply(now, 1472));

        let mut narrowed = with_overtaken_probe(now, 1260);
        narrowed.too_big(now, 1400);
        assert!(!narrowed.reply(now, 1472));
    }

    /// Runs one round of a decrease from 1472 to at most `high` bytes, and answers only its smaller
    /// probe. A probe's id is its size.
    fn with_overtaken_probe(now: Instant, high: u16) -> Mtu {
        let mut mtu = Mtu::new(now, 1252, 1472, 28);
        mtu.rule_out(now, high + 1);

        let size = mtu.due(now, TIMEOUT).unwrap();
        mtu.send_round(now, size, None, u32::from);
        assert!(mtu.reply(now, size.into()));
        mtu
    }

    proptest! {
        /// Half of the round trips fail, as with a loss of 30% in each direction.
        #[test]
        fn shrink_is_found_under_heavy_loss(arrives in prop::collection::vec(any::<bool>(), 997)) {
            let mut now = Instant::now();
            let mut mtu = Mtu::new(now, 1252, 8972, 28);
            search(&mut mtu, &mut now, 8972);

            let deadline = now + Duration::from_secs(90);
            let mut last_id = 0;
            while mtu.packet() > 1472 {
                prop_assert!(now < deadline, "{mtu:?}");
                now = now.max(mtu.deadline());
                mtu.expire(now, Some(now));
                let Some(size) = mtu.due(now, Duration::from_secs(2)) else { continue };

                let mut replies = Vec::new();
                mtu.send_round(now, size, None, |size| {
                    last_id += 1;
                    if size <= 1472 && arrives[last_id as usize % arrives.len()] {
                        replies.push(last_id);
                    }
                    last_id
                });
                for id in replies {
                    mtu.reply(now, id);
                }
            }
        }

        #[test]
        fn search_converges_within_precision(
            carried in 1252u16..=8972, ceiling in 1252u16..=8972, overhead in 28u16..100,
        ) {
            let mut now = Instant::now();
            let mut mtu = Mtu::new(now, 1252, ceiling, overhead);
            let sizes = search(&mut mtu, &mut now, carried);
            let right = carried.min(ceiling);
            prop_assert!(mtu.search.is_none());
            prop_assert!(mtu.packet() <= right && right - mtu.packet() < PRECISION, "{}", mtu.packet());
            prop_assert!(sizes <= 16, "{sizes}");
        }
    }
}
