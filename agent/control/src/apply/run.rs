//! The state machine of one `weft apply`: a dry run, then the changes, then a check of the result.
//!
//! A run never rolls a change back. A concurrent run on another host may have seen the new object
//! and reported success, and this run cannot find out whether that happened. To make up for this,
//! the dry run detects refusals before the first change. If a change still fails, the earlier
//! changes remain.

use std::time::Duration;

use super::{Current, Manifest, Options, Plan, Problem, Step, bare_names, plan};

/// The time to wait after a refusal before planning again, so that the changes of a concurrent run
/// can reach this host.
pub const RETRY_DELAY: Duration = Duration::from_millis(400);
/// The number of times that a run repeats steps without any progress.
const MAX_RETRIES: usize = 3;

/// The state of a run. The caller reads the declarations, passes them to [`next`](Self::next),
/// executes the result and reports its outcome, until the run ends.
#[derive(Debug)]
pub struct Run {
    manifest: Manifest,
    options: Options,
    is_checked: bool,
    /// The step that failed last, and whether a retry may succeed.
    failed: Option<(Step, bool)>,
    /// The length of the shortest plan so far. A shorter plan counts as progress. The value is
    /// reset when the dry run succeeds.
    shortest: usize,
    retries: usize,
    done: Vec<Step>,
}

/// The next action of a run.
#[derive(Debug)]
pub enum Next {
    /// Pass the steps to the agent's dry run, then call [`Run::checked`] or [`Run::failed`].
    Check(Plan),
    /// Send the steps in order. Call [`Run::sent`] for each, or stop at [`Run::failed`].
    Send(Vec<Step>),
    /// The declarations match the file. The plan holds the steps that this run made.
    Done(Plan),
}

/// The reason why a run ends before the declarations match the file.
#[derive(Debug)]
pub enum Failure {
    Problems(Vec<Problem>),
    /// This step was reported to [`Run::failed`], is still needed, and cannot be retried.
    Refused(Box<Step>),
    /// The step succeeds, but another client keeps changing its object.
    Contested(Box<Step>),
}

impl Run {
    pub fn new(manifest: Manifest, options: Options) -> Self {
        Self {
            manifest,
            options,
            is_checked: false,
            failed: None,
            shortest: usize::MAX,
            retries: 0,
            done: Vec::new(),
        }
    }

    /// Plans again from `current` and returns the next action. The new plan omits the steps that
    /// this run or a concurrent one has already executed.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be applied, or if repeating the steps makes no progress.
    pub fn next(&mut self, current: &Current) -> Result<Next, Failure> {
        bare_names::bind(&mut self.manifest, current).map_err(Failure::Problems)?;
        let plan = plan(&self.manifest, current, self.options).map_err(Failure::Problems)?;
        self.record_progress(&plan);
        let is_stuck = self.retries > MAX_RETRIES;

        // A failed step ends the run only if it is still needed and cannot be retried.
        let last_failure = self.failed.take();
        if let Some((step, is_retryable)) = last_failure {
            let is_still_needed = plan.steps.iter().any(|other| other.is_like(&step));
            let may_retry = is_retryable && !is_stuck;
            if is_still_needed && !may_retry {
                return Err(Failure::Refused(Box::new(step)));
            }
        }

        // No failure explains the lack of progress, so another client must be undoing the steps.
        if is_stuck && let Some(step) = plan.steps.first() {
            return Err(Failure::Contested(Box::new(step.clone())));
        }

        // Start with the dry run, then send steps until none is left.
        if !self.is_checked {
            Ok(Next::Check(plan))
        } else if plan.steps.is_empty() {
            Ok(Next::Done(Plan { steps: self.done.clone(), ..plan }))
        } else {
            Ok(Next::Send(plan.steps))
        }
    }

    /// Counts `plan` as progress if it is the shortest so far, and otherwise as a retry.
    fn record_progress(&mut self, plan: &Plan) {
        if plan.steps.len() < self.shortest {
            self.shortest = plan.steps.len();
        } else {
            self.retries += 1;
        }
    }

    /// Records that the dry run accepted all steps.
    pub fn checked(&mut self) {
        self.is_checked = true;
        self.shortest = usize::MAX;
        self.retries = 0;
    }

    /// Records that the agent accepted `step`.
    pub fn sent(&mut self, step: Step) {
        self.done.push(step);
    }

    /// Records that `step` failed. `is_retryable` means that a concurrent change may have caused
    /// the error.
    pub fn failed(&mut self, step: Step, is_retryable: bool) {
        self.failed = Some((step, is_retryable));
    }

    /// Returns the steps that the agent has accepted.
    pub fn done(&self) -> &[Step] {
        &self.done
    }

    /// Returns the file, with its bare names bound as in the last plan.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }
}
