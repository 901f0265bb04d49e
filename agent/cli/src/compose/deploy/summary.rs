//! Describes a deployment to the operator: its plan, and the state after a failure.

mod files;
mod images;
mod restarts;

use std::{
    collections::BTreeSet,
    io::{self, Write as _},
};

use serde::Serialize;
use weft_model::{NodeId, command};

use super::{
    backends::Backends,
    baseline::Baseline,
    deployment::Deployment,
    fleet::Fleet,
    health::{Health, State},
    inventory,
    planner::{Action, Content, Observation, Usage},
    progress::{report, size},
    records::{Item, Slot},
    survey::Surveyed,
};
use crate::{
    common::{
        escape,
        output::{Output, join_with_and},
    },
    compose::{
        by_hand::steps,
        read::{program::Program, record::Hosts},
        review::advice::Advice,
        write::{Rendered, networks::will_encrypt},
    },
};

/// The plan, which is also the JSON output.
#[derive(Serialize)]
pub(super) struct Summary<'a> {
    project: &'a str,
    pub(super) dry_run: bool,
    hosts: &'a Hosts,
    moves: Vec<Move>,
    /// The deployment's other effects, as text for the operator.
    effects: Vec<String>,
    findings: &'a [Advice],
    #[serde(skip)]
    rows: Vec<[String; 2]>,
}

#[derive(Serialize)]
struct Move {
    data: String,
    services: BTreeSet<String>,
    from: String,
    to: String,
    bytes: u64,
}

impl<'a> Summary<'a> {
    pub(super) fn new(
        deployment: &Deployment<'_>,
        fleet: &Fleet<'_>,
        rendered: &'a Rendered<'_>,
        program: &Program,
    ) -> Self {
        let mut moves = Vec::new();
        for transfer in &deployment.transfers {
            let Surveyed { item, usage, .. } = &deployment.items[transfer.item];
            moves.push(Move {
                data: item.to_string(),
                services: usage.services.clone(),
                from: fleet.name(transfer.from),
                to: fleet.name(transfer.to),
                bytes: transfer.bytes,
            });
        }

        let mut effects = Vec::new();
        for surveyed in &deployment.items {
            effects.extend(data_steps(surveyed, fleet));
            effects.extend(data_left(surveyed, fleet));
        }
        let release = &deployment.release;
        effects.extend(
            release.divergences.iter().map(|divergence| files::divergence(divergence, fleet)),
        );
        effects.extend(host_effects(deployment, fleet));
        effects.extend(images::all(release, fleet));
        effects.extend(restarts::all(release, fleet, &program.plain_command()));
        if !release.scope.is_whole() {
            effects.push(format!("Only {} will be updated.", join_with_and(&release.scope.named)));
        }
        effects.extend(encryption(rendered));

        let outcome = &rendered.outcome;
        Self {
            project: &outcome.project.name,
            dry_run: false,
            hosts: &outcome.hosts,
            moves,
            effects,
            findings: &outcome.advice,
            rows: outcome.rows().collect(),
        }
    }

    pub(super) fn print(&self, out: &mut Output<'_>) -> io::Result<()> {
        out.table(["HOST", "SERVICES"], self.rows.clone())?;
        for advice in self.findings {
            writeln!(out, "\n{}: {}", advice.severity.as_str(), escape::line(&advice.problem))?;
            writeln!(out, "  → {}", escape::line(&advice.remedy))?;
        }

        writeln!(out)?;
        for Move { data, services, from, to, bytes } in &self.moves {
            writeln!(
                out,
                "{} will stop while {} ({}) is copied from {from} to {to}.",
                join_with_and(services),
                escape::line(data),
                size(*bytes)
            )?;
        }
        self.effects.iter().try_for_each(|effect| writeln!(out, "{}", escape::line(effect)))?;
        out.flush()
    }
}

/// Describes the steps of an item's plan that the operator should know about, apart from transfers.
fn data_steps(surveyed: &Surveyed, fleet: &Fleet<'_>) -> Vec<String> {
    let Surveyed { item, situation, plan, .. } = surveyed;
    let mut lines = Vec::new();
    for step in &plan.steps {
        let host = fleet.name(step.host);
        let observation = &situation.hosts[&step.host];
        let is_in_this_directory = step.host == fleet.here && matches!(item, Item::ProjectPath(_));

        match step.action {
            Action::Adopt(slot) if slot != Slot::Place => {
                if let Some(path) = observation.copies.path(slot) {
                    lines.push(format!("{item} will continue from {path} on {host}."));
                }
            }
            Action::Retire if observation.content == Content::Filled => {
                lines.push(format!(
                    "The old copy of {item} on {host} will be kept in {}.",
                    surveyed.places[&step.host].probe.store
                ));
            }
            Action::Forget if !observation.shares_with.is_empty() => {
                lines.push(format!(
                    "{host} shares {item} with {}, so it needs no copy.",
                    fleet.names(&observation.shares_with)
                ));
            }
            Action::Open if !is_already_empty(observation) => {
                lines.push(format!("{item} will start empty on {host}."));
            }
            Action::HandOver(_) if is_in_this_directory => {
                lines.push(format!(
                    "{item} counts as data. If you edit it here, add :ro to its mount instead."
                ));
            }
            _ => {}
        }
    }
    lines
}

