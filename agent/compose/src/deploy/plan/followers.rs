//! Gives a task to the services that restart with another: sidecars, and dependents with
//! `restart: true` or `volumes_from`.

use super::unit::{Reason, Task, Unit};
use crate::read::project::Project;

/// The treatment of the dependents of a replaced service, apart from its sidecars.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Dependents {
    Restart,
    Keep,
}

/// One restart can cause another, also on another host, so this repeats until no task changes.
pub(crate) fn add(project: &Project, units: &mut [Unit], dependents: Dependents) {
    let mut has_changed = true;
    while has_changed {
        has_changed = false;
        for index in 0..units.len() {
            let leader = units[index].clone();
            for unit in units.iter_mut().filter(|unit| !unit.is_leaving()) {
                if !unit.status.is_running {
                    // A stopped sidecar can start before its owner is replaced, and must then follow.
                    let is_sidecar = sidecar_task(project, unit, &leader).is_some();
                    if is_sidecar
                        && unit.is_pending()
                        && leader.status.is_running
                        && leader.restarts()
                    {
                        unit.leaders.insert(leader.service.clone());
                    }
                    continue;
                }

                let as_dependent = dependent_task(project, unit, &leader)
                    .filter(|_| dependents == Dependents::Restart);
                let Some(task) = sidecar_task(project, unit, &leader).or(as_dependent) else {
                    continue;
                };

                let earlier = unit.task;
                unit.require(task, Reason::Follows(leader.service.clone()));
                unit.leaders.insert(leader.service.clone());
                has_changed |= unit.task != earlier;
            }
        }
    }
}

/// Returns the task that `unit` needs because of its dependency `leader`.
fn dependent_task(project: &Project, unit: &Unit, leader: &Unit) -> Option<Task> {
    // Compose identifies the source of `volumes_from` by its container.
    let mut sources = project.services.get(&unit.service)?.volumes_from.iter();
    let borrows_volumes = sources.any(|source| source.split(':').next() == Some(&leader.service));
    if borrows_volumes
        && unit.host == leader.host
        && matches!(leader.task, Some(Task::Update | Task::Recreate))
    {
        return Some(Task::Update);
    }
    (leader.restarts() && project.restarts_with(&unit.service, &leader.service))
        .then_some(Task::Restart)
}

/// Returns the task that `unit` needs if it uses the namespaces of `owner`, which end with the
/// owner's container.
pub(crate) fn sidecar_task(project: &Project, unit: &Unit, owner: &Unit) -> Option<Task> {
    if unit.host != owner.host || !project.is_sidecar_of(&unit.service, &owner.service) {
        return None;
    }
    match owner.task? {
        Task::Update | Task::Recreate => Some(Task::Recreate),
        Task::Restart => Some(Task::Restart),
        // The owner may have got a new container while it was stopped.
        Task::Start | Task::Rerun if !owner.status.is_running => Some(Task::Recreate),
        Task::Start | Task::Rerun | Task::Refresh | Task::Remove => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::deploy::plan::unit::Role;

    #[test]
    fn sidecar_follows_only_its_own_hosts_owner() {
        let mut units = [
            running(1, "web", Some(Task::Update)),
            running(1, "vpn", None),
            running(2, "vpn", None),
        ];

        add(&project(), &mut units, Dependents::Keep);

        assert_eq!(units[1].task, Some(Task::Recreate));
        assert_eq!(units[1].reason, Some(Reason::Follows("web".into())));
        assert_eq!(units[2].task, None);
    }

    #[test]
    fn stopped_sidecar_keeps_its_task_but_follows() {
        let mut units =
            [running(1, "web", Some(Task::Update)), running(1, "vpn", Some(Task::Rerun))];
        units[1].status.is_running = false;

        add(&project(), &mut units, Dependents::Keep);

        assert_eq!(units[1].task, Some(Task::Rerun));
        assert!(units[1].leaders.contains("web"));
    }

    #[test]
    fn restart_spreads_over_hosts_and_to_sidecars() {
        let units = [
            running(2, "vpn", None),
            running(2, "web", None),
            running(1, "db", Some(Task::Update)),
        ];

        let tasks = [Dependents::Restart, Dependents::Keep].map(|dependents| {
            let mut units = units.clone();
            add(&project(), &mut units, dependents);
            [units[0].task, units[1].task]
        });

        assert_eq!(tasks, [[Some(Task::Restart); 2], [None; 2]]);
    }

    #[test]
    fn borrower_of_volumes_is_replaced_with_their_owner() {
        let mut units = [running(1, "db", Some(Task::Update)), running(1, "backup", None)];

        add(&project(), &mut units, Dependents::Restart);

        assert_eq!(units[1].task, Some(Task::Update));
    }

    #[test]
    fn changed_directory_restarts_no_follower() {
        let mut units = [running(1, "db", Some(Task::Refresh)), running(1, "web", None)];

        add(&project(), &mut units, Dependents::Restart);

        assert_eq!(units[1].task, None);
    }

    fn project() -> Project {
        let services = json!({
            "db": {},
            "web": {"depends_on": {"db": {"restart": true}}},
            "vpn": {"network_mode": "service:web"},
            "backup": {"volumes_from": ["db:ro"]},
        });
        Project::from_document(json!({"services": services})).unwrap()
    }

    fn running(host: u8, service: &str, task: Option<Task>) -> Unit {
        let mut unit = Unit::new([host; 16].into(), service, Role::Required, task);
        unit.status.is_running = true;
        unit
    }
}
