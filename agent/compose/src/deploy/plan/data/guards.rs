//! Refuses a move that would miss a service's data, or take it from a running container.
//!
//! An item is a volume or a path with data.

use anyhow::{bail, ensure};
use weft_shell::command;

use super::{planner::Action, survey::Surveyed};
use crate::deploy::facts::{data::DataFacts, host::Host, records::Item};

/// Fails if the project keeps an item in another directory on this host. The records describe the
/// data in one directory, so they must not be applied to a second checkout.
pub(crate) fn check_directory(item: &Item, facts: &DataFacts) -> anyhow::Result<()> {
    if let Some(directory) = facts.paths.get(item).and_then(|path| path.other_checkout.as_ref()) {
        bail!(
            "the project has its {item} in {directory}; run this command there, or move that data here"
        );
    }
    Ok(())
}

/// Fails if a service leaves `host`, but its container there does not mount the item. The move
/// would then miss the service's real data.
pub(crate) fn check_leaving_mounts(surveyed: &Surveyed, host: &Host) -> anyhow::Result<()> {
    let Surveyed { item, usage, .. } = surveyed;
    let had_data = usage.before.contains(&host.id) || host.copies[item].current;
    let is_leaving = had_data && !usage.after.contains(&host.id);
    if !is_leaving || matches!(item, Item::Anonymous { .. }) {
        return Ok(());
    }

    for container in host.own_containers().filter(|container| container.has_run()) {
        if !usage.services.contains(container.service()) {
            continue;
        }
        ensure!(
            surveyed.is_mounted_by(host.id, container),
            "{} on {} does not mount {item}, so its data may be elsewhere; make the project's files \
             and .env agree on all hosts, and deploy them before you move the service",
            container.name(),
            host.name
        );
    }
    Ok(())
}

/// Fails if the item moves from or to `host` while it is mounted there by a running container that
/// the deployment does not stop. There is one exception: on the source, a container from outside
/// the project, such as a backup job, may keep running.
pub(crate) fn check_other_users(surveyed: &Surveyed, host: &Host) -> anyhow::Result<()> {
    let Surveyed { item, plan, places, .. } = surveyed;
    let is_source = plan.has(host.id, |action| matches!(action, Action::HandOver(_)));
    let is_destination = plan.has(host.id, |action| action == Action::Attach);

    for container in host.containers.iter().filter(|container| container.is_running()) {
        let is_other_user =
            places[&host.id].other_users.iter().any(|name| name == container.name())
                && surveyed.is_mounted_by(host.id, container);
        let must_stop = is_destination || (is_source && container.project() == host.project);
        if is_other_user && must_stop {
            bail!(
                "{item} is in use on {}; run `{}` there, and repeat this command",
                host.name,
                command!("docker stop {}", container.name())
            );
        }
    }
    Ok(())
}
