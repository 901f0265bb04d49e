//! Chooses the next step of a rollout. Performs no I/O.
//!
//! A task that stops no working container is *free*. Free tasks run as soon as their dependencies
//! allow, and together, so that a fix arrives and a quorum can form. Any other task runs alone, and
//! only while everything that has been replaced works. A broken release therefore stops at its
//! first replica.
//!
//! Those two rules meet when a broken replacement depends on a service that is outdated but works.
//! That service must not stop, so the replacement is *urgent*: it does not wait for it.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use super::{
    health::State,
    unit::{Role, Task, Unit},
};
use crate::read::project::{COMPLETED, Dependency, HEALTHY, Project, Service};

/// The units are given by their indices.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Step {
    /// Run these free tasks.
    Start(Vec<usize>),
    /// Drain this unit, and run its task.
    Replace(usize),
    /// Wait for these units. The first is the one to blame after a timeout.
    Wait(Vec<usize>),
    /// Give up, because this unit has stopped.
    Fail(usize),
    Done,
}

pub(crate) struct Schedule<'a> {
    project: &'a Project,
    units: &'a [Unit],
    urgent: BTreeSet<usize>,
}

/// The order in which working units are replaced. The lowest goes first.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Priority<'a> {
    is_not_urgent: bool,
    /// Whether no free task waits for this unit.
    is_not_needed: bool,
    /// A project need not declare its dependencies, so start with the services that others are
    /// likely to call: those with data, and then those without visitors.
    lacks_data: bool,
    is_public: bool,
    service: &'a str,
    works: bool,
    /// A replica that already has the edit shows a broken release at no cost.
    is_sheltered: bool,
    /// Updating the standby first saves a failover.
    is_active: bool,
}

impl<'a> Schedule<'a> {
    pub(crate) fn new(project: &'a Project, units: &'a [Unit]) -> Self {
        let mut schedule = Self { project, units, urgent: BTreeSet::new() };

        // The free dependencies of an urgent unit are urgent too, such as its migration job.
        let mut unvisited = schedule.pending_where(|index| units[index].holds_up_all());
        while let Some(index) = unvisited.pop() {
            if schedule.urgent.insert(index) {
                unvisited.extend(schedule.pending_where(|other| {
                    schedule.depends_on(index, other) && schedule.is_free(other)
                }));
            }
        }
        schedule
    }

    /// `draining` is the unit that the last step has begun to replace, if any.
    pub(crate) fn next(&self, draining: Option<usize>) -> Step {
        let ready = self.pending_where(|index| {
            !self.has_predecessor(index) && self.unmet_conditions(index).is_empty()
        });
        let (free, mut others): (Vec<_>, Vec<_>) =
            ready.into_iter().partition(|index| self.is_free(*index));
        if !free.is_empty() {
            return Step::Start(free);
        }

        others.sort_by_key(|index| (Some(*index) != draining, self.priority(*index)));
        match others.iter().find(|index| self.blockers(**index).is_empty()) {
            Some(index) => Step::Replace(*index),
            None => self.wait(&others),
        }
    }

    /// Returns the step for a moment at which no task can run. `blocked` has the units that lack
    /// only the permission to stop their containers.
    fn wait(&self, blocked: &[usize]) -> Step {
        let next = self.pending_where(|index| !self.has_predecessor(index));
        let conditions: Vec<_> =
            next.iter().flat_map(|index| self.unmet_conditions(*index)).collect();

        let mut awaited = conditions.clone();
        awaited.extend(blocked.iter().flat_map(|index| self.blockers(*index)));
        if next.is_empty() {
            awaited = self.units_where(|_, unit| unit.role == Role::Required && !unit.works());
        }
        awaited.retain(|index| !self.units[*index].is_pending());
        awaited.sort_by_key(|index| (std::cmp::Reverse(self.units[*index].state()), *index));
        awaited.dedup();

        // Even after a failure, start the services that only wait for a condition.
        let state = |index: &usize| self.units[*index].state();
        let can_progress = conditions.iter().any(|index| state(index) != State::Stopped)
            || awaited.iter().any(|index| state(index) == State::Young);
        match awaited.first() {
            None => next.first().map_or(Step::Done, |stuck| Step::Fail(*stuck)),
            Some(worst) if state(worst) == State::Stopped && !can_progress => Step::Fail(*worst),
            Some(_) => Step::Wait(awaited),
        }
    }

    fn is_free(&self, index: usize) -> bool {
        let stops_working =
            |unit: &Unit| unit.task.is_some_and(Task::disturbs) && unit.status.is_protected;
        let unit = &self.units[index];
        !stops_working(unit)
            && !unit
                .obstacles
                .iter()
                .chain(&unit.sharers)
                .any(|other| stops_working(&self.units[*other]))
    }

