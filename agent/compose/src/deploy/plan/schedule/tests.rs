use rand::RngExt as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::Value;
use serde_json::json;

use super::*;
use crate::deploy::plan::health::Health;
use crate::deploy::plan::unit::Status;
use crate::deploy::plan::unit::Task;
use crate::fixture::project;

#[test]
fn broken_release_stops_at_its_first_replica() {
    let mut site = Site::new(json!({"api": {}, "web": {}}), &["api", "api", "web"]);
    site.broken = vec!["api"];

    assert_eq!(site.run(), ["replace api@0", "wait for api@0"]);
    assert_eq!(site.run(), ["wait for api@0"]);
}

#[test]
fn fix_reaches_the_failed_members_first_and_together() {
    let mut site = Site::new(json!({"a": {}, "b": {}, "c": {}}), &["a", "b", "c"]);
    site.fail(1);
    site.fail(2);

    assert_eq!(site.run(), ["start b@1 c@2", "replace a@0"]);
}

#[test]
fn fix_runs_its_migration_but_leaves_a_working_dependency_for_later() {
    let services = json!({
        "db": {},
        "migrate": {"depends_on": {"db": {"condition": HEALTHY}}},
        "web": {"depends_on": {"migrate": {"condition": COMPLETED}, "db": {}}},
    });
    let mut site = Site::new(services, &["db", "migrate", "web", "web"]);
    site.units[1].status = Status { has_completed: true, ..Status::default() };
    site.fail(2);

    let mut unfinished = site.units.clone();
    unfinished[2].is_replaced = true;

    assert_eq!(site.run(), ["replace db@0", "start migrate@1", "start web@2", "replace web@3"]);
    site.units = unfinished;
    assert_eq!(site.run(), ["start migrate@1", "start web@2", "replace db@0", "replace web@3"]);
}

#[test]
fn only_the_named_services_count() {
    let mut site = Site::new(json!({"api": {}, "web": {}}), &["api", "web"]);
    site.fail(1);
    site.units[1] =
        Unit { role: Role::Unaffected, task: None, is_replaced: true, ..site.units[1].clone() };

    assert_eq!(site.run(), ["replace api@0"]);
}

#[test]
fn data_goes_first_and_a_standby_before_its_active_backend() {
    let mut site = Site::new(json!({"app": {}, "db": {}}), &["app", "app", "db"]);
    site.units[1].status.is_standby = true;
    site.units[2].has_data = true;

    assert_eq!(site.run(), ["replace db@2", "replace app@1", "replace app@0"]);
}

#[test]
fn replicas_of_a_job_run_in_turn() {
    let services = json!({"job": {}, "web": {"depends_on": {"job": {"condition": COMPLETED}}}});
    let mut site = Site::new(services, &["job", "job", "web"]);
    site.units.iter_mut().for_each(|unit| unit.status = Status::default());

    assert_eq!(site.run(), ["start job@0", "start job@1", "start web@2"]);
}

#[test]
fn failed_replica_of_a_job_runs_first() {
    let services = json!({
        "db": {},
        "job": {"depends_on": {"db": {}}},
        "web": {"depends_on": {"job": {"condition": COMPLETED}}},
    });
    let mut site = Site::new(services, &["db", "job", "job"]);
    site.units[1].status = Status { has_completed: true, ..Status::default() };
    site.fail(2);
    site.units[2].is_replaced = true;

    assert_eq!(site.run(), ["start job@2", "replace db@0", "start job@1"]);
}

#[test]
fn service_leaves_its_host_only_once_its_successor_works() {
    for (old_name, broken, expected) in [
        ("web", vec![], "replace web@0"),
        ("web", vec!["web"], "wait for web@1"),
        ("renamed", vec![], "replace renamed@0"),
        ("renamed", vec!["web"], "wait for web@1"),
    ] {
        let mut site = Site::new(json!({"web": {}}), &[old_name, "web"]);
        site.units[0].task = Some(Task::Remove);
        site.units[1] = Unit::new([1; 16].into(), "web", Role::Required, Some(Task::Start));
        site.broken = broken;

        assert_eq!(site.run(), ["start web@1", expected]);
    }
}

