//! Runs the tasks of a rollout on their hosts, and records what each one replaces.

use anyhow::Context as _;
use weft_executor::protocol::{
    compose::{Dependencies, Recreate, ServiceVerb, Up},
    docker::{ContainerVerb, ControlContainers},
};
use weft_model::NodeId;
use weft_remote::Disconnected;
use weft_terminal::{interrupt, output::join_with_and};

use super::Installer;
use crate::{
    deploy::{
        apply::session::{LiveHost, Session, step},
        facts::container::Container,
        plan::{
            followers::sidecar_task,
            scope::with_dependencies,
            unit::{Role, Task, Unit},
        },
        progress::{failed, report},
    },
    read::project::Project,
};

pub(crate) struct Runner<'r, 'a> {
    pub(crate) session: &'r mut Session<'a>,
    pub(crate) project: &'r Project,
    pub(crate) units: &'r mut [Unit],
    pub(crate) install: Installer<'r>,
}

/// A command that has failed on a host that still responds.
pub(crate) struct Refusal {
    pub(crate) units: Vec<usize>,
    pub(crate) error: anyhow::Error,
}

impl Runner<'_, '_> {
    /// Runs the tasks of `indices`, with one command for each host and kind of task. Continues
    /// after a refusal, because the other services may be down.
    pub(crate) fn run(&mut self, indices: &[usize]) -> anyhow::Result<Vec<Refusal>> {
        let hosts = self.session.fleet.ids();
        let mut indices = indices.to_vec();
        // Remove containers first, because they may hold a name that a new one needs.
        indices.sort_by_key(|index| {
            let unit = &self.units[*index];
            (hosts.iter().position(|host| *host == unit.host), std::cmp::Reverse(unit.task))
        });

        let mut refusals = Vec::new();
        while let Some(&first) = indices.first() {
            let Unit { host, task, .. } = self.units[first];
            let batch;
            (batch, indices) = indices.into_iter().partition(|index| {
                let unit = &self.units[*index];
                let are_whole = unit.container.is_none() && self.units[first].container.is_none();
                *index == first || (are_whole && unit.host == host && unit.task == task)
            });

            let Some(task) = task else { continue };
            match self.run_batch(host, task, &batch) {
                Ok(()) => {}
                Err(error) if error.is::<Disconnected>() || interrupt::check().is_err() => {
                    return Err(error);
                }
                Err(error) => refusals.push(Refusal { units: batch.clone(), error }),
            }
            for index in batch {
                self.units[index].finish();
            }
        }
        Ok(refusals)
    }

    fn run_batch(&mut self, id: NodeId, task: Task, batch: &[usize]) -> anyhow::Result<()> {
        let displaced = self.displace(batch);
        for &index in batch {
            self.units[index].is_replaced |= task.disturbs() || !displaced.is_empty();
            self.record_followers(index)?;
        }
        self.record_replaced(id)?;
        if task != Task::Remove {
            let services = self.services(batch);
            (self.install)(self.session.host_mut(id), &services)?;
        }

        let (leaving, staying): (Vec<_>, Vec<_>) =
            displaced.into_iter().partition(|index| self.units[*index].is_leaving());
        self.command(id, Task::Remove, &leaving)?;
        leaving.into_iter().for_each(|index| self.units[index].finish());
        self.stop(id, &staying)?;

        self.command(id, task, batch)?;

        let services = self.services(batch);
        let host = self.session.host_mut(id);
        host.update_deployment(|record| record.stale.retain(|name, _| !services.contains(name)))
            .with_context(|| failed(&host.name, "recording the deployment"))
    }

    /// Finds the other units that must stop for the tasks of `batch`, and gives them the task that
    /// starts them again.
    fn displace(&mut self, batch: &[usize]) -> Vec<usize> {
        let mut displaced = Vec::new();
        for &index in batch {
            let unit = self.units[index].clone();
            for other in unit.obstacles.iter().filter(|other| !batch.contains(other)) {
                if self.units[*other].is_pending() {
                    // Its containers stop here, so a task that keeps them would not be enough.
                    self.units[*other].task = self.units[*other].task.max(Some(Task::Recreate));
                    displaced.push(*other);
                }
            }

            // A sidecar's namespaces end with its owner's container.
            for (other, sidecar) in self.units.iter_mut().enumerate() {
                if let Some(task) = sidecar_task(self.project, sidecar, &unit)
                    && sidecar.leaders.contains(&unit.service)
                    && sidecar.status.is_running
                    && !batch.contains(&other)
                {
                    // A broken sidecar may have had its own task already.
                    sidecar.task = sidecar.task.max(Some(task));
                    displaced.push(other);
                }
            }
        }

        for index in &displaced {
            self.units[*index].is_replaced = true;
        }
        displaced
    }

