//! Makes counters monotonic for the lifetime of the agent.
//!
//! The underlying kernel and task counters reset when a rule, network or task is recreated.
//! Prometheus would read such a decrease as a process restart, and compute a false spike in the
//! rate.

use std::collections::BTreeMap;

/// The accumulated value of each counter series.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    counts: BTreeMap<String, Count>,
    /// The number of scrapes so far.
    readings: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    /// The sum of the counter's values before each of its resets.
    before: u64,
    last: u64,
    /// The number of the last scrape that included the counter.
    seen: u64,
}

impl Totals {
    /// Starts a new scrape, and discards the counters that have been absent for a long time.
    pub(crate) fn begin(&mut self) {
        self.readings += 1;
        let readings = self.readings;
        self.counts.retain(|_, count| readings - count.seen < RETENTION_SCRAPES);
    }

    /// Returns the monotonic total of the counter `name`, given its current `raw` value.
    pub(super) fn total(&mut self, name: String, raw: u64) -> u64 {
        let count = self.counts.entry(name).or_default();
        if raw < count.last {
            count.before += count.last;
        }
        count.last = raw;
        count.seen = self.readings;
        count.before + raw
    }
}

/// The number of scrapes after which an absent counter is discarded: one day at a 10-second
/// interval.
const RETENTION_SCRAPES: u64 = 8_640;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_keeps_growing_after_reset() {
        let mut totals = Totals::default();
        let mut read = |counts: &[u64]| -> Vec<u64> {
            let total = |now: &u64| {
                totals.begin();
                totals.total("a".into(), *now)
            };
            counts.iter().map(total).collect()
        };
        assert_eq!(read(&[3, 5, 5, 1, 4, 0, 2]), [3, 5, 5, 6, 9, 9, 11]);
        (0..RETENTION_SCRAPES).for_each(|_| totals.begin());
        assert_eq!(totals.total("a".into(), 1), 1);
    }
}
