//! `weft compose restart`.

use anyhow::bail;
use clap::Args;
use serde_json::json;
use weft_api::client::Client;
use weft_terminal::{
    interrupt::Shield,
    output::{Output, join_with_and},
};

use super::{Failures, Installation, TIMEOUT, Target};
use crate::deploy::{
    agent::Agent as _,
    apply::{
        failure,
        rollout::{Rollout, Settings, drain},
        session::Session,
    },
    connections::wait_for_locks,
    facts::{container::Container, fleet::Fleet},
    plan::{
        backends::Backends,
        baseline::Baseline,
        data::inventory::is_storage,
        followers::{self, Dependents},
        unit::{Reason, Role, Task, Unit, services_where},
    },
};

/// Restart a project's containers, one replica at a time
///
/// Drains each replica first, and continues only once it works again. Containers keep their image
/// and settings, so use `weft compose deploy` after an edit.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft compose restart web")]
pub(crate) struct Restart {
    /// Restart only these services, and their dependents with `restart: true` (default: all)
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    target: Target,
}

impl Restart {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        wait_for_locks(TIMEOUT, async || self.attempt(agent, out).await).await
    }

    async fn attempt(&self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let mut installation = Installation::load(agent, &self.target, &self.services).await?;
        let named = installation.services.clone();
        installation.add_followers();

        let (fleet, connections) = installation.lock()?;
        let mut session = Session::new(&fleet, &connections);
        drain::undo_all(agent, &mut session).await;
        let failures = Failures::of_unreachable(&fleet);
        let project = &installation.project;
        let baseline = Baseline::new(&fleet, &Backends::new(project, agent.traffic().await?));

        let mut units = self.units(&installation, &fleet, |service| named.contains(service));
        let restarting = services_where(&units, Unit::is_pending);
        let mut missing = self.services.clone();
        missing.retain(|name| !restarting.contains(name.as_str()));
        if fleet.unreachable.is_empty() && (restarting.is_empty() || !missing.is_empty()) {
            let subject =
                if missing.is_empty() { "the project".into() } else { join_with_and(missing) };
            bail!("no host has a container of {subject}; run `weft compose deploy` to start it");
        }

        followers::add(project, &mut units, Dependents::Restart);
        let settings = Settings { agent, project, baseline: &baseline, timeout: TIMEOUT };
        let mut rollout = Rollout::new(&mut session, settings, units);
        if let Err(error) = rollout.run(&mut |_, _| Ok(())).await {
            let _shield = Shield::new();
            failure::report_running(&mut session, agent, project, &baseline).await;
            failures.warn();
            return Err(error);
        }

        let restarted = services_where(rollout.units(), |unit| unit.role == Role::Required);
        if !restarted.is_empty() {
            let line = format!("Restarted {}.", join_with_and(&restarted));
            out.show_line(&json!({"restarted": restarted}), line)?;
        }
        failures.into_result()
    }

    /// Lists the project's services on each host, and gives the named ones a restart.
    fn units(
        &self,
        installation: &Installation<'_>,
        fleet: &Fleet,
        is_named: impl Fn(&str) -> bool,
    ) -> Vec<Unit> {
        let mut units = Vec::new();
        for id in fleet.ids() {
            let host = &fleet.hosts[&id];
            let running = host.services_where(Container::is_running);
            for name in host.services_where(|_| true) {
                // A stopped container may have lost its data to another host, or belong to a profile.
                let service = installation.project.services.get(&name);
                let may_start = installation.places(&name, id)
                    && service.is_some_and(|service| {
                        service.profiles.is_empty() || !self.services.is_empty()
                    });
                let is_orphan = service.is_none() && self.services.is_empty();

                let mut unit = Unit::new(id, &name, Role::Unaffected, None);
                unit.status.is_running = running.contains(&name);
                unit.is_replaced = host.deployment.replaced.contains(&name);
                unit.has_data =
                    service.is_some_and(|service| service.writable_mounts().any(is_storage));
                if is_named(&name) && !is_orphan && (may_start || running.contains(&name)) {
                    unit.require(Task::Restart, Reason::Requested);
                }

                // Compose would restart a host's replicas together, but only Compose runs their hooks.
                let containers: Vec<_> =
                    host.own_containers().filter(|container| unit.includes(container)).collect();
                if containers.len() == 1 || fleet.workspace.hooked_services.contains(&name) {
                    units.push(unit);
                    continue;
                }
                for container in containers {
                    units.push(Unit { container: Some(container.name().into()), ..unit.clone() });
                }
            }
        }
        units
    }
}

impl Installation<'_> {
    /// Also selects the services that restart with a selected one, so that their hosts are reached.
    fn add_followers(&mut self) {
        while let Some(follower) = self.project.service_names().find(|name| {
            let mut leaders = self.services.iter();
            !self.services.contains(*name)
                && leaders.any(|leader| self.project.restarts_with(name, leader))
        }) {
            self.services.insert(follower.into());
        }
    }
}