    /// Records that the services which follow the unit's are due to restart. A repeated command would
    /// otherwise not know, because it finds the unit up to date.
    fn record_followers(&mut self, index: usize) -> anyhow::Result<()> {
        let leader = self.units[index].clone();
        for unit in self
            .units
            .iter_mut()
            .filter(|unit| leader.restarts() && unit.leaders.contains(&leader.service))
        {
            if self.project.restarts_with(&unit.service, &leader.service) {
                // A broken follower may have had its own task already.
                unit.task.get_or_insert(Task::Restart);

                let host = self.session.host_mut(unit.host);
                host.update_deployment(|record| {
                    record.stale.insert(unit.service.clone(), leader.service.clone());
                })
                .with_context(|| failed(&host.name, "recording the deployment"))?;
            }
        }
        Ok(())
    }

    fn record_replaced(&mut self, id: NodeId) -> anyhow::Result<()> {
        let units = self.units.iter().filter(|unit| unit.host == id && unit.is_replaced);
        let services = units.filter(|unit| !unit.is_leaving()).map(|unit| unit.service.clone());

        let host = self.session.host_mut(id);
        host.update_deployment(|record| record.replaced.extend(services))
            .with_context(|| failed(&host.name, "recording the deployment"))
    }

    fn stop(&mut self, id: NodeId, indices: &[usize]) -> anyhow::Result<()> {
        let services = self.services(indices);
        if services.is_empty() {
            return Ok(());
        }
        step(self.session.host_mut(id), &format!("stopping {}", join_with_and(&services)), |host| {
            host.refresh()?;
            host.stop(&|container| is_of(container, &services))
        })
    }

    fn command(&mut self, id: NodeId, task: Task, indices: &[usize]) -> anyhow::Result<()> {
        let services = self.services(indices);
        if services.is_empty() {
            return Ok(());
        }
        let verb = match task {
            Task::Start | Task::Rerun => "starting",
            // The installation of the files is all that the task does.
            Task::Refresh => return Ok(()),
            Task::Restart => "restarting",
            Task::Update | Task::Recreate => "replacing",
            Task::Remove => "removing",
        };
        let activity = format!("{verb} {}", join_with_and(&services));

        // Every deployment runs the completed jobs again. The plan says so, and that is enough.
        let is_routine = |index: &usize| self.units[*index].status.has_completed;
        let batch = Batch {
            task,
            services: &services,
            container: self.units[indices[0]].container.clone(),
            is_quiet: task == Task::Rerun && indices.iter().all(is_routine),
            has_updated_dependencies: indices
                .iter()
                .all(|index| self.has_updated_dependencies(*index)),
        };

        let host = self.session.host_mut(id);
        if !batch.is_quiet {
            report(&host.name, &activity);
        }
        batch.perform(host).with_context(|| failed(&host.name, &activity))
    }

    /// Returns whether all that the unit depends on is up to date on its host.
    fn has_updated_dependencies(&self, index: usize) -> bool {
        let unit = &self.units[index];
        let needed = with_dependencies(self.project, [unit.service.clone()].into());
        let mut neighbours = self
            .units
            .iter()
            .filter(|other| other.host == unit.host && other.service != unit.service);
        neighbours.all(|other| {
            !needed.contains(&other.service)
                || (other.role == Role::Required && !other.is_pending())
        })
    }

    fn services(&self, indices: &[usize]) -> Vec<String> {
        indices.iter().map(|index| self.units[*index].service.clone()).collect()
    }
}

/// One task for some of a host's services.
struct Batch<'a> {
    task: Task,
    services: &'a [String],
    /// The only container to restart, if a service has several.
    container: Option<String>,
    is_quiet: bool,
    has_updated_dependencies: bool,
}

impl Batch<'_> {
    fn perform(&self, host: &mut LiveHost<'_>) -> anyhow::Result<()> {
        match (self.task, &self.container) {
            (Task::Start, _) => self.up(host, Recreate::Never),
            (Task::Rerun | Task::Update, _) => self.up(host, Recreate::IfChanged),
            (Task::Recreate, _) => self.up(host, Recreate::Always),
            (Task::Refresh, _) => Ok(()),
            (Task::Restart, None) => {
                host.control_services(ServiceVerb::Restart, self.services.to_vec())
            }
            (Task::Restart, Some(name)) => host.call(ControlContainers {
                verb: ContainerVerb::Restart,
                names: vec![name.clone()],
            }),
            (Task::Remove, _) => host.remove(&|container| is_of(container, self.services)),
        }
    }

    /// Runs `up` without the dependencies, because the schedule orders them across all hosts.
    fn up(&self, host: &LiveHost<'_>, recreate: Recreate) -> anyhow::Result<()> {
        let up = Up {
            invocation: host.plain_invocation(),
            services: self.services.to_vec(),
            dependencies: Dependencies::Omitted,
            recreate,
            starts: true,
            is_quiet: self.is_quiet,
        };

        // An older Compose must see the dependencies when it creates a container, or the next `up`
        // would replace it again. That is harmless once they are up to date.
        if host.hashes_dependencies() && self.has_updated_dependencies {
            host.call(Up { dependencies: Dependencies::Included, starts: false, ..up.clone() })?;
            return host.call(Up { recreate: Recreate::Never, ..up });
        }
        host.call(up)
    }
}

fn is_of(container: &Container, services: &[String]) -> bool {
    services.iter().any(|service| service == container.service())
}
