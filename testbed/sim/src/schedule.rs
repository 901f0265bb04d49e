//! The queue of timed events that drives virtual time.

use std::{collections::BTreeMap, time::Duration};

/// An event queue ordered by time. Events with equal times keep their insertion order.
#[derive(Debug)]
pub(crate) struct Schedule<T> {
    due: BTreeMap<(Duration, u64), T>,
    number: u64,
}

impl<T> Schedule<T> {
    pub(crate) fn new() -> Self {
        Self { due: BTreeMap::new(), number: 0 }
    }

    pub(crate) fn at(&mut self, time: Duration, what: T) {
        self.number += 1;
        self.due.insert((time, self.number), what);
    }

    pub(crate) fn next(&self) -> Option<Duration> {
        self.due.first_key_value().map(|((time, _), _)| *time)
    }

    /// Removes and returns the next event that is due at `now`.
    pub(crate) fn take(&mut self, now: Duration) -> Option<T> {
        let first = self.due.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }

    /// Postpones the first matching event by `span`, and returns whether there is one.
    #[cfg(test)]
    pub(crate) fn postpone(&mut self, span: Duration, is_wanted: impl Fn(&T) -> bool) -> bool {
        let key = self.due.iter().find(|(_, what)| is_wanted(what)).map(|(key, _)| *key);
        let Some(((time, _), what)) = key.and_then(|key| self.due.remove_entry(&key)) else {
            return false;
        };
        self.at(time + span, what);
        true
    }
}
