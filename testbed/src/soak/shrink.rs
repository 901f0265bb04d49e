//! Removes the steps of a failed run that do not matter.

use std::collections::BTreeSet;

use super::{
    in_parallel,
    step::{Script, Step},
};

/// Returns a smaller script that still fails, by trying up to `jobs` candidates at a time.
///
/// If a candidate fails in the same way, `replay` returns the steps of it that applied.
/// `progress` receives each smaller script.
pub(super) fn shrink(
    mut script: Script,
    jobs: usize,
    replay: impl Fn(&Script) -> Option<Script> + Sync,
    mut progress: impl FnMut(&Script),
) -> Script {
    let mut passed: Vec<Script> = Vec::new();
    loop {
        // Large removals come first. A part of a script that passed is unlikely to fail, so it is
        // tried only if it lacks a single step.
        let mut batch = Vec::new();
        for candidate in candidates(&script) {
            let is_large = candidate.steps.len() + 1 < script.steps.len();
            let covers = |it: &Script| *it == candidate || is_large && contains(it, &candidate);
            if batch.len() < jobs && !batch.contains(&candidate) && !passed.iter().any(covers) {
                batch.push(candidate);
            }
        }
        if batch.is_empty() {
            return script;
        }
        let results = in_parallel(&batch, jobs, &replay);
        let tried = batch.into_iter().zip(&results);
        passed.extend(tried.filter(|(_, failed)| failed.is_none()).map(|(candidate, _)| candidate));
        if let Some(smallest) = results.into_iter().flatten().min_by_key(size) {
            script = smallest;
            progress(&script);
        }
    }
}

/// Returns whether the steps of `part` are a subsequence of those of `whole`.
fn contains(whole: &Script, part: &Script) -> bool {
    let mut steps = whole.steps.iter();
    whole.setup == part.setup && part.steps.iter().all(|step| steps.any(|it| it == step))
}

/// Returns the simplifications of `script`. Each keeps the last step, which found the violation.
fn candidates(script: &Script) -> Vec<Script> {
    let Script { setup, steps } = script;
    let Some((last, rest)) = steps.split_last() else { return Vec::new() };
    let without = |is_removed: &dyn Fn(usize, &Step) -> bool| {
        let kept = rest.iter().enumerate().filter(|(at, step)| !is_removed(*at, step));
        let steps = kept.map(|(_, step)| step).chain([last]).cloned().collect();
        Script { setup: setup.clone(), steps }
    };
    let mut all = vec![script.clone(), script.clone()];
    all[0].setup.docker.clear();
    all[1].setup.previous.clear();
    let mut removals = Vec::new();
    // Most violations need only networks, containers and one other kind of step.
    for kind in rest.iter().map(Step::kind).collect::<BTreeSet<_>>() {
        let is_basic = |step: &Step| matches!(step, Step::CreateNetwork { .. } | Step::Run { .. });
        removals.push(without(&|_, step| !is_basic(step) && step.kind() != kind));
        removals.push(without(&|_, step| step.kind() == kind));
    }
    let mut length = rest.len();
    while length > 1 {
        length = length.div_ceil(2);
        removals.extend(
            (0..rest.len().div_ceil(length)).map(|chunk| without(&|at, _| at / length == chunk)),
        );
    }
    removals.sort_by_key(size);
    all.extend(removals);
    for (at, step) in steps.iter().enumerate() {
        for simpler in simplifications(step) {
            let mut candidate = script.clone();
            candidate.steps[at] = simpler;
            all.push(candidate);
        }
    }
    all.retain(|candidate| size(candidate) < size(script));
    all
}

/// Returns the steps that do a part of a compound step.
fn simplifications(step: &Step) -> Vec<Step> {
    match step {
        Step::CrashDuring { operation, .. } => vec![(**operation).clone()],
        Step::Together { steps } if steps.len() == 1 => steps.clone(),
        Step::Together { steps } => {
            let without = |at| Step::Together { steps: [&steps[..at], &steps[at + 1..]].concat() };
            (0..steps.len()).map(without).collect()
        }
        _ => Vec::new(),
    }
}

fn size(script: &Script) -> (usize, usize) {
    (script.steps.len(), script.text().len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::soak::step::Setup;

    #[test]
    fn only_the_necessary_steps_remain() {
        let pause = |seconds| Step::Pause { seconds };
        let mut steps: Vec<_> = (0..40).map(pause).collect();
        steps[20] = Step::Together { steps: vec![pause(20), Step::Mend, pause(21)] };
        steps.push(Step::Check);
        let setup = Setup { hosts: 3, docker: vec![1], previous: vec![2], slow: vec![] };
        let fails = |script: &Script| {
            let needed = [r#""seconds":7}"#, "mend", r#""seconds":33}"#, r#""previous":[2]"#];
            needed.iter().all(|text| script.text().contains(text)).then(|| script.clone())
        };

        let shrunk = shrink(Script { setup, steps }, 3, fails, |_| ());

        assert_eq!(shrunk.steps, [pause(7), Step::Mend, pause(33), Step::Check]);
        assert_eq!(
            shrunk.setup,
            Setup { hosts: 3, docker: vec![], previous: vec![2], slow: vec![] }
        );
    }
}
