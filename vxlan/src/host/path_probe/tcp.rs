//! The state of the TCP probes to one peer. Does no I/O and reads no clock.
//!
//! A ping is sent with each probe. A path drops TCP if several probes in a row get no response
//! while their pings do, which random loss rarely causes.
//!
//! A probe is first sent without a UDP checksum, like the tunnel shortcut's packets. After several
//! losses, it is sent with one, like the VXLAN device's packets. A response then shows that only
//! the shortcut fails.

use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(super) struct TcpProbes {
    /// The earliest time of the next regular probe.
    next: Option<Instant>,
    /// The send time and the deadline of the outstanding probe.
    pending: Option<(Instant, Instant)>,
    /// The number of consecutive probes that were lost although their ping was not.
    lost: u32,
    failed_since: Option<Instant>,
    needs_checksum: bool,
}

impl TcpProbes {
    /// Expires the outstanding probe. `answered` is the time of the peer's last echo reply.
    pub(super) fn expire(&mut self, now: Instant, answered: Option<Instant>) {
        let Some((sent, _)) = self.pending.take_if(|(_, deadline)| now >= *deadline) else {
            return;
        };
        let was_ping_answered = answered >= Some(sent);
        self.lost = if was_ping_answered { self.lost.saturating_add(1) } else { 0 };
        if self.lost >= MAX_LOSSES {
            self.failed_since.get_or_insert(now);
        }
    }

    /// Returns whether to send a probe. Unless it repeats a lost one, it waits until a ping is due.
    pub(super) fn is_due(&self, now: Instant, is_ping_due: bool) -> bool {
        let is_retry = self.lost > 0 && self.failed_since.is_none();
        let is_scheduled = is_ping_due && self.next <= Some(now);
        self.pending.is_none() && (is_retry || is_scheduled)
    }

    pub(super) fn sent(&mut self, now: Instant, timeout: Duration, interval: Duration) {
        self.pending = Some((now, now + timeout));
        self.next = Some(now + interval);
    }

    /// Brings the next TCP probe forward, so that it is sent no later than with the first ping
    /// after `latest`.
    pub(super) fn hasten(&mut self, latest: Instant) {
        self.next = self.next.min(Some(latest));
    }

    /// Ends the outstanding probe. A probe that failed locally is not `answered`, and is no
    /// evidence about the path.
    pub(super) fn ended(&mut self, answered: bool) {
        if answered && self.failed_since.is_none() {
            self.needs_checksum = !self.takes_shortcut();
        }
        self.pending = None;
        self.lost = 0;
        if answered {
            self.failed_since = None;
        }
    }

    /// Returns whether the next or outstanding probe imitates the tunnel shortcut.
    pub(super) fn takes_shortcut(&self) -> bool {
        self.lost < MAX_LOSSES / 2
    }

    /// Returns whether the path carries the VXLAN device's packets, but not the shortcut's.
    pub(super) fn needs_checksum(&self) -> bool {
        self.needs_checksum
    }

    /// Returns the deadline of the outstanding probe.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.pending.map(|(_, deadline)| deadline)
    }

    pub(super) fn failed_since(&self) -> Option<Instant> {
        self.failed_since
    }
}

/// The number of consecutive lost TCP probes, each with an answered ping, after which TCP counts as
/// failed. Random loss has that effect in at most one round in four, so a false alarm has a chance
/// below 1 in 65,000.
const MAX_LOSSES: u32 = 8;
