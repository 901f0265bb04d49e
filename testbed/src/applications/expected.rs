//! The expected failures: faults of weft that are known and not fixed yet.
//!
//! A seed tolerates them. Each has steps that must reproduce it, so the test fails once a fault is
//! fixed but still listed.

use super::{
    judge::{Fault, Kind},
    model::{Condition, Model},
    observation::{Answer, Observation, Side},
    project::{
        Project::{Shop, Staging},
        Route, Series, Service,
    },
    step::{Script, Setup, Step},
};

pub(super) struct Expected {
    pub(super) name: &'static str,
    /// Whether the reproducer runs the previous release.
    previous: bool,
    matches: fn(&Observation, Kind, Series) -> bool,
    /// The steps after the deployment of the first project.
    steps: &'static [Step],
}

pub(super) const ALL: &[Expected] = &[
    // Release 0.3.0 leads a short name to another project while the client's own service has no ready
    // replica, while the client's host has no agent, and at boot.
    Expected {
        name: "previous-release-mixes-projects",
        previous: true,
        matches: |seen, kind, series| {
            let is_foreign =
                matches!(seen.steady_answer(Side::Weft, series), Some(Answer::Foreign(_)));
            // A lock-down turns the wrong answer into a failure.
            let is_denied = seen.after.observed.is_some() && seen.after.has(Staging);
            let is_missing = |model: &Model, part| {
                model.condition(part) != Some(Condition::Running) || model.is_drained(part)
            };
            let is_unready = |part| {
                is_missing(&seen.before, part)
                    || is_missing(&seen.after, part)
                    || seen.before.is_interrupted(part, seen.step)
            };
            !seen.before.previous.is_empty()
                && (kind == Kind::OtherProject
                    || kind == Kind::RequestsFail && (is_foreign || is_denied))
                && (seen.step.replaces_agent() || series.path().into_iter().any(is_unready))
        },
        steps: &[
            Step::Deploy { project: Staging },
            Step::Stop { service: Service::Db.of(Staging) },
        ],
    },
    // While release 0.3.0 restarts, Docker's resolver answers that the names on other hosts do not
    // exist.
    Expected {
        name: "previous-release-fails-lookups",
        previous: true,
        matches: |seen, kind, series| {
            let (Step::RestartAgent { host } | Step::CrashAgent { host }) = seen.step else {
                return false;
            };
            kind == Kind::RequestLost
                && seen.before.previous.contains(&host)
                && series.route != Route::Nginx
        },
        steps: &[Step::RestartAgent { host: 2 }; 6],
    },
];

impl Expected {
    pub(super) fn find(seen: &Observation, fault: &Fault) -> Option<&'static Self> {
        let series = fault.series?;
        ALL.iter().find(|expected| (expected.matches)(seen, fault.kind, series))
    }

    pub(super) fn reproducer(&self) -> Script {
        Script {
            setup: Setup {
                previous: self.previous,
                reproduces: Some(self.name.to_owned()),
                ..Setup::default()
            },
            steps: [&[Step::Deploy { project: Shop }], self.steps].concat(),
        }
    }
}
