use std::{
    sync::OnceLock,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// Returns this host's Unix time in seconds. Clocks differ between hosts, so never use it for a
/// decision on which two nodes must agree.
pub fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Returns an interval that ticks immediately and then every `period`, skipping missed ticks.
///
/// All such intervals share one phase, so the periodic tasks of an idle agent wake up together.
pub fn every(period: Duration) -> Interval {
    static FIRST: OnceLock<Instant> = OnceLock::new();
    let first = *FIRST.get_or_init(Instant::now);
    let now = Instant::now();
    // Start at the latest time in the past that is a whole number of periods after the first call.
    let phase = now.saturating_duration_since(first).as_nanos() % period.as_nanos();
    let last_tick = now - Duration::from_nanos(u64::try_from(phase).unwrap_or(0));
    let mut ticks = interval_at(last_tick, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn intervals_share_one_phase() {
        let (second, begun) = (Duration::from_secs(1), Instant::now());
        let mut one = every(second);
        tokio::time::advance(second * 3 / 10).await;
        let mut other = every(2 * second);
        for ticks in [&mut one, &mut other] {
            ticks.tick().await;
        }
        assert_eq!(begun.elapsed(), second * 3 / 10, "the first tick is immediate");
        let between = other.tick().await - one.tick().await;
        assert_eq!(between.as_nanos() % second.as_nanos(), 0);
    }
}
