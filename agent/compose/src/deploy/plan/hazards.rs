//! Finds the ways in which a deployment would do harm, before anything stops.
//!
//! A plan that cannot work is refused. One that the operator may have intended is a [`Hazard`].

pub(crate) mod bridges;
mod connections;
mod directories;
mod files;
mod replicas;
pub(crate) mod volumes;
mod mounts;
pub(crate) mod homes;
mod names;
mod ports;
mod space;
mod volume_options;

use std::fmt;

use anyhow::{anyhow, bail};
use weft_control::services::labels::ServiceLabels;
use weft_shell::command;
use weft_terminal::output::join_with_and;

use super::{
    data::planner::Action, externals, placement::advice_as_error, release::Release, unit::Unit,
};
use crate::{
    deploy::facts::{claims::Claims, container::Container, fleet::Fleet, host::Host},
    read::project::Service,
    review::{
        advice::{Advice, Relevance},
        swarm,
    },
};

/// A risk that the operator may intend. It usually needs the same consent as a move of data.
#[derive(Eq, PartialEq)]
pub(crate) struct Hazard {
    pub(crate) problem: String,
    pub(crate) remedy: String,
    /// Whether it affects a service that has run. Otherwise the plan only mentions it.
    pub(crate) needs_consent: bool,
}

impl Hazard {
    fn needing_consent(problem: String, remedy: impl Into<String>) -> Self {
        Self { problem, remedy: remedy.into(), needs_consent: true }
    }
}

impl fmt::Display for Hazard {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.problem, self.remedy)
    }
}

/// The effect of a deployment with a hazard, for the request for consent.
pub(crate) const TAKES_RISKS: &str = "take the risks that are described above";

/// Fails if the deployment cannot work.
pub(crate) fn refuse(release: &Release<'_>) -> anyhow::Result<()> {
    let fleet = &release.facts.fleet;
    homes::check(release)?;
    names::check(release)?;
    for host in fleet.hosts.values() {
        externals::check(release, host)?;
        space::check(release, host)?;
        volume_options::check(release, host)?;
        // A key of Swarm may be the reason for a conflict, and the plan would have named it.
        ports::check(release, host).map_err(|error| with_swarm_keys(error, release))?;
    }

    check_user_mappings(release, fleet)?;
    check_unfinished_release(release, fleet)
}

pub(crate) fn find(release: &Release<'_>, units: &[Unit]) -> anyhow::Result<Vec<Hazard>> {
    let fleet = &release.facts.fleet;
    let mut hazards = replicas::split_data(release);
    hazards.extend(replicas::lost_data(release));
    hazards.extend(volumes::dropped(release, units, &[])?);
    hazards.extend(directories::changed_mounts(release));
    for id in fleet.ids() {
        let host = &fleet.hosts[&id];
        hazards.extend(mounts::dropped_data(release, host)?);
        hazards.extend(mounts::data_without_heir(release, host)?);
        hazards.extend(mounts::missing_paths(release, host)?);
        hazards.extend(files::left_behind(release, host));
        hazards.extend(files::former_data(release, host));
        hazards.extend(connections::cut_neighbours(release.placement, host));
        hazards.extend(bridges::bypassed_rules(release, host)?);
        hazards.extend(bridges::refused_ipv6(release, host));
    }
    Ok(hazards)
}

/// Returns whether `advice` describes a connection that works now, and that the placement breaks.
pub(crate) fn breaks_connection(advice: &Advice, release: &Release<'_>) -> bool {
    let placement = release.placement;
    let is_moving = |service: &String| {
        placement.is_moved(service) && release.baseline.running.contains(service)
    };
    advice.cuts_traffic(&placement.record) && advice.services.iter().any(is_moving)
}

/// Returns whether `advice` describes labels that open no port, where a running container has one.
pub(crate) fn closes_ports(advice: &Advice, release: &Release<'_>) -> bool {
    let mut updated = advice.services.iter().filter(|name| release.workload.scope.updates(name));
    advice.relevance == Relevance::Unpublished
        && updated.any(|name| {
            let service = &release.placement.layout.project.services[name];
            let hosts = release.facts.fleet.hosts.values();
            let mut containers = hosts.flat_map(|host| host.containers_of(name));
            containers.any(|container| container.is_running() && loses_ports(container, service))
        })
}

