//! Runs one sequence of steps in a new lab, up to the first violation.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use weft_testbed::pace;

use super::{
    check::Checker,
    declarations::is_default,
    journal::Journal,
    node::Node,
    outcome::{Failure, Outcome, Violation},
    step::{Script, Setup, Step},
    world::World,
};

#[derive(Clone, Debug)]
pub(super) struct Runner {
    /// The binary of the previous release.
    pub(super) previous: Option<PathBuf>,
    /// The time that each phase of a check may take.
    pub(super) timeout: Duration,
    /// The directory for the steps, logs and kernel state of a failed run.
    pub(super) evidence: Option<PathBuf>,
    /// Whether to keep the lab of a failed run until its file `hold` is deleted.
    pub(super) hold: bool,
}

#[derive(Debug)]
pub(super) struct Report {
    /// The steps that applied.
    pub(super) script: Script,
    pub(super) violations: Vec<Violation>,
}

impl Runner {
    pub(super) fn replay(&self, script: &Script, journal: &Journal) -> anyhow::Result<Report> {
        let mut steps = script.steps.iter().cloned();
        self.run(&script.setup, journal, |_| steps.next())
    }

    /// Takes the steps that `next` returns. Fails only if the lab cannot be built or saved.
    pub(super) fn run(
        &self,
        setup: &Setup,
        journal: &Journal,
        next: impl FnMut(&World) -> Option<Step>,
    ) -> anyhow::Result<Report> {
        let world = World::build(setup, self.previous.as_deref())?;
        let mut script = Script { setup: setup.clone(), steps: Vec::new() };
        let outcome = self.take_all(&world, journal, next, &mut script.steps);
        // A panic explains any other violation.
        let mut violations: Vec<_> = world.nodes.iter().flat_map(panics).collect();
        violations.extend(outcome.err().into_iter().flat_map(Failure::into_violations));
        for Violation { kind, detail } in &violations {
            journal.note(&format!("VIOLATION {kind}: {detail}"));
        }
        if let Some(dir) = self.evidence.as_ref().filter(|_| !violations.is_empty()) {
            save(dir, &world, &script, journal)
                .with_context(|| format!("cannot save the run in {}", dir.display()))?;
        }
        if self.hold && !violations.is_empty() {
            hold(&world)?;
        }
        world.finish();
        Ok(Report { script, violations })
    }

    fn take_all(
        &self,
        world: &World,
        journal: &Journal,
        mut next: impl FnMut(&World) -> Option<Step>,
        taken: &mut Vec<Step>,
    ) -> Outcome {
        let mut checker = Checker::new(world, journal, self.timeout)?;
        while let Some(step) = next(world) {
            let outcome = match step {
                Step::Check => checker.check(),
                Step::CheckDegraded => checker.check_degraded(),
                Step::CheckStatus => checker.check_status(taken),
                Step::CheckEmpty => checker.check_empty(),
                _ => world.take(&step),
            };
            if matches!(outcome, Err(Failure::Skipped)) {
                continue;
            }
            journal.note(&step.line());
            journal.count("steps", 1);
            taken.push(step.clone());
            match outcome {
                Ok(()) => count_containers(&step, journal),
                Err(Failure::Refused(why)) if world.has_faults() && step != Step::CheckEmpty => {
                    journal.note(&format!("  refused: {why}"));
                    journal.count("refusals", 1);
                }
                Err(failure) => return Err(failure),
            }
            let violations = world.traffic.take_violations();
            if !violations.is_empty() {
                return Err(Failure::Violated(violations));
            }
        }
        Ok(())
    }
}

fn count_containers(step: &Step, journal: &Journal) {
    if let Step::Run { container, .. } = step {
        journal.count("Compose containers", container.project.is_some().into());
        journal.count("labelled containers", (!is_default(&container.labels)).into());
    }
}

fn panics(node: &Node) -> Vec<Violation> {
    let log = node.host.log_tail(usize::MAX);
    let lines = log.lines().filter(|line| line.contains("panicked"));
    lines.map(|line| Violation::new("panic", format!("h{}: {line}", node.number))).collect()
}

fn save(dir: &Path, world: &World, script: &Script, journal: &Journal) -> anyhow::Result<()> {
    fs::create_dir_all(dir)?;
    fs::write(dir.join("steps.jsonl"), script.text())?;
    fs::write(dir.join("journal.log"), journal.text())?;
    fs::write(dir.join("model.txt"), format!("{:#?}\n", *world.model()))?;
    for Node { number, host, docker, .. } in &world.nodes {
        fs::write(dir.join(format!("h{number}.log")), host.log_tail(usize::MAX))?;
        if let Some(docker) = docker {
            fs::write(dir.join(format!("h{number}-docker.log")), docker.log_tail(usize::MAX))?;
        }
    }
    for Node { number, host, .. } in world.running() {
        fs::write(dir.join(format!("h{number}.txt")), host.exec(&["sh", "-c", DUMP])?.stdout)?;
    }
    Ok(())
}

#[expect(clippy::print_stdout, reason = "the user needs the lab's directory")]
fn hold(world: &World) -> anyhow::Result<()> {
    let (dir, file) = (world.lab.dir().display(), world.lab.dir().join("hold"));
    fs::write(&file, "")?;
    println!("Enter a host with {dir}/h1/enter. Delete {} to continue.", file.display());
    while file.exists() {
        pace(Duration::from_millis(500));
    }
    Ok(())
}

/// Prints the state of a host.
const DUMP: &str = r#"
exec 2>&1
weft status --details; weft ps; weft service ls; weft policy ls
ip address; nft list ruleset; conntrack -L -p udp
for name in $(ls /run/netns); do
  echo "== $name"
  ip netns exec "$name" sh -c 'ip address; ip route show table all; ip neigh; bridge fdb
    nft list ruleset; conntrack -L -p udp'
done
cat /var/lib/weft/state.json
"#;
