//! Starts, replaces and removes a project's containers without stopping the last one that works.
//!
//! The caller lists a [`Unit`] for each service on each host, with its task. The rollout then
//! repeats three steps: it observes every unit, lets the [`Schedule`] choose a step, and takes it.
//! Nothing is decided in advance, so a container that fails late still stops the rollout.

mod tasks;
pub(crate) mod drain;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Error, anyhow};
use tokio::time::{self, Instant};
use weft_executor::protocol::docker::ReadLog;
use weft_terminal::{
    interrupt::{self, Shield},
    output::join_with_and,
};

use self::{
    drain::Drain,
    tasks::{Refusal, Runner},
};
use super::session::{LiveHost, Session};
use crate::{
    deploy::{
        agent::Agent,
        facts::{container::Container, host::Host},
        plan::{
            backends::Backends,
            baseline::Baseline,
            health::{self, Health, MIN_UPTIME, State},
            schedule::{Schedule, Step},
            unit::{Role, Status, Task, Unit},
        },
        progress::{failed, report},
    },
    read::project::Project,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a wait is reported.
const QUIET_WAIT: Duration = Duration::from_secs(2);
const LOG_LINES: u32 = 20;

/// Gives a host the files and tags of some services, just before their task.
pub(crate) type Installer<'i> =
    &'i mut dyn FnMut(&mut LiveHost<'_>, &[String]) -> anyhow::Result<()>;

pub(crate) struct Settings<'r> {
    pub(crate) agent: &'r dyn Agent,
    pub(crate) project: &'r Project,
    pub(crate) baseline: &'r Baseline,
    /// The time for which to wait after each step.
    pub(crate) timeout: Duration,
}

pub(crate) struct Rollout<'r, 'a> {
    session: &'r mut Session<'a>,
    settings: Settings<'r>,
    units: Vec<Unit>,
    /// The unit that is being drained, by its index.
    draining: Option<(usize, Drain)>,
    /// The names of the hosts that a drain could not ask.
    unasked: BTreeSet<String>,
    /// The drained unit that was replaced last. Its drain is undone once it works.
    replaced: Option<usize>,
    /// The units whose mounted directories have changed, each with the Unix time on its host of the
    /// first poll after that.
    refreshed: BTreeMap<usize, Option<i64>>,
    /// The restart count with which each replaced container first worked, by its ID.
    proved: BTreeMap<String, u64>,
    refusals: Vec<Refusal>,
    last_step: Instant,
    /// The units whose wait has been reported since the last step.
    reported: BTreeSet<usize>,
}

impl<'r, 'a> Rollout<'r, 'a> {
    pub(crate) fn new(
        session: &'r mut Session<'a>,
        settings: Settings<'r>,
        units: Vec<Unit>,
    ) -> Self {
        Self {
            session,
            settings,
            units,
            draining: None,
            unasked: BTreeSet::new(),
            replaced: None,
            refreshed: BTreeMap::new(),
            proved: BTreeMap::new(),
            refusals: Vec::new(),
            last_step: Instant::now(),
            reported: BTreeSet::new(),
        }
    }

    /// Runs all tasks, and succeeds once every required unit works. Leaves no drain behind.
    pub(crate) async fn run(&mut self, install: Installer<'_>) -> anyhow::Result<()> {
        let result = self.take_steps(install).await;

        let _shield = Shield::new();
        drain::undo_all(self.settings.agent, self.session).await;
        drain::note_unasked(&self.unasked);
        result?;

        // These containers have proved to work, so a later failure is not the release's.
        self.session.on_each(|host| {
            let id = host.id;
            let units = || self.units.iter().filter(move |unit| unit.host == id);
            let is_unproved = |name: &String| {
                let is_exempt = |unit: &Unit| unit.role != Role::Required && unit.service == *name;
                units().any(|unit| is_exempt(unit) && !unit.status.container.is_empty())
            };
            host.update_deployment(|record| {
                record.replaced.retain(is_unproved);
                record.stale.retain(|name, _| is_unproved(name));
            })
        })
    }

    pub(crate) fn units(&self) -> &[Unit] {
        &self.units
    }

