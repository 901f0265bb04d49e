//! Takes steps in a new lab, and tries every connection after each.

use std::{collections::BTreeSet, time::Duration};

use serde::Serialize;
use serde_json::json;
use weft_testbed::pace;

use super::{
    expectation::Expectation,
    model::Model,
    probes::{self, Probe},
    step::{Setup, Step},
    world::World,
};
use crate::harness::{
    Replayable as _, Report, Run, Script,
    node::text,
    outcome::{Failure, Outcome, Violation, repeat},
};

/// Fails only if the lab cannot be built or saved.
pub(super) fn run(
    run: &Run,
    keep_going: bool,
    next_step: impl FnMut(&Model) -> Option<Step>,
) -> anyhow::Result<Report<Step>> {
    let mut runner = Runner {
        run,
        keep_going,
        world: World::build()?,
        model: Model::default(),
        taken: Vec::new(),
        violations: Vec::new(),
        exceptions: BTreeSet::new(),
    };
    let outcome = runner.take_all(next_step);

    let Runner { world, model, taken, mut violations, .. } = runner;
    violations.extend(outcome.err().into_iter().flat_map(Failure::into_violations));
    let outcome = if violations.is_empty() { Ok(()) } else { Err(Failure::Violated(violations)) };
    let script = Script { setup: Setup {}, steps: taken };
    let intent = ("intent.txt", format!("{model:#?}\n"));
    let report = run.conclude(script, outcome, &world.lab, &world.nodes, intent)?;
    world.finish();
    Ok(report)
}

struct Runner<'a> {
    run: &'a Run,
    keep_going: bool,
    world: World,
    model: Model,
    taken: Vec<Step>,
    /// The first violation of each kind.
    violations: Vec<Violation>,
    /// The names of the exceptions that have applied.
    exceptions: BTreeSet<String>,
}

impl Runner<'_> {
    fn take_all(&mut self, mut next_step: impl FnMut(&Model) -> Option<Step>) -> Outcome {
        while let Some(step) = next_step(&self.model) {
            if !self.model.applies(&step) {
                continue;
            }

            self.take(&step)?;
            self.check();
            if !self.violations.is_empty() && !self.keep_going {
                return Ok(());
            }
        }

        // The next check would have shown a late effect of any other step.
        pace(LATE_EFFECT_TIME);
        self.check();
        Ok(())
    }

    fn take(&mut self, step: &Step) -> Outcome {
        let journal = &self.run.journal;
        journal.note(&step.line());
        self.taken.push(step.clone());

        match self.world.perform(step, &self.model) {
            Ok(()) => {
                journal.count("accepted steps", 1);
                self.model.accept(step);
            }
            Err(Failure::Refused(output)) => {
                journal.note(&format!("  refused: {output}"));
                journal.count("refused steps", 1);
                if self.model.must_accept(step) {
                    self.report(Violation::new("needless-refusal", output));
                }
                self.model.refuse(step);
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    /// Waits until all probes have their expected results at once.
    fn check(&mut self) {
        let probes = probes::all(&self.model);
        let responses = repeat(
            self.run.timeout,
            || self.world.probe(&probes),
            |responses| self.new_violations(&probes, responses).is_empty(),
        );

        for violation in self.new_violations(&probes, &responses) {
            self.report(violation);
        }

        let journal = &self.run.journal;
        for probe in &probes {
            match &probe.expected {
                Expectation::Reaches(_) => journal.count("open probes", 1),
                Expectation::Fails(_) => journal.count("closed probes", 1),
                Expectation::Either(_) => journal.count("excepted probes", 1),
            }
        }
        self.note_exceptions(&probes, &responses);
    }

    fn new_violations(&self, probes: &[Probe], responses: &[Option<String>]) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (probe, server) in probes.iter().zip(responses) {
            let Some(fault) = probe.fault(server.as_deref()) else { continue };

            let kind = name(fault);
            if !self.has_reported(&kind) {
                let server = server.as_deref().unwrap_or("nothing");
                violations.push(Violation::new(kind, format!("{probe} reached {server}")));
            }
        }
        violations
    }

    fn report(&mut self, violation: Violation) {
        if !self.has_reported(&violation.kind) {
            self.run.journal.note(&format!("  {}: {}", violation.kind, violation.detail));
            self.run.journal.count(&violation.kind, 1);
            self.violations.push(violation);
        }
    }

    fn has_reported(&self, kind: &str) -> bool {
        self.violations.iter().any(|violation| violation.kind == kind)
    }

    /// Logs the first probe that each exception applies to, for each of its two results.
    fn note_exceptions(&mut self, probes: &[Probe], responses: &[Option<String>]) {
        for (probe, server) in probes.iter().zip(responses) {
            let Expectation::Either(exception) = &probe.expected else { continue };

            let result = if server.is_some() { "open" } else { "closed" };
            let summary = format!("exception {}, {result}", name(exception));
            if self.exceptions.insert(summary.clone()) {
                self.run.journal.note(&format!("  {summary}: {probe}"));
            }
        }
    }
}

fn name(variant: impl Serialize) -> String {
    text(&json!(variant))
}

const LATE_EFFECT_TIME: Duration = Duration::from_secs(3);
