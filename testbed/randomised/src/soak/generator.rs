//! Chooses the steps of a run.
//!
//! A seed fixes the choices, given the model. It does not fix timing, node IDs or addresses.

mod draw;
mod incidents;

use std::collections::VecDeque;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use self::draw::{Draw, Weights};
use super::{
    model::Model,
    step::{Setup, Step},
};
use crate::harness::site_plan::SitePlan;

/// The operations, with their relative frequencies.
const OPERATIONS: Weights = &[
    ("create-network", 8),
    ("remove-network", 3),
    ("add-to-docker", 6),
    ("allow-labels", 3),
    ("run", 16),
    ("stop", 8),
    ("attach", 7),
    ("detach", 4),
    ("set-health", 5),
    ("drain", 4),
    ("drain-host", 2),
    ("put-service", 14),
    ("remove-service", 3),
    ("add-policy", 7),
    ("remove-policy", 5),
    ("apply", 4),
    ("rename", 1),
    ("together", 10),
];

const FAULTS: Weights = &[
    ("kill", 8),
    ("crash-during", 8),
    ("freeze", 4),
    ("power-off", 5),
    ("cut", 8),
    ("flush", 3),
    ("damage", 6),
    ("unplug", 2),
    ("readdress", 3),
    ("evict", 2),
    ("rejoin", 2),
    ("upgrade", 2),
    ("start", 5),
    ("mend", 2),
    ("pause", 4),
];

/// The faults that leave every agent running, so that only `weft status` can reveal them.
const SILENT_FAULTS: Weights =
    &[("drop-tcp", 1), ("take-port", 1), ("firewall", 1), ("sicken", 1), ("kill-upstream", 1)];

/// Most seeds concentrate on a few kinds of fault, so that these meet each other often.
const MIXES: [Weights; 5] = [
    FAULTS,
    &[("damage", 10), ("unplug", 3), ("flush", 2), ("kill", 5), ("freeze", 1), ("start", 2)],
    &[("evict", 5), ("rejoin", 8), ("power-off", 3), ("readdress", 3), ("cut", 3), ("start", 2)],
    &[("crash-during", 10), ("kill", 1), ("start", 1), ("upgrade", 1)],
    &[("cut", 8), ("power-off", 3), ("kill", 3), ("start", 5), ("mend", 2), ("pause", 3)],
];

/// The operations that fill a new cluster, with their numbers.
const OPENING: Weights = &[
    ("create-network", 2),
    ("allow-labels", 1),
    ("run", 3),
    ("add-to-docker", 1),
    ("run", 5),
    ("put-service", 3),
    ("add-policy", 2),
    ("attach", 2),
];

/// Returns the names that `--without` accepts.
pub(super) fn optional_features() -> Vec<&'static str> {
    let steps = OPERATIONS.iter().chain(FAULTS).chain(SILENT_FAULTS).map(|(kind, _)| *kind);
    let checks = ["check-degraded", "check-status", "incidents"];
    steps.chain(checks).chain(["docker", "labels", "previous", "site"]).collect()
}

#[derive(Debug)]
pub(super) struct Generator {
    pub(super) setup: Setup,
    rng: StdRng,
    without: Vec<String>,
    plan: VecDeque<Slot>,
}

/// A place in a run. Its step is chosen only when it is due, because that depends on the model.
#[derive(Clone, Debug)]
enum Slot {
    Among(Weights),
    Fixed(Step),
}

impl Generator {
    /// Plans a run of `rounds` rounds, each of which ends with a check. Even seeds have Docker, and
    /// multiples of three have the previous release. Two seeds in seven lack the fast path, on one
    /// host or on all.
    pub(super) fn new(seed: u64, hosts: u8, rounds: u32, without: Vec<String>) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let has = |feature| !without.iter().any(|it| it == feature);
        let previous = rng.random_range(1..=hosts);
        let setup = Setup {
            hosts,
            docker: if seed.is_multiple_of(2) && has("docker") { vec![1, 2] } else { Vec::new() },
            previous: (seed.is_multiple_of(3) && has("previous"))
                .then_some(previous)
                .into_iter()
                .collect::<Vec<_>>(),
            slow: match seed % 7 {
                0 => (1..=hosts).collect(),
                4 => vec![1],
                _ => Vec::new(),
            },
            site: if has("site") { SitePlan::draw(seed, hosts) } else { SitePlan::default() },
        };