    async fn take_steps(&mut self, install: Installer<'_>) -> anyhow::Result<()> {
        loop {
            interrupt::check()?;
            let observed_at = Instant::now();
            let backends = self.observe().await?;
            if self.replaced.take_if(|index| self.units[*index].works()).is_some() {
                drain::undo_all(self.settings.agent, self.session).await;
                continue;
            }

            let draining = self.draining.as_ref().map(|(index, _)| *index);
            match Schedule::new(self.settings.project, &self.units).next(draining) {
                Step::Start(indices) => {
                    // The drained replica must not stop until these containers work.
                    self.abandon_drain().await;
                    self.run_tasks(&indices, install)?;
                }
                Step::Replace(index) if draining.is_none_or(|drained| drained == index) => {
                    self.replace(index, &backends, install).await?;
                }
                Step::Replace(_) => self.abandon_drain().await,
                // A replacement has failed during the next replica's drain.
                Step::Wait(indices) if draining.is_some() => return Err(self.blame(indices[0], "")),
                Step::Wait(indices) => self.wait(&indices, observed_at).await?,
                Step::Fail(index) => return Err(self.blame(index, "")),
                Step::Done => return Ok(()),
            }
        }
    }

    /// Updates the status of every unit.
    async fn observe(&mut self) -> anyhow::Result<Backends<'r>> {
        self.session.refresh()?;
        let backends = Backends::new(self.settings.project, self.settings.agent.traffic().await?);

        for (index, unit) in self.units.iter_mut().enumerate() {
            let host = &self.session.hosts[&unit.host];
            let own: Vec<_> =
                host.own_containers().filter(|container| unit.includes(container)).collect();
            let refreshed = self.refreshed.get_mut(&index).zip(own.first());
            let changed =
                refreshed.map(|(time, container)| *time.get_or_insert(container.observed));
            unit.status = status(unit, host, &own, &backends, self.settings.baseline, changed);
            for container in own {
                watch_restarts(unit, container, &mut self.proved);
            }
        }

        // After a refused command, the old container may still run and work.
        for index in self.refusals.iter().flat_map(|refusal| &refusal.units) {
            let unit = &mut self.units[*index];
            unit.role = Role::Required;
            unit.is_replaced = true;
            unit.status.health = Health::new(State::Stopped, "has not started");
            unit.status.is_healthy = false;
            unit.status.has_completed = false;
            unit.status.has_completed_replica = false;
        }
        Ok(backends)
    }

    /// Drains the unit, and runs its task once the drain has finished.
    async fn replace(
        &mut self,
        index: usize,
        backends: &Backends<'_>,
        install: Installer<'_>,
    ) -> anyhow::Result<()> {
        let agent = self.settings.agent;
        if self.draining.is_none() {
            let unit = &self.units[index];
            let host = self.session.host_mut(unit.host);

            let obstacles = unit.obstacles.iter().map(|other| &self.units[*other]);
            let mut endpoints = BTreeSet::new();
            for stopping in
                obstacles.chain([unit]).filter(|unit| unit.task.is_some_and(Task::stops))
            {
                let drainable =
                    backends.drainable(unit.host, &stopping.service, stopping.container.as_deref());
                if !drainable.is_empty() {
                    report(&host.name, &format!("draining {}", stopping.service));
                }
                endpoints.extend(drainable);
            }
            self.draining = Some((index, Drain::begin(agent, host, endpoints).await?));
        }

        if let Some((_, drain)) = &self.draining
            && !drain.is_finished(agent, &mut self.unasked).await
        {
            time::sleep(POLL_INTERVAL).await;
            return Ok(());
        }
        self.draining = None;
        self.replaced = Some(index);
        self.run_tasks(&[index], install)
    }

    async fn abandon_drain(&mut self) {
        if self.draining.take().is_some() {
            drain::undo_all(self.settings.agent, self.session).await;
        }
    }

    fn run_tasks(&mut self, indices: &[usize], install: Installer<'_>) -> anyhow::Result<()> {
        for &index in indices {
            if self.units[index].task == Some(Task::Refresh) {
                self.refreshed.insert(index, None);
            }

            // These units get the new files now, so they must work before the next host gets them.
            for sharer in self.units[index].sharers.clone() {
                if self.units[sharer].is_pending() {
                    self.units[sharer].is_replaced = true;
                    self.refreshed.insert(sharer, None);
                }
            }
        }

        let mut runner = Runner {
            session: self.session,
            project: self.settings.project,
            units: &mut self.units,
            install,
        };
        self.refusals.extend(runner.run(indices)?);

        self.last_step = Instant::now();
        self.reported.clear();
        Ok(())
    }

    /// Waits for one poll. Fails if the units did not work when the timeout had already passed.
    async fn wait(&mut self, indices: &[usize], observed_at: Instant) -> anyhow::Result<()> {
        let waited = observed_at.saturating_duration_since(self.last_step);
        let timeout = self.settings.timeout.max(MIN_UPTIME + POLL_INTERVAL);
        if waited >= timeout && self.units[indices[0]].state() != State::Young {
            return Err(self.blame(indices[0], &format!(" after {} s", timeout.as_secs())));
        }

        for id in self.session.fleet.ids().into_iter().filter(|_| waited >= QUIET_WAIT) {
            let mut services = Vec::new();
            for &index in indices.iter().filter(|index| self.units[**index].host == id) {
                if self.reported.insert(index) {
                    services.push(&self.units[index].service);
                }
            }
            if !services.is_empty() {
                report(
                    &self.session.fleet.name(id),
                    &format!("waiting for {}", join_with_and(services)),
                );
            }
        }
        time::sleep(POLL_INTERVAL).await;
        Ok(())
    }

    /// Prints the end of the unit's log, and returns the error that ends the rollout.
    fn blame(&mut self, index: usize, when: &str) -> Error {
        if !self.refusals.is_empty() {
            return self.refusals.remove(0).error;
        }

        let Unit { host, service, status, .. } = &self.units[index];
        let Status { container, health, .. } = status;
        let host = &self.session.hosts[host];
        match host.call(ReadLog { container: container.clone(), lines: LOG_LINES }) {
            Ok(log) if log.trim().is_empty() => {
                report(&host.name, &format!("{container} has logged nothing"))
            }
            Ok(log) => {
                log.lines().for_each(|line| report(&host.name, &format!("{container} | {line}")))
            }
            Err(error) => {
                report(&host.name, &format!("cannot read the log of {container}: {error}"))
            }
        }

        anyhow!("{container} {}{when}", health.description)
            .context(failed(&host.name, &format!("waiting for {service}")))
    }
}

