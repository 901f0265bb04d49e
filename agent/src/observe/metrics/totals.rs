//! Counters that never go down while the agent runs, made of ones that do.
//!
//! What the kernel and the tasks count begins anew with a rule, a network or a task that is another. A
//! count that is less than it was would look like a restart, and the next rate like a burst.

use std::collections::BTreeMap;

/// How far counters have come.
#[derive(Debug, Default)]
pub(super) struct Totals {
    counts: BTreeMap<String, Count>,
    /// How often all was read.
    readings: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    /// Of those before the present one.
    before: u64,
    last: u64,
    /// The reading in which it was last seen.
    seen: u64,
}

impl Totals {
    /// Begins another reading. What none has told of for long is forgotten.
    pub(super) fn begin(&mut self) {
        self.readings += 1;
        let readings = self.readings;
        self.counts.retain(|_, count| readings - count.seen < FORGOTTEN_AFTER);
    }

    /// What a counter has come to that says `now`.
    pub(super) fn total(&mut self, name: String, now: u64) -> u64 {
        let count = self.counts.entry(name).or_default();
        if now < count.last {
            count.before += count.last;
        }
        (count.last, count.seen) = (now, self.readings);
        count.before + now
    }
}

/// Readings: a day, if somebody reads every ten seconds.
const FORGOTTEN_AFTER: u64 = 8_640;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_that_begins_anew_goes_on() {
        let mut totals = Totals::default();
        let mut read = |counts: &[u64]| -> Vec<u64> {
            let total = |now: &u64| {
                totals.begin();
                totals.total("a".into(), *now)
            };
            counts.iter().map(total).collect()
        };
        assert_eq!(read(&[3, 5, 5, 1, 4, 0, 2]), [3, 5, 5, 6, 9, 9, 11]);
        (0..FORGOTTEN_AFTER).for_each(|_| totals.begin());
        assert_eq!(totals.total("a".into(), 1), 1);
    }
}
