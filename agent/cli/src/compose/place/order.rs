//! Orders the hosts by the dependencies of their services. Performs no I/O.

use crate::compose::read::{
    project::{Dependency, Project},
    record::{Hosts, services_on, used_hosts},
};

/// Returns the dependencies of a host's services that run elsewhere.
pub(crate) fn remote_needs<'a>(
    project: &'a Project,
    hosts: &Hosts,
    host: &str,
) -> Vec<(&'a str, &'a Dependency)> {
    let local = services_on(hosts, host);
    local
        .iter()
        .flat_map(|name| &project.services[*name].depends_on)
        .map(|(needed, dependency)| (needed.as_str(), dependency))
        .filter(|(needed, _)| hosts.contains_key(*needed) && !local.contains(needed))
        .collect()
}

/// Returns the hosts, each after those that it depends on unless they form a cycle.
pub(crate) fn order<'a>(project: &Project, hosts: &'a Hosts) -> Vec<&'a str> {
    let mut waiting = Vec::from_iter(used_hosts(hosts));
    let mut ordered = Vec::new();
    let mut started = Vec::new();

    while !waiting.is_empty() {
        let ready = waiting.iter().position(|host| {
            remote_needs(project, hosts, host).iter().all(|(needed, _)| started.contains(needed))
        });
        // In a cycle no host is ready, so take the first.
        let next = waiting.remove(ready.unwrap_or(0));
        started.extend(services_on(hosts, next));
        ordered.push(next.as_str());
    }
    ordered
}
