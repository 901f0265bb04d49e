//! Carries out a [`Deployment`].
//!
//! It prepares every host, moves the data, switches to the new override, and rolls the services out.
//! Each host stores the progress in its [records](super::facts::records), so the command can be
//! interrupted at any point and repeated.

pub(super) mod failure;
pub(super) mod rollout;
mod switch;
mod moves;
mod preparation;
mod staging;
mod configuration;
mod records;
pub(super) mod attachment;
mod install;
mod images;
pub(super) mod session;

use std::time::Duration;

use anyhow::Context as _;
use weft_terminal::interrupt::{self, Shield};

use self::{
    rollout::{Rollout, Settings, drain},
    session::Session,
    staging::Staging,
};
use super::{
    agent::Agent,
    connections::Connections,
    plan::{deployment::Deployment, hazards::Hazard},
    progress::{failed, note},
};

/// The settings of a deployment that do not affect its plan.
pub(crate) struct Execution<'a> {
    pub(crate) agent: &'a dyn Agent,
    /// The time for a container to start working.
    pub(crate) timeout: Duration,
    /// Fails unless the operator accepts these hazards, which only a build or a pull has revealed.
    pub(crate) consent: &'a dyn Fn(&[Hazard]) -> anyhow::Result<()>,
}

pub(crate) async fn apply(
    deployment: &Deployment<'_>,
    connections: &Connections,
    execution: &Execution<'_>,
) -> anyhow::Result<()> {
    let release = &deployment.release;
    let mut session = Session::new(&release.facts.fleet, connections);
    let result = take_steps(deployment, &mut session, execution).await;

    let _shield = Shield::new();
    preparation::clean_up(deployment, &mut session);
    install::save_caches(&mut session);
    if result.is_err() {
        failure::report_running(
            &mut session,
            execution.agent,
            release.placement.layout.project,
            &release.baseline,
        )
        .await;
        note("the deployment is incomplete; fix the cause, and repeat this command");
    }
    result
}

async fn take_steps(
    deployment: &Deployment<'_>,
    session: &mut Session<'_>,
    execution: &Execution<'_>,
) -> anyhow::Result<()> {
    drain::undo_all(execution.agent, session).await;
    session.on_each(|host| preparation::hide_placeholders(&deployment.release, host))?;
    records::begin(deployment, session)?;
    let staging = preparation::prepare(deployment, session, execution.consent)?;

    moves::transfer(deployment, session)?;
    switch::switch(deployment, session)?;

    // Record the new volumes even if a service fails to start, because the services that did start
    // may already have written data.
    let result = roll_out(deployment, session, &staging, execution).await;
    let _shield = Shield::new();
    if result.is_err() {
        // The failed step may have changed containers. Its own error is the one to report.
        let _ = session.refresh();
    }
    let recorded = records::record_containers(deployment, session);
    result.and(recorded)?;

    // Untag only after a success, so that a series of broken releases cannot displace the last good one.
    session.on_each(|host| {
        images::kept::untag_surplus(&deployment.release, host)
            .with_context(|| failed(&host.name, "removing old builds"))
    })?;
    if session.fleet.unreachable.is_empty() {
        records::finish(deployment, session)?;
    }
    Ok(())
}

/// Runs the plan's units, and gives each host the rest of the release once they all work.
async fn roll_out(
    deployment: &Deployment<'_>,
    session: &mut Session<'_>,
    staging: &Staging<'_>,
    execution: &Execution<'_>,
) -> anyhow::Result<()> {
    let release = &deployment.release;
    let mut units = deployment.units_with(&staging.image_changes());
    // The switch has already removed the containers that must leave first.
    for unit in units.iter_mut().filter(|unit| unit.is_leaving()) {
        if session.hosts[&unit.host].containers_of(&unit.service).next().is_none() {
            unit.finish();
        }
    }

    let settings = Settings {
        agent: execution.agent,
        project: release.placement.layout.project,
        baseline: &release.baseline,
        timeout: execution.timeout,
    };
    let mut rollout = Rollout::new(session, settings, units);
    let result = rollout.run(&mut |host, services| staging.install_for(host, services)).await;
    if result.is_err() && interrupt::check().is_ok() {
        failure::advise(deployment, rollout.units(), staging);
    }
    result?;

    staging.install_rest(session)
}
