//! Reports the state after a failure, and the ways out of it.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::NodeId;
use weft_shell::command;
use weft_terminal::output::join_with_and;

use super::{session::Session, staging::Staging};
use crate::{
    deploy::{
        agent::Agent,
        plan::{
            backends::Backends,
            baseline::Baseline,
            deployment::Deployment,
            health::{Health, State},
            unit::{Role, Task, Unit, services_where},
        },
        progress::{note, report},
    },
    read::project::Project,
};

/// The hosts that a moving service comes from, and those that it has gained.
struct Relocation {
    former_hosts: Vec<String>,
    new_hosts: BTreeSet<NodeId>,
}

/// Finds the services that this deployment moves. Their former hosts come from the history, which
/// still has them when the command is repeated.
fn relocations(deployment: &Deployment<'_>) -> BTreeMap<String, Relocation> {
    let placement = deployment.release.placement;
    let fleet = &deployment.release.facts.fleet;
    let mut earlier = fleet.local().deployment.history.iter().chain([&deployment.overrides.hint]);
    let previous = earlier.rfind(|services| **services != placement.record.services);

    let mut relocations = BTreeMap::new();
    for (service, hosts) in
        placement.record.services.iter().filter(|(name, _)| placement.is_named(name))
    {
        let former = previous.and_then(|services| services.get(service));
        if let Some(former) = former.filter(|former| former.iter().all(|id| fleet.is_member(*id))) {
            let relocation =
                Relocation { former_hosts: fleet.sorted_names(former), new_hosts: hosts - former };
            relocations.insert(service.clone(), relocation);
        }
    }
    relocations
}

/// Prints the ways out of a rollout that has failed.
pub(super) fn advise(deployment: &Deployment<'_>, units: &[Unit], staging: &Staging<'_>) {
    let relocations = relocations(deployment);
    let deploy = &deployment.release.facts.options.deploy_command;
    let is_broken =
        |unit: &Unit| unit.role == Role::Required && !unit.is_pending() && !unit.works();
    let broken = services_where(units, is_broken);
    if broken.is_empty() {
        return;
    }

    let misplaced = services_where(units, |unit| {
        let relocation = relocations.get(&unit.service);
        is_broken(unit)
            && relocation.is_some_and(|relocation| relocation.new_hosts.contains(&unit.host))
    });
    if !misplaced.is_empty() {
        let places = misplaced
            .iter()
            .map(|name| format!("{name}={}", relocations[*name].former_hosts.join(",")));
        let options: Vec<_> =
            places.map(|place| command!("--place {}", place).to_string()).collect();
        note(format_args!(
            "to move {} back, run `{deploy} {}`",
            join_with_and(&misplaced),
            options.join(" ")
        ));
    }

    let mut outdated =
        services_where(units, |unit| unit.task >= Some(Task::Update) && !unit.is_leaving());
    outdated.retain(|service| !broken.contains(service));
    if !outdated.is_empty() {
        note(format_args!(
            "the update has not reached {}. If {} cannot work without one of those updates, run `{deploy} {}` first",
            join_with_and(&outdated),
            join_with_and(&broken),
            command!(
                "{}",
                if outdated.len() == 1 { outdated.first().copied() } else { Some("SERVICE") }
            )
        ));
    }

    report_exposed(deployment, units, staging);

    let ended = services_where(units, |unit| is_broken(unit) && unit.status.has_completed_replica);
    for service in ended {
        let down = &deployment.release.facts.options.down_command;
        note(format_args!(
            "if {service} is meant to exit, run `{down} {}`, and deploy again",
            command!("{}", service)
        ));
    }

    let is_slow = |unit: &Unit| is_broken(unit) && unit.state() != State::Stopped;
    if units.iter().any(is_slow) {
        note("if a container only starts slowly, raise --timeout");
    }
    note(
        "to go back, restore the project's files, and deploy again. weft does not do that by \
         itself, because it cannot undo a migration",
    );
}

/// Names the replicas that run their old release, but would not after a crash or a reboot.
fn report_exposed(deployment: &Deployment<'_>, units: &[Unit], staging: &Staging<'_>) {
    let fleet = &deployment.release.facts.fleet;
    for unit in units
        .iter()
        .filter(|unit| unit.status.is_running && unit.is_pending() && !unit.is_leaving())
    {
        let changed = staging.changed_mounts(unit.host, &unit.service);
        let files = if unit.is_exposed {
            "your edits".into()
        } else if changed.is_empty() {
            continue;
        } else {
            format!("the new {}", changed.describe())
        };
        note(format_args!(
            "{} on {} was not updated, but already mounts {files}, so it may fail after a restart",
            unit.service,
            fleet.name(unit.host)
        ));
    }
}

/// Prints the services that still serve on each host, and those that do not work.
pub(crate) async fn report_running(
    session: &mut Session<'_>,
    agent: &dyn Agent,
    project: &Project,
    baseline: &Baseline,
) {
    // Without the agent, Docker's states are still worth reporting.
    let backends = Backends::new(project, agent.traffic().await.unwrap_or_default());
    for id in session.fleet.ids() {
        let host = session.host_mut(id);
        if host.refresh().is_err() {
            report(&host.name, "does not respond, so its services are unknown");
            continue;
        }

        let mut serving = BTreeSet::new();
        let mut faults = BTreeSet::new();
        for container in host.own_containers() {
            let Health { state, description } =
                backends.health(id, container, baseline.past(host, container));
            if state > State::Young {
                faults.insert(format!("; {} {description}", container.service()));
            } else if container.is_running() {
                serving.insert(container.service());
            }
        }

        let services = if serving.is_empty() { "nothing".into() } else { join_with_and(serving) };
        report(&host.name, &format!("runs {services}{}", String::from_iter(faults)));
    }
}
