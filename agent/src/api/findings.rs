//! The registry in which the agent's tasks report their failures to `weft status`.
//!
//! Like the log, the registry belongs to the process, so any task can report without a handle. A
//! problem that follows from the cluster's or the kernel's state needs no task:
//! [`observe::status`](crate::observe::status) derives it on request.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::api::types::FindingId;

/// A problem detected on this host.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Found {
    pub(crate) id: FindingId,
    /// The affected object, such as `network app`.
    pub(crate) subject: String,
    /// A description of the problem that names the object and the offending value.
    pub(crate) problem: String,
    /// The action that the operator should take.
    pub(crate) remedy: String,
}

pub(crate) fn found(
    id: FindingId,
    subject: impl Into<String>,
    problem: impl Into<String>,
    remedy: impl Into<String>,
) -> Found {
    Found { id, subject: subject.into(), problem: problem.into(), remedy: remedy.into() }
}

/// Returns the finding for a file in the state directory that holds `what`.
pub(crate) fn unwritable(what: &str, error: impl std::fmt::Display) -> Found {
    found(
        FindingId::StateUnwritable,
        what,
        format!("the agent cannot store {what}: {error}"),
        "free disk space or make the state directory writable; the agent keeps retrying",
    )
}

/// One task's entry in the registry. Dropping it clears the task's findings.
#[derive(Debug)]
pub(crate) struct Reporter(u64);

impl Reporter {
    /// Reports `finding` until the result is dropped.
    pub(crate) fn of(finding: Found) -> Self {
        let reporter = Self::default();
        reporter.set([finding]);
        reporter
    }

    /// Replaces this reporter's findings.
    pub(crate) fn set(&self, findings: impl IntoIterator<Item = Found>) {
        let findings = Vec::from_iter(findings);
        registry().insert(self.0, findings);
    }
}

impl Default for Reporter {
    fn default() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        registry().remove(&self.0);
    }
}

/// Returns the current findings of all reporters.
pub(crate) fn reported() -> Vec<Found> {
    registry().values().flatten().cloned().collect()
}

fn registry() -> MutexGuard<'static, BTreeMap<u64, Vec<Found>>> {
    static REGISTRY: Mutex<BTreeMap<u64, Vec<Found>>> = Mutex::new(BTreeMap::new());
    REGISTRY.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finding_lasts_until_replaced_or_dropped() {
        let [a, b] = ["a", "b"].map(|what| unwritable(what, "disk full"));
        let listed = || [&a, &b].map(|finding| reported().contains(finding));
        let (first, second) = (Reporter::of(a.clone()), Reporter::of(b.clone()));
        assert_eq!(listed(), [true, true]);
        first.set(None);
        assert_eq!(listed(), [false, true]);
        drop(second);
        assert_eq!(listed(), [false, false]);
    }
}
