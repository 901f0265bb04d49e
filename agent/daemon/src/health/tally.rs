//! Applies the thresholds of a health check to its probes.

use weft_model::{Check, CheckResult};

use super::failure::Failure;

/// Turns the probe results of one health check into a check result.
///
/// A new backend has no check result, and its first failure makes it unhealthy immediately. It becomes
/// healthy after `rise` consecutive successes, and unhealthy again after `fall` consecutive
/// failures. Each repeated flap doubles the required successes, until the backend has been stable
/// for [`STABLE_SUCCESSES`] probes.
#[derive(Clone, Debug)]
pub(super) struct Tally {
    rise: u16,
    fall: u16,
    result: Option<CheckResult>,
    /// The failure that made the backend unhealthy. `None` if the check result was inherited.
    cause: Option<Failure>,
    /// The number of consecutive probe results that contradict the check result.
    against: u16,
    /// The number of recent transitions from healthy to unhealthy.
    flaps: u32,
    /// The number of consecutive successes while healthy.
    steady: u32,
}

impl Tally {
    /// Creates a tally that keeps the `inherited` check result until probes change it. Editing a check
    /// or restarting the agent therefore does not take the service down.
    pub(super) fn new(check: &Check, inherited: Option<CheckResult>) -> Self {
        let rise = check.rise.max(1);
        let fall = check.fall.max(1);
        let result = inherited.map(CheckResult::settled);
        Self { rise, fall, result, cause: None, against: 0, flaps: 0, steady: 0 }
    }

    pub(super) fn result(&self) -> Option<&CheckResult> {
        self.result.as_ref()
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.result == Some(CheckResult::Healthy)
    }

    /// Records one probe result. Returns whether the check result changed.
    pub(super) fn count(&mut self, outcome: Result<(), Failure>) -> bool {
        match outcome {
            Ok(()) if self.is_healthy() => {
                self.stay_healthy();
                false
            }
            Ok(()) => self.count_towards_recovery(),
            Err(failure) if self.is_healthy() => self.count_towards_failure(failure),
            Err(failure) => self.stay_unhealthy(failure),
        }
    }

    /// Records a success of a healthy backend. A long run of successes clears its earlier flaps.
    fn stay_healthy(&mut self) {
        self.against = 0;
        self.steady += 1;
        if self.steady >= STABLE_SUCCESSES {
            self.flaps = 0;
        }
    }

    /// Records a success of a backend that is not healthy. Returns whether it has become healthy.
    fn count_towards_recovery(&mut self) -> bool {
        self.against += 1;
        let has_recovered = self.against >= self.successes();
        if has_recovered {
            self.set(CheckResult::Healthy, None);
        }
        has_recovered
    }

    /// Records a failure of a healthy backend. Returns whether it has become unhealthy.
    fn count_towards_failure(&mut self, failure: Failure) -> bool {
        self.against += 1;
        self.steady = 0;
        let has_failed = self.against >= self.fall;
        if has_failed {
            self.flaps += 1;
            self.set(CheckResult::Unhealthy(self.reason(&failure)), Some(failure));
        }
        has_failed
    }

    /// Records a failure of a backend that is not healthy. Returns whether the check result changed.
    ///
    /// Each new check result is published to all nodes. The result therefore changes only if the
    /// failure has a new cause, and not if merely its text differs.
    fn stay_unhealthy(&mut self, failure: Failure) -> bool {
        self.against = 0;
        let is_new_cause = !self.cause.as_ref().is_some_and(|cause| cause.has_same_cause(&failure));
        if is_new_cause {
            self.set(CheckResult::Unhealthy(self.reason(&failure)), Some(failure));
        }
        is_new_cause
    }

    /// Returns the number of consecutive successes needed to become healthy. The first flap adds no
    /// penalty.
    fn successes(&self) -> u16 {
        let doublings = self.flaps.saturating_sub(1).min(MAX_DOUBLINGS);
        self.rise.saturating_mul(1 << doublings)
    }

    fn reason(&self, failure: &Failure) -> String {
        match self.flaps {
            0 | 1 => failure.to_string(),
            flaps => format!(
                "{failure}; the backend has failed {flaps} times recently and needs {} \
                 successes in a row to recover",
                self.successes()
            ),
        }
    }

