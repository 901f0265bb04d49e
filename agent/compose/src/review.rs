//! Lists the ways in which a project behaves differently on weft or on several hosts.

pub(super) mod replicas;
mod data;
mod shared_data;
mod networking;
pub(super) mod drivers;
pub(super) mod clear_text;
pub(super) mod ports;
pub(super) mod keys;
pub(super) mod swarm;
pub(super) mod traefik;
pub(super) mod conversion;
pub(super) mod advice;

use self::advice::{Advice, Level};
use super::read::{host_state::HostState, project::Project, record::Hosts};

/// A project as it will run, with the advice on it.
#[derive(Default)]
pub(crate) struct Outcome {
    /// The services of all hosts, with weft's settings.
    pub(crate) project: Project,
    pub(crate) hosts: Hosts,
    pub(crate) advice: Vec<Advice>,
}

impl Outcome {
    pub(crate) fn problem_count(&self) -> usize {
        self.advice.iter().filter(|advice| advice.severity == Level::Problem).count()
    }
}

/// Adds the advice on the project's data and networks, and puts the problems first.
pub(super) fn add_advice(outcome: &mut Outcome, state: &HostState) {
    state.complete(&mut outcome.project);
    let project = &outcome.project;

    let mut advice = data::check(project, &|path| state.is_local(path));
    advice.extend(replicas::check(project, &advice));
    advice.extend(networking::check(project, state));
    advice.extend(clear_text::check(project, state));
    advice.extend(swarm::check(project));
    advice.extend(keys::check(project, state));

    advice.append(&mut outcome.advice);
    advice.sort_by_key(|advice| advice.severity);
    outcome.advice = advice;
}
