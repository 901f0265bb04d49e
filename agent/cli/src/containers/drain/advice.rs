//! Warns about the clients that a drain cannot move to another backend.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::types::{DrainDetails, EndpointStatus, ServiceDetails, ServiceMode, ServiceStatus};
use weft_host::container::labels::VOLUME;
use weft_model::{CollectTree as _, EndpointId, project_labels};

use super::progress::skip;
use crate::{Client, common::output};

/// Prints the warnings for a drain that has just begun. Returns the endpoints whose clients can move.
pub(super) async fn warn(
    agent: &Client,
    begun: &[DrainDetails],
    ignore: &[String],
) -> BTreeSet<EndpointId> {
    // The drain has begun, so a failed query must not fail the command.
    let endpoints = agent.endpoints().await.unwrap_or_default();
    let services = agent.services(None).await.unwrap_or_default();
    let (warnings, replaced) = of_services(begun, &endpoints, &services);
    warnings.iter().for_each(|text| output::warn(format_args!("{text}")));

    let mut left = begun.to_vec();
    for details in &mut left {
        ignore.iter().for_each(|peer| skip(details, peer));
    }
    if left.iter().any(|it| it.status.connections > 0 && !replaced.contains(&it.status.id))
        && let Some(option) = ignore_option(&left, &replaced, ignore)
    {
        output::warn(format_args!(
            "some clients have no other backend to move to; if they stay connected, as the members \
             of a cluster do, repeat the command with {option}"
        ));
    }
    replaced
}

/// Returns the option that skips the `given` peers, the clients of every service that keeps serving,
/// and the containers that are connected to an endpoint that is not `replaced`.
/// Returns `None` if it would add nothing.
pub(super) fn ignore_option(
    all: &[DrainDetails],
    replaced: &BTreeSet<EndpointId>,
    given: &[String],
) -> Option<String> {
    let mut names: BTreeSet<&str> = given.iter().map(String::as_str).collect_tree();
    let before = names.len();
    for DrainDetails { serves, peers, .. } in
        all.iter().filter(|it| !replaced.contains(&it.status.id))
    {
        // External clients can have the gateway's address.
        let containers = peers.iter().filter_map(|it| Some(it.name.as_ref()?.as_str()));
        names.extend(containers.filter(|name| serves.is_empty() && *name != "gateway"));
        names.extend(serves.first().map(String::as_str));
    }
    (names.len() > before).then(|| format!("--ignore {}", Vec::from_iter(names).join(",")))
}

/// Returns a warning for each service that keeps serving or is left without a backend, and the
/// endpoints whose clients can move.
fn of_services(
    begun: &[DrainDetails],
    endpoints: &[EndpointStatus],
    services: &[ServiceDetails],
) -> (BTreeSet<String>, BTreeSet<EndpointId>) {
    let labels: BTreeMap<_, _> = endpoints.iter().map(|it| (it.id, &it.labels)).collect_tree();
    // A new replica would start with an empty volume. Only Docker reports volumes.
    let replica = |id| match labels.get(&id) {
        Some(labels) if labels.contains_key(VOLUME) => "",
        Some(_) | None => "; if it stores no data, start a replica on another host",
    };
    let (mut warnings, mut replaced) = (BTreeSet::new(), BTreeSet::new());
    let mut withdrawn = BTreeSet::new();
    for DrainDetails { status, serves, .. } in begun {
        withdrawn.extend(serves.is_empty().then_some(status.id));
        warnings.extend(serves.iter().map(|service| {
            format!(
                "service {service} of network {} has no other ready backend, so it keeps serving, \
                 and the drain waits only for the connections that are open now{}",
                status.network,
                replica(status.id)
            )
        }));
    }
    for service in services {
        let ServiceStatus { name, network, mode, backends, .. } = &**service;
        let project = |id| {
            labels.get(&id).filter(|_| *mode == ServiceMode::Implied).map(|it| project_labels(it))
        };
        let ready =
            backends.iter().filter(|it| ["ready", "starting", "standby"].contains(&&*it.state));
        // The drain of another node may not have reached this host yet.
        let ready = ready.filter(|it| !withdrawn.contains(&it.id));
        let served: BTreeSet<_> = ready.map(|it| project(it.id)).collect_tree();
        for id in backends.iter().map(|it| it.id).filter(|id| withdrawn.contains(id)) {
            if served.contains(&project(id)) {
                replaced.insert(id);
                continue;
            }
            warnings.insert(format!(
                "service {} of network {network} is left without a ready backend until you repeat \
                 this command with --undo{}",
                name.as_service(),
                replica(id)
            ));
        }
    }
    (warnings, replaced)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn printed_option_skips_the_clients_that_cannot_move() {
        let held = [(&["zoo1.shop"][..], "zoo2"), (&["kafka1.shop"], "kafka2"), (&[], "etcd2")];
        let mut all = held.map(|(serves, peer)| {
            let peer = json!({"address": "10.1.0.9", "name": peer, "port": 80, "connections": 1});
            let details = json!({
                "id": EndpointId::from([1; 16]), "name": "a", "network": "app", "connections": 1,
                "waits_for": [], "peers": [peer], "serves": serves,
            });
            from_value::<DrainDetails>(details).unwrap()
        });
        assert_eq!(ignore_option(&all, &[all[0].status.id].into(), &[]), None);
        let option = ignore_option(&all, &BTreeSet::new(), &["h3".into()]).unwrap();
        assert_eq!(option, "--ignore etcd2,h3,kafka1.shop,zoo1.shop");
        let given = Vec::from_iter(option.split([' ', ',']).skip(1).map(String::from));
        for details in &mut all {
            given.iter().for_each(|peer| skip(details, peer));
            assert_eq!(details.status.connections, 0);
        }
        assert_eq!(ignore_option(&all, &BTreeSet::new(), &given), None);
    }
}