        let faults = Slot::Among(MIXES[(seed % 5) as usize]);
        let mut plan = VecDeque::new();
        for entry in OPENING {
            plan.extend((0..entry.1).map(|_| Slot::Among(std::slice::from_ref(entry))));
        }
        plan.push_back(Slot::Fixed(Step::Check));
        for _ in 0..rounds {
            let is_faulty = rng.random_bool(0.85);
            if is_faulty {
                let is_silent = rng.random_bool(0.4);
                plan.push_back(if is_silent { Slot::Among(SILENT_FAULTS) } else { faults.clone() });
                if (is_silent || rng.random_bool(0.5)) && has("check-status") {
                    plan.push_back(Slot::Fixed(Step::CheckStatus));
                }
                if rng.random_bool(0.25) && has("check-degraded") {
                    plan.push_back(Slot::Fixed(Step::CheckDegraded));
                }
            }
            for _ in 0..rng.random_range(2..26) {
                let is_fault = is_faulty && rng.random_bool(0.3);
                plan.push_back(if is_fault { faults.clone() } else { Slot::Among(OPERATIONS) });
            }
            plan.push_back(Slot::Fixed(Step::Check));
        }
        if has("incidents") {
            plan.extend(incidents::plan(seed, &setup, &without).into_iter().map(Slot::Fixed));
        }
        plan.push_back(Slot::Fixed(Step::CheckEmpty));
        Self { setup, rng, without, plan }
    }

    /// Returns the next step. `running` lists the hosts whose agent is running.
    pub(super) fn next(&mut self, model: &Model, running: &[u8]) -> Option<Step> {
        loop {
            let Self { setup, rng, without, plan } = self;
            match plan.pop_front()? {
                Slot::Fixed(step) => return Some(step),
                Slot::Among(weights) => {
                    let step = Draw { rng, setup, without, model, running }.step(weights, None);
                    if step.is_some() {
                        return step;
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{
        harness::Replayable as _,
        soak::{
            model::{Fact, Key, Network},
            step::Script,
        },
    };

    #[test]
    fn every_kind_of_step_is_generated_and_survives_the_file() {
        let mut kinds = BTreeSet::new();
        for script in (0..20).map(|seed| script(seed, &[])) {
            assert_eq!(Script::parse(&script.text()).unwrap(), script);
            kinds.extend(script.steps.iter().map(Step::kind));
        }
        for (kind, _) in OPERATIONS.iter().chain(FAULTS).chain(SILENT_FAULTS) {
            assert!(kinds.contains(*kind), "{kind}");
        }
    }

    #[test]
    fn excluded_features_appear_nowhere() {
        for script in (0..20).map(|seed| script(seed, &["stop", "kill", "docker", "labels"])) {
            for word in
                [r#""stop""#, r#""kill""#, r#""docker":true"#, r#":"docker""#, r#""publish""#]
            {
                assert!(!script.text().contains(word), "{word} in {}", script.text());
            }
        }
    }

    #[test]
    fn four_seeds_have_every_incident() {
        let text: String = (5..9).map(|seed| script(seed, &[]).text()).collect();
        for word in ["link-away", "agent-down", "route-lost", "full", "hanging", "slow", "late"] {
            assert!(text.contains(&format!(r#":"{word}""#)), "{word}");
        }
    }

    #[test]
    fn seed_fixes_the_steps() {
        assert_eq!(script(7, &[]), script(7, &[]));
        assert_ne!(script(7, &[]).steps, script(8, &[]).steps);
    }

    fn script(seed: u64, without: &[&str]) -> Script {
        let mut model = Model::default();
        let network =
            Network { name: "d0".into(), encrypted: false, docker: false, subnets: vec![] };
        model.set(Key::Network("1".into()), Some(Fact::Network(network)));
        let without = without.iter().map(ToString::to_string).collect();
        let mut generator = Generator::new(seed, 4, 10, without);
        let steps = std::iter::from_fn(|| generator.next(&model, &[1, 2, 3])).collect();
        Script { setup: generator.setup, steps }
    }
}