    fn set(&mut self, result: CheckResult, cause: Option<Failure>) {
        self.result = Some(result);
        self.cause = cause;
        self.against = 0;
        self.steady = 0;
    }
}

/// The number of consecutive successes after which earlier flaps are forgotten.
const STABLE_SUCCESSES: u32 = 60;
/// The maximum number of times that flapping doubles the required successes.
const MAX_DOUBLINGS: u32 = 5;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_model::Probe;

    use super::*;

    proptest! {
        #[test]
        fn result_follows_rise_and_fall(
            (rise, fall) in (1u16..5, 1u16..5),
            start in prop_oneof![
                Just(None),
                Just(Some(CheckResult::Healthy)),
                Just(Some(CheckResult::Warming(30))),
                Just(Some(CheckResult::Unhealthy("before".into()))),
            ],
            outcomes in prop::collection::vec(any::<bool>(), 0..60),
        ) {
            let mut tally = Tally::new(&check(rise, fall), start.clone());
            let mut healthy = start.clone().map(CheckResult::settled) == Some(CheckResult::Healthy);
            let (mut row, mut flaps) = (0, 0);
            let mut last = None;
            for success in outcomes {
                row = if last == Some(success) { row + 1 } else { 1 };
                last = Some(success);
                let before = tally.result().cloned();
                let changed = tally.count(outcome(success));
                prop_assert_eq!(changed, tally.result() != before.as_ref());
                match success {
                    true if row >= rise << u16::saturating_sub(flaps, 1).min(5) => healthy = true,
                    false if row >= fall => {
                        flaps += u16::from(healthy);
                        healthy = false;
                    }
                    _ => {}
                }
                prop_assert_eq!(tally.result() == Some(&CheckResult::Healthy), healthy);
                prop_assert!(tally.result().is_some() || success);
            }
        }
    }

    #[test]
    fn new_backend_needs_rise_successes() {
        let mut tally = Tally::new(&check(2, 3), None);
        assert!(!tally.count(Ok(())));
        assert_eq!(tally.result(), None);
        assert!(tally.count(Ok(())));
        assert_eq!(tally.result(), Some(&CheckResult::Healthy));
    }

    #[test]
    fn flapping_doubles_required_successes() {
        let mut tally = Tally::new(&check(2, 1), Some(CheckResult::Healthy));
        let successes = |tally: &mut Tally| {
            assert!(tally.count(outcome(false)));
            (1..).find(|_| tally.count(Ok(()))).unwrap()
        };
        let taken: Vec<u32> = (0..8).map(|_| successes(&mut tally)).collect();
        assert_eq!(taken, [2, 4, 8, 16, 32, 64, 64, 64]);
        assert!(tally.count(outcome(false)));
        let Some(CheckResult::Unhealthy(why)) = tally.result() else { panic!("{tally:?}") };
        assert!(why.contains("9 times") && why.contains("64 successes"), "{why}");
        for _ in 0..64 + STABLE_SUCCESSES {
            tally.count(Ok(()));
        }
        assert_eq!(successes(&mut tally), 2);
    }

    #[test]
    fn first_failure_sets_result_with_reason() {
        let mut tally = Tally::new(&check(2, 3), None);
        assert!(tally.count(outcome(false)));
        let result = tally.result().unwrap();
        assert!(
            matches!(result, CheckResult::Unhealthy(why) if why.contains("200 ms")),
            "{result:?}"
        );
    }

    #[test]
    fn same_cause_with_new_output_keeps_result() {
        let mut tally = Tally::new(&check(1, 1), None);
        let exit =
            |output: &str| Failure::Exit { status: "exit status: 1".into(), output: output.into() };
        assert!(tally.count(Err(exit("at 10:00"))));
        assert!(!tally.count(Err(exit("at 10:01"))));
        assert!(tally.count(outcome(false)));
    }

    fn outcome(success: bool) -> Result<(), Failure> {
        if success { Ok(()) } else { Err(Failure::TimedOut { milliseconds: 200 }) }
    }

    fn check(rise: u16, fall: u16) -> Check {
        Check { probe: Probe::Engine, interval: 1000, timeout: 200, rise, fall, slow_start: 0 }
    }
}
