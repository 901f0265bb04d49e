//! The containers of one service on one host, which Compose replaces together.

use std::collections::BTreeSet;

use weft_model::{CollectTree as _, NodeId};

use super::health::{Health, State};
use crate::deploy::facts::container::Container;

#[derive(Clone, Debug)]
pub(crate) struct Unit {
    pub(crate) host: NodeId,
    pub(crate) service: String,
    /// The name of a container that forms a unit by itself, as it can for a restart.
    pub(crate) container: Option<String>,
    pub(crate) role: Role,
    /// `None` if nothing is left to do.
    pub(crate) task: Option<Task>,
    /// The reason for a task that affects running containers.
    pub(crate) reason: Option<Reason>,
    /// Whether the operator's edit is already live in its mounts, as on the host that deploys.
    pub(crate) is_exposed: bool,
    /// Whether this command or an unfinished one has replaced the containers.
    pub(crate) is_replaced: bool,
    pub(crate) has_data: bool,
    /// The indices of the units whose old containers hold a port, an address or a name that this
    /// one needs. They stop first.
    pub(crate) obstacles: Vec<usize>,
    /// The indices of the running units whose mounted directories change with this one's files.
    pub(crate) sharers: Vec<usize>,
    /// The services with which it restarts.
    pub(crate) leaders: BTreeSet<String>,
    pub(crate) status: Status,
}

/// A unit's part in the command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Role {
    /// It must work before the command succeeds.
    Required,
    /// Only the conditions in `depends_on` apply to it.
    Supporting,
    Unaffected,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Task {
    /// Creates and starts the missing containers, and leaves the others as they are.
    Start,
    /// Starts stopped containers that are up to date, such as those of a job.
    Rerun,
    /// Changes the files in the mounted directories of running containers.
    Refresh,
    Restart,
    /// Lets Compose replace the outdated containers.
    Update,
    /// Replaces containers that Compose would keep.
    Recreate,
    Remove,
}

/// The reasons for a task, from the most certain to the least.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Reason {
    /// The operator has asked for a restart.
    Requested,
    Image,

    NetworkSettings,
    Settings,
    /// These files, configs or secrets have changed.
    Files(String),
    NewNetwork,
    /// This dependency moves, or an unfinished deployment has replaced it.
    Dependency(String),

    /// The result of a build or a pull may differ from the container's image.
    PossibleImage,
    /// Compose's dry run has failed for a known reason.
    Unknown,
    /// It restarts if this other service does.
    Follows(String),
    /// Some replicas are removed, and the others keep running.
    FewerReplicas,
    /// These mounted directories change, which restarts nothing.
    Directories(String),
}

/// The latest observation of a unit.
#[derive(Clone, Debug, Default)]
pub(crate) struct Status {
    /// The health of the worst container. A unit without containers works.
    pub(crate) health: Health,
    /// The name of that container.
    pub(crate) container: String,
    pub(crate) is_running: bool,
    /// Whether a running container works, or worked before the command.
    pub(crate) is_protected: bool,
    /// Whether the containers meet Compose's condition `service_healthy`.
    pub(crate) is_healthy: bool,
    /// Whether all containers have exited with status 0.
    pub(crate) has_completed: bool,
    /// Whether at least one has.
    pub(crate) has_completed_replica: bool,
    pub(crate) is_standby: bool,
}

impl Unit {
    pub(crate) fn new(host: NodeId, service: &str, role: Role, task: Option<Task>) -> Self {
        Self {
            host,
            service: service.into(),
            container: None,
            role,
            task,
            reason: None,
            is_exposed: false,
            is_replaced: false,
            has_data: false,
            obstacles: Vec::new(),
            sharers: Vec::new(),
            leaders: BTreeSet::new(),
            status: Status::default(),
        }
    }

    pub(crate) fn includes(&self, container: &Container) -> bool {
        container.service() == self.service
            && self.container.as_ref().is_none_or(|name| name == container.name())
    }

    pub(crate) fn state(&self) -> State {
        self.status.health.state
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.task.is_some()
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.task == Some(Task::Remove)
    }

    /// Returns whether the containers work. A unit whose containers have yet to start does not.
    pub(crate) fn works(&self) -> bool {
        self.state() == State::Works && (self.status.is_running || !self.is_pending())
    }

    /// Returns whether the unit keeps every working container from being stopped.
    pub(crate) fn holds_up_all(&self) -> bool {
        self.role == Role::Required && self.is_replaced && !self.is_leaving() && !self.works()
    }

    /// Marks the task as done.
    pub(crate) fn finish(&mut self) {
        if self.is_leaving() {
            self.role = Role::Unaffected;
            self.is_replaced = false;
            self.status.is_running = false;
        }
        self.task = None;
    }

    /// Gives the unit `task`, unless it has one that does more. Keeps the most certain reason.
    pub(crate) fn require(&mut self, task: Task, reason: Reason) {
        let is_certain = self.reason.as_ref().is_some_and(Reason::is_certain);
        self.task = match (self.task, task) {
            // Compose may keep the containers.
            (Some(Task::Update), Task::Restart) if !is_certain => Some(Task::Recreate),
            // Neither would create the missing containers.
            (Some(Task::Start), Task::Restart) => Some(Task::Recreate),
            (Some(Task::Start), Task::Refresh) => Some(Task::Update),
            (present, _) => present.max(Some(task)),
        };
        self.reason = self.reason.take().into_iter().chain([reason]).min();
        self.role = Role::Required;
    }

    /// Returns whether the containers run, and may do so throughout the command.
    pub(crate) fn may_keep_running(&self) -> bool {
        self.status.is_running
            && !self.is_leaving()
            && !self.reason.as_ref().is_some_and(Reason::is_certain)
    }

    /// Returns whether the task stops containers and starts the service again.
    pub(crate) fn restarts(&self) -> bool {
        self.task.is_some_and(Task::stops) && !self.is_leaving()
    }
}

impl Task {
    /// Returns whether running containers can break.
    pub(crate) fn disturbs(self) -> bool {
        self >= Self::Refresh
    }

    /// Returns whether running containers stop.
    pub(crate) fn stops(self) -> bool {
        self >= Self::Restart
    }
}

impl Reason {
    /// Returns whether the containers certainly restart.
    pub(crate) fn is_certain(&self) -> bool {
        *self < Self::PossibleImage || matches!(self, Self::Follows(_))
    }
}

/// Returns the services of the units that pass `test`.
pub(crate) fn services_where(units: &[Unit], test: impl Fn(&Unit) -> bool) -> BTreeSet<&str> {
    units.iter().filter(|unit| test(unit)).map(|unit| unit.service.as_str()).collect_tree()
}