/// Returns whether containers already use the volume or path, and it is recorded as current without
/// content. The operator then needs no warning that it will start empty.
fn is_already_empty(observation: &Observation) -> bool {
    let copies = &observation.copies;
    copies.current && !copies.filled && observation.usage != Usage::NoContainer
}

/// Returns a warning for each host that keeps an unused copy of the item at its original path.
fn data_left(surveyed: &Surveyed, fleet: &Fleet<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for host in &surveyed.plan.left {
        let mut line = format!(
            "{} keeps a copy of {} that {} will not use",
            fleet.name(*host),
            surveyed.item,
            surveyed.usage.first_service()
        );
        let users = &surveyed.places[host].other_users;
        if !users.is_empty() {
            line += &format!(", and it stays mounted in {}", join_with_and(users));
        }
        lines.push(line + ". Do not copy it over the live data.");
    }
    lines
}

/// Describes the effects on each host's jobs, networks, containers and files.
fn host_effects(deployment: &Deployment<'_>, fleet: &Fleet<'_>) -> Vec<String> {
    let layout = deployment.placement.layout;
    let mut lines = Vec::new();
    for id in fleet.ids() {
        let host = &fleet.hosts[&id];
        let name = &host.name;
        if deployment.has(id, |action| matches!(action, Action::HandOver(_))) {
            lines.push(format!(
                "Backup jobs and scripts on {name} do not follow the data, so move them yourself."
            ));
        }
        if !layout.bridges(host.member).is_empty() {
            lines.push(format!("The project will restart on {name}, to leave its bridge network."));
        }

        let orphans = host
            .services_where(|container| !layout.project.services.contains_key(container.service()));
        if !orphans.is_empty() {
            lines.push(format!(
                "{name} keeps the containers of {}, which the project no longer has.",
                join_with_and(orphans)
            ));
        }

        lines.extend(files::on_host(&deployment.release, host));
    }

    if !fleet.unreachable.is_empty() {
        lines.push(format!(
            "SSH cannot reach {}, where nothing will change.",
            fleet.names(&fleet.unreachable)
        ));
    }
    lines
}

/// States for each network that spans hosts whether it will be encrypted.
fn encryption(rendered: &Rendered<'_>) -> Vec<String> {
    let layout = &rendered.layout;
    let mut lines = Vec::new();
    for (key, network) in layout.project.networks.iter().filter(|(key, _)| layout.spans_hosts(key))
    {
        let state = if will_encrypt(layout, key) { "encrypted" } else { "not encrypted" };
        lines.push(format!("Network {} is {state}.", network.cluster_name()));
    }
    lines
}

/// Prints the services that still serve on each host, and those that do not work.
pub(super) fn report_running(fleet: &Fleet<'_>, backends: &Backends<'_>, baseline: &Baseline) {
    for id in fleet.ids() {
        let host = &fleet.hosts[&id];
        let Ok(containers) = host.poll() else {
            report(&host.name, "does not respond, so its services are unknown");
            continue;
        };

        let mut serving = BTreeSet::new();
        let mut faults = BTreeSet::new();
        for container in &containers {
            let Health { state, description } = backends.health(id, container, &baseline.running);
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

/// Prints the commands that deploy the unreachable hosts by hand.
pub(super) fn print_missed_steps(
    deployment: &Deployment<'_>,
    fleet: &Fleet<'_>,
    program: &Program,
    out: &mut Output<'_>,
) -> io::Result<()> {
    let placement = deployment.placement;
    let compose = program.plain_command();

    for host in placement.hosts_where(|host| fleet.unreachable.contains(&host.id)) {
        let archive = archive_for(host.id, deployment, fleet);
        writeln!(
            out,
            "\nTo deploy {} by hand, unpack the output of `{archive}` in its project directory, apart \
             from files that were edited there, and run:",
            host.name
        )?;
        let mut missed = steps::preparation(placement, host, &compose);
        missed.extend(steps::removal(placement, host, &compose));
        missed.extend(steps::start(placement, host, &compose));
        missed.iter().try_for_each(|step| writeln!(out, "  {}", step.command))?;
    }
    Ok(())
}

/// Returns the command that packs the project's files, without any that may be data on `host`, or that
/// it does not need.
fn archive_for(host: NodeId, deployment: &Deployment<'_>, fleet: &Fleet<'_>) -> String {
    let workspace = fleet.workspace;
    if inventory::hosts_that_write(deployment.placement, &workspace.directory).contains(&host) {
        let mut files = workspace.originals.clone();
        files.extend(deployment.overrides.names());
        return command!("tar -c {}", files).to_string();
    }

    let mut excluded = vec![String::from("./.git")];
    if deployment.placement.before.values().any(|hosts| hosts.contains(&host)) {
        // The host already runs a part of the project. Do not overwrite its `.env`, because those
        // variables can select its volumes and paths.
        excluded.push("./.env".into());
    }
    let release = &deployment.release;
    let unneeded = release.data_paths.iter().chain(&release.files.unneeded[&host]);
    excluded.extend(unneeded.map(|path| path.display().to_string()));
    let tar = command!("tar -c --anchored --no-wildcards").option("exclude", excluded);
    format!("{tar} .")
}