/// Marks a replaced unit as failed if its container has worked, and Docker has restarted it since.
/// A release that crashes late would otherwise work again after each restart.
fn watch_restarts(unit: &mut Unit, container: &Container, proved: &mut BTreeMap<String, u64>) {
    if unit.is_replaced && !unit.is_pending() && unit.works() {
        proved.entry(container.id.clone()).or_insert(container.restart_count);
    }

    if proved.get(&container.id).is_some_and(|count| container.restart_count > *count) {
        unit.status.health = Health::new(State::Stopped, "has worked, but has restarted since");
        unit.status.container = container.name().into();
    }
}

/// `changed` is the Unix time at which the containers got new files without a restart.
fn status(
    unit: &Unit,
    host: &Host,
    containers: &[&Container],
    backends: &Backends<'_>,
    baseline: &Baseline,
    changed: Option<i64>,
) -> Status {
    let mut status = Status {
        is_running: containers.iter().any(|container| container.is_running()),
        is_healthy: true,
        has_completed: containers.iter().all(|container| container.exit_code() == Some(0)),
        has_completed_replica: containers.iter().any(|container| container.exit_code() == Some(0)),
        is_standby: backends.is_standby(unit.host, &unit.service),
        ..Status::default()
    };

    for container in containers {
        let mut health = backends.health(unit.host, container, baseline.past(host, container));
        if let Some(changed) = changed.filter(|_| container.is_running()) {
            let doubt = health::after_change(
                container,
                changed,
                backends.detection_time(unit.host, &unit.service),
            );
            health = doubt.filter(|doubt| doubt.state > health.state).unwrap_or(health);
        }

        let has_failed = baseline.had_failed(container) && health.state != State::Works;
        status.is_healthy &= container.is_healthy() || health.state == State::Works;
        status.is_protected |= container.is_running() && !has_failed;

        if health >= status.health {
            status.health = health;
            status.container = container.name().into();
        }
    }
    status
}