/// Returns whether `container` has a port that only the labels of `service` could keep open.
fn loses_ports(container: &Container, service: &Service) -> bool {
    let new_ports = Claims::of(service).ports;
    if container.claims.ports.iter().any(|port| !new_ports.contains(port)) {
        return true;
    }

    // One invalid label disables all others.
    let published = |labels| {
        let parsed = ServiceLabels::parse(labels).ok().flatten();
        parsed.map_or_default(|labels| labels.published)
    };
    let old_published = published(&container.labels);
    !old_published.is_empty() && old_published != published(&service.labels)
}

/// Fails if data would move between hosts whose Docker maps users differently. Its numeric owners
/// would then be strangers to the service.
fn check_user_mappings(release: &Release<'_>, fleet: &Fleet) -> anyhow::Result<()> {
    let project = release.placement.layout.project;
    for transfer in &release.data.transfers() {
        let surveyed = &release.data.items[transfer.item];
        let from = &fleet.hosts[&transfer.from];
        let to = &fleet.hosts[&transfer.to];
        let mut services = surveyed.usage.services.iter();
        let remapped = services.find(|name| project.services[*name].userns_mode != "host");

        if let Some(service) = remapped
            && from.system.user_mapping != to.system.user_mapping
        {
            bail!(
                "cannot move {}, because {service} would not own it on {}, whose Docker has another \
                 userns-remap than that of {}; give both the same mapping, or name another host",
                surveyed.item,
                to.name,
                from.name
            );
        }
    }
    Ok(())
}

/// Fails if a move would stop a working service while an earlier release has left another broken.
/// The two may be members of one quorum.
fn check_unfinished_release(release: &Release<'_>, fleet: &Fleet) -> anyhow::Result<()> {
    let Release { placement, baseline, .. } = release;
    let mut moving = Vec::new();
    let mut stopping = Vec::new();
    for surveyed in &release.data.items {
        for host in fleet.hosts.values() {
            if surveyed.plan.has(host.id, |action| action == Action::Stop) {
                let group = &surveyed.usage.group;
                moving.extend(group);
                stopping.extend(host.services_where(|container| {
                    group.contains(container.service())
                        && !baseline.had_failed(container)
                        && container.is_running()
                }));
            }
        }
    }
    stopping.sort();
    stopping.dedup();

    for host in fleet.hosts.values().filter(|_| !stopping.is_empty()) {
        let is_broken =
            |container: &Container| container.has_run() && baseline.had_failed(container);
        let broken = &host.services_where(is_broken) & &host.deployment.replaced;
        let counts = |name: &&String| {
            release.workload.scope.updates(name)
                && placement.record.places(name, host.id)
                && !moving.contains(name)
        };
        if let Some(service) = broken.iter().find(counts) {
            bail!(
                "cannot stop {} for a move, because {service} on {} has not worked since a deployment \
                 replaced it; correct it first with `{}`, or name only the services that move",
                join_with_and(&stopping),
                host.name,
                command!("weft compose deploy {}", service)
            );
        }
    }
    Ok(())
}

/// Returns the paths on `host` whose content the checks may need.
pub(crate) fn paths_to_probe(release: &Release<'_>, host: &Host) -> Vec<String> {
    let mut paths = vec![host.directory.clone()];
    paths.extend(homes::paths_to_probe(release, host));
    paths.extend(mounts::paths_to_probe(release, host));
    paths
}

fn with_swarm_keys(error: anyhow::Error, release: &Release<'_>) -> anyhow::Error {
    let advice = swarm::check(release.placement.layout.project);
    let mut lines: Vec<_> =
        advice.iter().map(|advice| advice_as_error(advice).to_string()).collect();
    lines.push(error.to_string());
    anyhow!("{}", lines.join("\n"))
}
