//! Limits a deployment to the services that the operator has named. Performs no I/O.

use std::collections::BTreeSet;

use anyhow::ensure;
use weft_terminal::output::join_with_and;

use crate::read::project::{COMPLETED, Project, Service};

#[derive(Clone)]
pub(crate) struct Scope {
    /// The services to pull, build and update. Empty for the whole project.
    pub(crate) named: BTreeSet<String>,
    /// The services that start if they do not run, but otherwise stay as they are.
    supporting: BTreeSet<String>,
}

impl Scope {
    /// Returns the scope for the services in `names`, or for the whole project if there are none.
    pub(crate) fn new(project: &Project, names: &[String]) -> anyhow::Result<Self> {
        for name in names {
            ensure!(
                project.services.contains_key(name),
                "project {} has no service {name}; it has {}",
                project.name,
                join_with_and(project.service_names())
            );
        }

        let mut scope = Self { named: BTreeSet::new(), supporting: BTreeSet::new() };
        scope.update(project, names.to_vec());
        Ok(scope)
    }

    /// Also updates `services`, and those that must follow them.
    pub(crate) fn update(&mut self, project: &Project, services: Vec<String>) {
        self.named.extend(services);
        while let Some(follower) =
            project.service_names().find(|name| follows(project, name, &self.named))
        {
            self.named.insert(follower.into());
        }
        self.support(project, self.named.clone());
    }

    /// Also starts `services` and their dependencies.
    pub(crate) fn support(&mut self, project: &Project, services: BTreeSet<String>) {
        self.supporting.extend(with_dependencies(project, services));
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.named.is_empty()
    }

    pub(crate) fn updates(&self, service: &str) -> bool {
        self.is_whole() || self.named.contains(service)
    }

    pub(crate) fn starts(&self, service: &str) -> bool {
        self.is_whole() || self.supporting.contains(service)
    }
}

/// Returns `services`, and those that they need directly or through others.
pub(crate) fn with_dependencies(
    project: &Project,
    mut services: BTreeSet<String>,
) -> BTreeSet<String> {
    let mut unvisited: Vec<_> = services.clone().into_iter().collect();
    while let Some(name) = unvisited.pop() {
        let Some(service) = project.services.get(&name) else { continue };
        for (needed, dependency) in &service.depends_on {
            if dependency.is_required() && services.insert(needed.clone()) {
                unvisited.push(needed.clone());
            }
        }
    }
    services
}

/// Returns whether the service `name` is not `named` yet, but must be updated with one that is. A
/// job, such as a migration, belongs to the release of the service that waits for it. A sidecar
/// loses its namespace when the owner is replaced.
fn follows(project: &Project, name: &str, named: &BTreeSet<String>) -> bool {
    let is_awaited_by = |other: &Service| {
        other.depends_on.get(name).is_some_and(|dependency| dependency.condition == COMPLETED)
    };
    let is_job = named.iter().any(|other| is_awaited_by(&project.services[other]));
    let is_sidecar = project.services[name].namespace_owners().any(|owner| named.contains(owner));
    !named.contains(name) && (is_job || is_sidecar)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixture::project;

    #[test]
    fn jobs_and_sidecars_follow_but_other_dependencies_only_start() {
        let project = project(json!({
            "web": {"depends_on": {"migrate": {"condition": COMPLETED}}},
            "migrate": {"depends_on": {"db": {}}},
            "vpn": {"network_mode": "service:web"},
            "db": {},
            "cron": {},
        }));

        let scope = Scope::new(&project, &["web".into()]).unwrap();

        assert_eq!(
            project.services_where(|name, _| scope.updates(name)),
            ["migrate", "vpn", "web"]
        );
        assert_eq!(project.services_where(|name, _| !scope.starts(name)), ["cron"]);
        assert!(Scope::new(&project, &["wen".into()]).is_err());
    }
}
