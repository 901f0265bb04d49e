//! Gives tests that count dropped packets a stable starting point.

use std::{fmt::Debug, time::Duration};

use anyhow::ensure;
use weft_testbed::{eventually, pace};

/// Waits until the drop counters that `read` returns stop changing, and returns them.
///
/// After a simultaneous dial, one peer may hold a key that the other lacks. It probes that key for
/// about 30 seconds, at intervals of up to 5 seconds, and each probe counts as a drop.
pub(crate) fn settled<T: Debug + PartialEq>(
    read: impl Fn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    eventually(Duration::from_secs(90), "the drop counters stop changing", || {
        let before = read()?;
        pace(Duration::from_secs(7));
        let now = read()?;
        ensure!(now == before, "{before:?} became {now:?}");
        Ok(now)
    })
}