/// Every rollout of a good release ends with all tasks done, whatever an earlier one has left.
/// `Site::run` checks that no working container stops too early.
#[test]
fn good_release_always_finishes() {
    const NAMES: [&str; 4] = ["a", "b", "c", "d"];
    for seed in 0..20_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut services = json!({});
        for (position, name) in NAMES.iter().enumerate() {
            services[name] = json!({"depends_on": {}});
            for needed in &NAMES[position + 1..] {
                let condition = ["service_started", HEALTHY, COMPLETED].choose(&mut random);
                if random.random_ratio(1, 3) {
                    services[name]["depends_on"][needed] = json!({"condition": condition});
                }
            }
        }

        let names: Vec<_> = (0..7).map(|_| *NAMES.choose(&mut random).unwrap()).collect();
        let mut site = Site::new(services, &names);
        for index in 0..names.len() {
            match random.random_range(0..8) {
                0 => site.fail(index),
                1 => site.units[index].status = Status::default(),
                2 => site.units[index].task = Some(Task::Remove),
                // It worked before the command, and fails since its database has stopped.
                3 => site.units[index].status.health = Health::new(State::Failing, ""),
                4 => site.units[index].obstacles.push((index + 1) % names.len()),
                5 => site.units[index].status = Status { has_completed: true, ..Status::default() },
                _ => {}
            }
            site.units[index].is_replaced = random.random_ratio(1, 3);
        }

        let steps = site.run();
        assert!(site.units.iter().all(|unit| !unit.is_pending()), "seed {seed}: {steps:?}");
    }
}

struct Site {
    project: Project,
    units: Vec<Unit>,
    /// The services whose new containers fail.
    broken: Vec<&'static str>,
}

impl Site {
    /// Gives each of `names` a host of its own, with an outdated container that works.
    fn new(services: Value, names: &[&str]) -> Self {
        let mut units = Vec::new();
        for (number, name) in (0..).zip(names) {
            let unit = Unit::new([number; 16].into(), name, Role::Required, Some(Task::Update));
            units.push(Unit { status: working(), ..unit });
        }
        Self { project: project(services), units, broken: Vec::new() }
    }

    fn fail(&mut self, index: usize) {
        let health = Health::new(State::Failing, "is unhealthy");
        self.units[index].status = Status { health, is_running: true, ..Status::default() };
    }

    /// Carries out the steps until the rollout is done, or would wait for ever.
    fn run(&mut self) -> Vec<String> {
        let mut steps = Vec::new();
        loop {
            let (verb, indices) = match Schedule::new(&self.project, &self.units).next(None) {
                Step::Done => return steps,
                Step::Start(indices) => ("start", indices),
                Step::Replace(index) => ("replace", vec![index]),
                Step::Wait(indices) => ("wait for", indices),
                Step::Fail(index) => ("fail at", vec![index]),
            };
            let names =
                indices.iter().map(|index| format!("{}@{index}", self.units[*index].service));
            steps.push(format!("{verb} {}", names.into_iter().collect::<Vec<_>>().join(" ")));

            match verb {
                "start" | "replace" => indices.into_iter().for_each(|index| self.execute(index)),
                _ => return steps,
            }
        }
    }

    fn execute(&mut self, index: usize) {
        let unit = self.units[index].clone();
        if unit.task.unwrap().stops() && unit.status.is_protected && unit.works() {
            assert!(!self.units.iter().any(Unit::holds_up_all), "{index} of {:#?}", self.units);
        }

        self.units[index].task = None;
        self.units[index].is_replaced = unit.task != Some(Task::Start);
        self.units[index].status = working();
        if unit.is_leaving() {
            self.units[index].role = Role::Unaffected;
        } else if self.broken.contains(&unit.service.as_str()) {
            self.fail(index);
        }
    }
}

fn working() -> Status {
    Status {
        is_running: true,
        is_protected: true,
        is_healthy: true,
        has_completed: true,
        ..Status::default()
    }
}
