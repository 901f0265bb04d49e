//! The registry in which the agent's tasks report their failures to `weft status`.
//!
//! Problems that can be computed from the cluster's or the kernel's state are not stored here.
//! `observe::findings` derives them whenever the status is requested.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use weft_api::types::FindingId;
pub(crate) use weft_findings::{Found, Subject, found};

/// Returns the finding for a failed write to the state directory. `what` describes the file's
/// content.
pub(crate) fn unwritable(what: &str, error: impl std::fmt::Display) -> Found {
    found(
        FindingId::StateUnwritable,
        what,
        format!("the agent cannot store {what}: {error}"),
        "free disk space or make the state directory writable; the agent keeps retrying",
    )
}

/// A handle to an agent's registry. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    by_reporter: BTreeMap<u64, Vec<Found>>,
    last_reporter: u64,
}

impl Findings {
    /// Creates a reporter, through which one task sets its findings. It starts with none.
    pub(crate) fn reporter(&self) -> Reporter {
        let mut entries = self.entries();
        entries.last_reporter += 1;
        Reporter { findings: self.clone(), id: entries.last_reporter }
    }

    /// Reports `finding` until the result is dropped.
    pub(crate) fn report(&self, finding: Found) -> Reporter {
        let reporter = self.reporter();
        reporter.set([finding]);
        reporter
    }

    /// Returns the current findings of all reporters.
    pub(crate) fn all(&self) -> Vec<Found> {
        self.entries().by_reporter.values().flatten().cloned().collect()
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One task's entry in the registry. Dropping it clears the task's findings.
#[derive(Debug)]
pub(crate) struct Reporter {
    findings: Findings,
    id: u64,
}

impl Reporter {
    /// Replaces this reporter's findings.
    pub(crate) fn set(&self, findings: impl IntoIterator<Item = Found>) {
        let findings: Vec<_> = findings.into_iter().collect();
        self.findings.entries().by_reporter.insert(self.id, findings);
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        self.findings.entries().by_reporter.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finding_lasts_until_replaced_or_dropped() {
        let [a, b] = ["a", "b"].map(|what| unwritable(what, "disk full"));
        let findings = Findings::default();
        let listed = || [&a, &b].map(|finding| findings.all().contains(finding));
        let (first, second) = (findings.report(a.clone()), findings.report(b.clone()));
        assert_eq!(listed(), [true, true]);
        assert_eq!(Findings::default().all(), []);
        first.set(None);
        assert_eq!(listed(), [false, true]);
        drop(second);
        assert_eq!(listed(), [false, false]);
    }
}