    /// Returns whether another task must run before the unit's.
    fn has_predecessor(&self, index: usize) -> bool {
        let unit = &self.units[index];
        let precedes = |other: usize| {
            let is_replica = self.units[other].service == unit.service;
            if unit.is_leaving() {
                // Any service may be the successor of one that the project no longer has.
                let is_orphan = self.service(index).is_none();
                let is_successor = (is_replica || is_orphan) && !self.units[other].is_leaving();
                return is_successor && !self.is_free(index);
            }

            let is_skipped = self.urgent.contains(&index) && !self.is_free(other);
            // The replicas of a job run in turn, because two migrations would collide.
            let turn = |index: usize| (!self.urgent.contains(&index), index);
            let is_earlier_job = is_replica && turn(other) < turn(index) && self.is_job(index);
            (self.depends_on(index, other) && !is_skipped)
                || (is_earlier_job && !self.units[other].is_leaving())
        };
        !self.pending_where(precedes).is_empty()
    }

    /// Returns the units that keep a condition in the unit's `depends_on` from being met, or an
    /// earlier replica of a job that has not completed.
    fn unmet_conditions(&self, index: usize) -> Vec<usize> {
        let unit = &self.units[index];
        let Some(service) = self.service(index).filter(|_| !unit.is_leaving()) else {
            return Vec::new();
        };

        let mut unmet = Vec::new();
        for (name, dependency) in &service.depends_on {
            unmet.extend(self.violators(name, dependency));
        }
        if self.is_job(index) {
            let replicas = self.started_replicas(&unit.service).into_iter();
            unmet.extend(replicas.filter(|other| !self.units[*other].status.has_completed));
        }
        unmet
    }

    /// Returns the units of the service `name` that fail the condition of `dependency`.
    fn violators(&self, name: &str, dependency: &Dependency) -> Vec<usize> {
        let mut replicas = self.started_replicas(name);
        let status = |index: &usize| &self.units[*index].status;
        match dependency.condition.as_str() {
            HEALTHY if !replicas.iter().any(|index| status(index).is_healthy) => {}
            COMPLETED => replicas.retain(|index| !status(index).has_completed),
            _ => replicas.clear(),
        }

        if !dependency.is_required() {
            replicas.retain(|index| self.units[*index].state() < State::Failing);
        }
        replicas
    }

    /// Returns the units that must work before the unit's own working containers may stop.
    fn blockers(&self, index: usize) -> Vec<usize> {
        let unit = &self.units[index];
        self.units_where(|other_index, other| {
            if other_index == index || other.role != Role::Required || other.works() {
                return false;
            }
            if other.is_pending() {
                // Units that wait for a fix must not keep it from each other.
                return other.holds_up_all() && !self.urgent.contains(&index);
            }

            let is_orphan = self.service(index).is_none();
            let is_related = other.service == unit.service || self.depends_on(index, other_index);
            other.is_replaced || is_related || is_orphan
        })
    }

    fn priority(&self, index: usize) -> Priority<'a> {
        let unit = &self.units[index];
        let dependents = self.project.dependents(&unit.service);
        let waiting = self.pending_where(|other| {
            self.is_free(other) && dependents.contains(&self.units[other].service.as_str())
        });
        Priority {
            is_not_urgent: !self.urgent.contains(&index),
            is_not_needed: waiting.is_empty(),
            lacks_data: !unit.has_data,
            is_public: self.service(index).is_some_and(Service::is_public),
            service: &unit.service,
            works: unit.works(),
            is_sheltered: !unit.is_exposed,
            is_active: !unit.status.is_standby,
        }
    }

    /// Returns the service's units whose tasks are done, and that take part in the command.
    fn started_replicas(&self, service: &str) -> Vec<usize> {
        self.units_where(|_, unit| {
            unit.service == service && unit.role != Role::Unaffected && !unit.is_pending()
        })
    }

    fn depends_on(&self, index: usize, other: usize) -> bool {
        let needed = &self.units[other].service;
        self.service(index).is_some_and(|service| service.depends_on.contains_key(needed))
    }

    fn is_job(&self, index: usize) -> bool {
        self.project.is_awaited_job(&self.units[index].service)
    }

    /// Returns the unit's service, unless the project no longer has it.
    fn service(&self, index: usize) -> Option<&'a Service> {
        self.project.services.get(&self.units[index].service)
    }

    fn pending_where(&self, test: impl Fn(usize) -> bool) -> Vec<usize> {
        self.units_where(|index, unit| unit.is_pending() && test(index))
    }

    fn units_where(&self, test: impl Fn(usize, &Unit) -> bool) -> Vec<usize> {
        (0..self.units.len()).filter(|index| test(*index, &self.units[*index])).collect()
    }
}
