//! Tells this installation of a project from others with the same name. Performs no I/O.

use super::{
    layout::Layout,
    record::{Nodes, Record},
};
use crate::containers::compose::{advice::some, hosts::Host};

pub(super) const REMEDY: &str = "if it is separate, set another COMPOSE_PROJECT_NAME in the .env of the \
    one whose data you do not need. If it is the same, copy its directory here, or run the command there";

/// Returns the hosts whose containers belong to another installation. `is_recorded` tests whether a
/// written file has a host.
pub(super) fn foreign<'a>(
    layout: &Layout<'a>,
    is_recorded: impl Fn(&Host) -> bool,
) -> Vec<&'a Host> {
    let Some((here, others)) = layout.surroundings.hosts.split_first() else { return Vec::new() };
    let is_joined = |host: &Host| host.is_on_weft() && layout.bridges(host).is_empty();
    let is_spread = is_joined(here) || others.iter().any(|it| is_recorded(it) && is_joined(it));
    let is_own = |host: &Host| is_recorded(host) || is_spread && is_joined(host);
    others.iter().filter(|it| !it.part.containers.is_empty() && !is_own(it)).collect()
}

/// Returns whether `record` has the host, or one that it replaces. A former host counts only on weft.
pub(super) fn is_recorded(layout: &Layout<'_>, record: &Record, host: &Host) -> bool {
    record.hosts.iter().any(|(id, name)| {
        let is_replaced =
            *name == host.name && layout.surroundings.hosts.iter().all(|it| it.id != *id);
        (*id == host.id || is_replaced)
            && (record.services.values().any(|it| it.contains(id))
                || layout.bridges(host).is_empty())
    })
}

pub(super) fn problem(layout: &Layout<'_>, hosts: &[&Host]) -> String {
    format!(
        "another installation of project {} is on {}",
        layout.project.name,
        some(&Vec::from_iter(hosts.iter().map(|it| &it.name)))
    )
}

pub(super) fn ids<'a>(hosts: impl IntoIterator<Item = &'a Host>) -> Nodes {
    weft_model::CollectTree::collect_tree(hosts.into_iter().map(|it| it.id))
}
