//! Describes a deployment's plan to the operator.

mod data;
mod files;
mod images;
mod restarts;
mod services;
mod sections;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write as _},
};

use serde::Serialize;
use weft_model::CollectTree as _;
use weft_terminal::{
    escape,
    output::{Output, join_with_and},
};

use self::{sections::Sections, services::Services};
use super::{data::survey::Surveyed, deployment::Deployment, hazards::Hazard, history, size::size};
use crate::{
    place::{layout::Layout, placement::Placement},
    read::record::{Hosts, host_rows},
    review::advice::Advice,
    write::networks::will_encrypt,
};

/// The plan, which is also the JSON output.
#[derive(Serialize)]
pub(crate) struct Summary<'a> {
    project: &'a str,
    dry_run: bool,
    hosts: Hosts,
    moves: Vec<Move>,
    /// The deployment's other effects, as text for the operator.
    effects: Vec<String>,
    findings: &'a [Advice],
    /// The warning that precedes the plan.
    #[serde(skip)]
    divergence: Option<String>,
    #[serde(skip)]
    sections: Sections,
    /// The findings that apply to this deployment.
    #[serde(skip)]
    advice: Vec<&'a Advice>,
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
    pub(crate) fn new(deployment: &'a Deployment<'_>) -> anyhow::Result<Self> {
        let facts = deployment.release.facts;
        let fleet = &facts.fleet;
        let mut moves = Vec::new();
        for transfer in &deployment.release.data.transfers() {
            let Surveyed { item, usage, .. } = &deployment.release.data.items[transfer.item];
            moves.push(Move {
                data: item.to_string(),
                services: usage.services.clone(),
                from: fleet.name(transfer.from),
                to: fleet.name(transfer.to),
                bytes: transfer.bytes(fleet)?,
            });
        }

        let mut sections = sections(deployment);
        let context = context(deployment);
        let Sections { changes, routine, interruptions, risks } = &sections;
        let divergence = history::divergence(facts);
        let lines = [changes, routine, &context, interruptions, risks].into_iter().flatten();
        let effects = divergence.iter().chain(lines).cloned().collect();

        let placement = deployment.release.placement;
        if !sections.changes.is_empty() || !placement.is_unchanged() {
            sections.changes.append(&mut sections.routine);
            sections.changes.extend(context);
        }
        sections.interruptions.splice(0..0, describe_moves(deployment, &moves));

        let advice = deployment.advice.iter().filter(|advice| advice.applies_to(&placement.record));
        let hosts = placement.record.by_name();
        Ok(Self {
            project: &fleet.workspace.project,
            dry_run: facts.options.is_dry_run,
            divergence,
            hosts,
            moves,
            effects,
            findings: &deployment.advice,
            sections,
            advice: advice.collect(),
        })
    }

    pub(crate) fn print(&self, out: &mut Output<'_>) -> io::Result<()> {
        let Sections { changes, routine, interruptions, risks } = &self.sections;
        let mut risks = risks.clone();
        for Advice { severity, problem, remedy, .. } in &self.advice {
            risks.extend([format!("{}: {problem}", severity.as_str()), format!("  → {remedy}")]);
        }

        print_lines(out, &self.divergence)?;
        if changes.is_empty() && interruptions.is_empty() {
            if routine.is_empty() && risks.is_empty() {
                writeln!(out, "Every host is up to date.")?;
            }
            print_lines(out, routine.iter().chain(&risks))?;
            return out.flush();
        }

        out.table(["HOST", "SERVICES"], host_rows(&self.hosts))?;
        for (heading, lines) in
            [("CHANGES", changes), ("INTERRUPTIONS", interruptions), ("RISKS", &risks)]
        {
            if !lines.is_empty() {
                writeln!(out, "\n{heading}")?;
                print_lines(out, lines)?;
            }
        }
        writeln!(out)?;
        out.flush()
    }
}

/// Returns one sentence for all copies that stop the same services between the same hosts.
fn describe_moves(deployment: &Deployment<'_>, moves: &[Move]) -> Vec<String> {
    let mut groups: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for (transfer, Move { data, from, to, bytes, .. }) in
        deployment.release.data.transfers().iter().zip(moves)
    {
        let services = &deployment.release.data.items[transfer.item].usage.group;
        groups.entry((services, from, to)).or_default().push(format!("{data} ({})", size(*bytes)));
    }

    let mut sentences = Vec::new();
    for ((services, from, to), items) in groups {
        let verb = if items.len() == 1 { "is" } else { "are" };
        let items = join_with_and(items);
        let running = services & &deployment.release.baseline.running;
        let effect = if running.is_empty() {
            format!("{} cannot start until", join_with_and(services))
        } else {
            format!("{} will stop while", join_with_and(running))
        };
        sentences.push(format!("{effect} {items} {verb} copied from {from} to {to}."));
    }
    sentences
}

fn print_lines<'a>(
    out: &mut Output<'_>,
    lines: impl IntoIterator<Item = &'a String>,
) -> io::Result<()> {
    lines.into_iter().try_for_each(|line| writeln!(out, "{}", escape::line(line)))
}

fn sections(deployment: &Deployment<'_>) -> Sections {
    let release = &deployment.release;
    let fleet = &release.facts.fleet;
    let services = Services { deployment, fleet };
    let mut sections = Sections::default();
    sections.risks.extend(deployment.hazards.iter().map(Hazard::to_string));
    if !fleet.unreachable.is_empty() {
        let hosts = fleet.names(&fleet.unreachable);
        sections.risks.push(format!("SSH cannot reach {hosts}, where nothing will change."));
    }

    sections.changes.extend(super::guards::missing_override(release.placement, fleet));
    services.add_changes(&mut sections);
    restarts::add(&mut sections, deployment);
    images::add(&mut sections, release, fleet);
    for id in fleet.ids() {
        files::add(&mut sections, release, &fleet.hosts[&id]);
    }
    data::add(&mut sections, deployment, fleet);
    services.add_effects(&mut sections);
    sections
}

/// Returns the facts that matter only beside a change.
fn context(deployment: &Deployment<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    let last_release = history::describe(deployment.release.facts.fleet.latest_record());
    lines.extend(last_release.map(|release| format!("This release replaces {release}.")));

    let scope = &deployment.release.workload.scope;
    if !scope.is_whole() {
        let mut line = format!("Only {} will be updated", join_with_and(&scope.named));
        // A service that is new, moves or changes its network also gets today's definition.
        let created = deployment.release.workload.created.values().flatten();
        let others: BTreeSet<_> = created.filter(|name| !scope.updates(name)).collect_tree();
        if !others.is_empty() {
            line += &format!(", apart from the new containers of {}", join_with_and(others));
        }
        lines.push(line + ".");
    }
    lines.extend(networks(deployment.release.placement, &deployment.release.layout));
    lines
}

/// States whether each network is encrypted that is new, or whose services get other hosts.
fn networks(placement: &Placement<'_>, layout: &Layout<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, network) in layout.project.networks.iter().filter(|(key, _)| layout.spans_hosts(key))
    {
        let name = network.cluster_name();
        if placement.hosts.iter().any(|host| layout.bridges(host).contains(&&network.name)) {
            lines.push(format!("The bridge {name} will become a weft network."));
        }

        let is_new = placement.earlier.record.is_none();
        if layout.project.members(key).iter().any(|member| is_new || placement.is_moved(member)) {
            let state = if will_encrypt(layout, key) { "encrypted" } else { "not encrypted" };
            lines.push(format!("Network {name} is {state}."));
        }
    }
    lines
}
