//! Chooses the events of a run.

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use weft_testbed::Disk;

use super::{
    incident::Incident,
    model::{MAX_REPLICAS, Model},
    project::{HOSTS, Part, Project, Service},
    step::{Script, Setup, Step},
};
use crate::harness::{Replayable as _, site_plan::SitePlan};

/// Returns the names that `--without` accepts.
pub(super) fn optional_features() -> Vec<String> {
    let kinds = events(Part::TRAEFIK, 1, 1).map(|(step, _)| step.kind());
    kinds
        .into_iter()
        .chain(["incidents", "previous", "site", "traefik"].map(String::from))
        .collect()
}

/// Deploys a project, then takes `count` events. Odd seeds deploy the second project too, and
/// multiples of three run Docker with `--live-restore`. Multiples of four start with the previous
/// release, and upgrade a host before each of their first events.
pub(super) fn script(seed: u64, count: usize, without: &[String]) -> Script {
    let has = |feature: &str| !without.iter().any(|it| it == feature);
    let setup = Setup {
        traefik: has("traefik"),
        previous: seed.is_multiple_of(4) && has("previous"),
        live_restore: seed.is_multiple_of(3),
        site: if has("site") { SitePlan::draw(seed, HOSTS) } else { SitePlan::default() },
        ..Setup::default()
    };

    let mut plan = Plan { model: Model::new(&setup), steps: Vec::new() };
    let mut rng = StdRng::seed_from_u64(seed);
    plan.take(Step::Deploy { project: Project::Shop });
    if !seed.is_multiple_of(2) && has("deploy") {
        plan.take(Step::Deploy { project: Project::Staging });
    }
    for _ in 0..count {
        if let Some(&host) =
            plan.model.previous.iter().collect::<Vec<_>>().choose(&mut rng).copied()
        {
            plan.take(Step::UpgradeAgent { host });
        }
        // A fault lasts for at most one further event.
        let repair = plan.model.repair();
        let is_overlapping = rng.random_bool(0.4);
        if let Some(repair) = repair.filter(|_| !is_overlapping) {
            plan.take(repair);
        }
        if let Some(event) = draw(&plan.model, &mut rng, has) {
            plan.take(event);
        }
        if let Some(repair) = repair.filter(|_| is_overlapping) {
            plan.take(repair);
        }
    }
    if let Some(repair) = plan.model.repair() {
        plan.take(repair);
    }

    if has("incidents") {
        plan.take(Step::Unlock);
        plan.take(Step::Scale { project: Project::Shop, replicas: 2 });
        for incident in incidents(seed, &setup.site, &mut rng) {
            plan.take(Step::BeginIncident { incident });
            plan.take(Step::EndIncident);
        }
    }
    Script { setup, steps: plan.steps }
}

/// Returns the incidents that end a run. Three consecutive seeds have every kind.
fn incidents(seed: u64, site: &SitePlan, rng: &mut StdRng) -> Vec<Incident> {
    // Stop an agent that the shop can do without: that of its database on a plain network, and that
    // of a spare replica on an encrypted one.
    let host = if site.encrypted { 3 } else { 1 };
    let kinds = [
        Incident::LinkAway { host: rng.random_range(1..=HOSTS) },
        Incident::AgentDown { host, frozen: false },
        Incident::AgentDown { host, frozen: true },
        // This separates Traefik from one of its replicas.
        Incident::RouteLost { hosts: [1, 3] },
        Incident::ReplicaDies { disk: Disk::Full },
        Incident::ReplicaDies { disk: Disk::Hanging },
        Incident::SlowDisk,
        Incident::BriefReplica,
    ];
    kinds.into_iter().skip((seed % 3) as usize).step_by(3).collect()
}

struct Plan {
    model: Model,
    steps: Vec<Step>,
}

impl Plan {
    fn take(&mut self, step: Step) {
        if let Some(next) = self.model.after(step) {
            self.model = next;
            self.steps.push(step);
        }
    }
}

/// Chooses an event that applies, and that adds no second lasting fault.
fn draw(model: &Model, rng: &mut StdRng, has: impl Fn(&str) -> bool) -> Option<Step> {
    // The services that others depend on fail more often.
    let weight = |part: &Part| match part.service {
        Service::Db | Service::Page => 3,
        Service::Cache | Service::Api => 2,
        Service::Web | Service::Prometheus | Service::Traefik => 1,
        Service::Worker | Service::Job => 0,
    };
    let service = *model.parts().collect::<Vec<_>>().choose_weighted(rng, weight).ok()?;
    let (host, replicas) = (rng.random_range(1..=HOSTS), rng.random_range(1..=MAX_REPLICAS));
    let mut events = events(service, host, replicas).to_vec();
    events.retain(|(step, _)| {
        let is_allowed = |next: Model| {
            let repaired = model.repair().and_then(|repair| next.after(repair));
            repaired.is_none_or(|it| it.repair().is_none())
        };
        has(&step.kind()) && model.after(*step).is_some_and(is_allowed)
    });
    events.choose_weighted(rng, |(_, weight)| *weight).ok().map(|(step, _)| *step)
}

/// Returns the events with their relative frequencies.
fn events(service: Part, host: u8, replicas: u8) -> [(Step, u32); 19] {
    let project = service.project;
    [
        (Step::Deploy { project: Project::Staging }, 6),
        (Step::Down { project: Project::Staging }, 2),
        (Step::Restart { service }, 4),
        (Step::Recreate { service }, 4),
        (Step::Stop { service }, 4),
        (Step::Pause { service }, 3),
        (Step::Crash { service }, 3),
        (Step::Die { service }, 4),
        (Step::CrashLoop { service }, 4),
        (Step::Scale { project, replicas }, 4),
        (Step::Drain { project }, 3),
        (Step::RunJob { project }, 2),
        (Step::RestartDocker { host }, 3),
        (Step::Reboot { host }, 3),
        (Step::DrainHost { host }, 4),
        (Step::LockDown, 6),
        (Step::Unlock, 1),
        (Step::RestartAgent { host }, 3),
        (Step::CrashAgent { host }, 2),
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_kind_of_event_is_generated_and_survives_the_file() {
        let mut kinds = BTreeSet::new();
        for script in (0..100).map(|seed| script(seed, 6, &[])) {
            assert_eq!(Script::parse(&script.text()).unwrap(), script);
            let end =
                script.steps.iter().try_fold(Model::new(&script.setup), |it, step| it.after(*step));
            assert!(
                end.is_some_and(|it| it.repair().is_none() && it.previous.is_empty()),
                "{script:?}"
            );
            kinds.extend(script.steps.iter().map(Step::kind));
        }
        let drawn = events(Part::TRAEFIK, 1, 1).map(|(step, _)| step.kind());
        let others = ["begin-incident", "end-incident", "start", "undo-drain", "upgrade-agent"]
            .map(String::from);
        assert_eq!(kinds, drawn.into_iter().chain(others).collect());
    }
}
