//! Finds the services that would get a new set of data: beside another, or in place of a lost one.

use weft_executor::protocol::data::Content;
use weft_model::NodeId;

use super::Hazard;
use crate::{
    deploy::plan::{data::survey::Surveyed, release::Release},
    place::{notes::splits_data, volumes::has_data},
    read::record::Nodes,
};

/// Reports each service with data that gets an additional host, unless it is declared as replicated.
pub(crate) fn split_data(release: &Release<'_>) -> Vec<Hazard> {
    let placement = release.placement;
    let mut hazards = Vec::new();
    for name in release.data.stateful.iter().filter(|name| splits_data(placement, name)) {
        let hosts = &placement.record.services[name];
        let mut items: Vec<_> = release.data.items.iter().collect();
        items.retain(|surveyed| {
            surveyed.usage.is_essential && surveyed.usage.services.contains(name)
        });

        // The override can name a host on which the service has never been able to start.
        let mut former_hosts = placement.before.get(name.as_str()).cloned().unwrap_or_default();
        former_hosts.retain(|host| !items.iter().any(|surveyed| is_blocked(surveyed, *host)));

        let shares_all = !items.is_empty() && items.iter().all(|item| is_shared(item, hosts));
        if hosts.len() > former_hosts.len() && !shares_all && !placement.is_dormant(name) {
            let mut remedy = String::from(
                "Name one host, or label the service `weft.replicated: \"true\"` if that is intended.",
            );
            if items.iter().all(|surveyed| surveyed.item.is_path()) {
                remedy += " If it only reads the paths that it mounts, add :ro to them.";
            }

            let problem = format!(
                "{name} will have separate data on each of {}, and its clients reach any of them.",
                release.facts.fleet.names(hosts)
            );
            hazards.push(Hazard::needing_consent(problem, remedy));
        }
    }
    hazards
}

/// Reports each service that starts empty because the hosts with its data have left the cluster. If
/// an old copy remains, the operator has had to choose instead.
pub(crate) fn lost_data(release: &Release<'_>) -> Vec<Hazard> {
    let placement = release.placement;
    let fleet = &release.facts.fleet;
    // A fresh clone has no override, but the hosts remember the placement.
    let remembered = fleet.hosts.values().max_by_key(|host| host.deployment.revision);
    let recorded = placement.earlier.record.as_ref().map(|record| &record.services);
    let earlier = recorded.or_else(|| remembered?.deployment.history.last());

    let mut hazards = Vec::new();
    for (name, former_hosts) in earlier.into_iter().flatten() {
        let Some(hosts) = placement.record.services.get(name) else { continue };
        let items =
            release.data.items.iter().filter(|surveyed| surveyed.usage.services.contains(name));
        let is_essential = items.clone().any(|surveyed| surveyed.usage.is_essential);
        let is_lost = !former_hosts.iter().any(|host| fleet.is_member(*host))
            && !placement.before.contains_key(name.as_str())
            && !placement.is_dormant(name)
            && (is_essential || has_data(placement.layout, name));
        let is_chosen = items.clone().any(|surveyed| surveyed.situation.choice.is_some());

        if is_lost && !is_chosen {
            let problem = format!(
                "{name} will start empty on {}, because its data was on a host that has left the cluster.",
                fleet.names(hosts)
            );
            let remedy = "If you have a backup, restore it before the service's clients start.";
            hazards.push(Hazard::needing_consent(problem, remedy));
        }
    }
    hazards
}

fn is_blocked(surveyed: &Surveyed, host: NodeId) -> bool {
    let observation = surveyed.situation.hosts.get(&host);
    observation.is_some_and(|observation| observation.content == Content::Placeholder)
}

/// Returns whether the item is the same storage on all `hosts`.
fn is_shared(surveyed: &Surveyed, hosts: &Nodes) -> bool {
    hosts.iter().all(|host| {
        let others = hosts - &Nodes::from([*host]);
        let observation = surveyed.situation.hosts.get(host);
        observation.is_some_and(|observation| others.is_subset(&observation.shares_with))
    })
}
