//! Warns about the clients that a drain cannot move to another backend.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::types::{DrainStatus, EndpointStatus, ServiceMode, ServiceStatus};
use weft_host::container::labels::VOLUME;
use weft_model::{CollectTree as _, EndpointId, Labels, project_labels};
use weft_terminal::output;

use super::progress::skip;
use crate::Client;

/// Prints the warnings for a drain that has just begun. Returns the endpoints whose clients can move.
pub(super) async fn warn(
    agent: &Client,
    begun: &[DrainStatus],
    ignore: &[String],
) -> BTreeSet<EndpointId> {
    // The drain has begun, so a failed query must not fail the command.
    let (endpoints, services) = match tokio::try_join!(agent.endpoints(), agent.services(None)) {
        Ok(lists) => lists,
        Err(error) => {
            output::warn(format_args!(
                "cannot check whether clients have another backend: {error}"
            ));
            return BTreeSet::new();
        }
    };

    let Advice { warnings, replaced } = of_services(begun, &endpoints, &services);
    warnings.iter().for_each(output::warn);

    let mut not_ignored = begun.to_vec();
    for drain in &mut not_ignored {
        ignore.iter().for_each(|peer| skip(drain, peer));
    }
    let has_stuck_clients =
        not_ignored.iter().any(|drain| drain.connections > 0 && !replaced.contains(&drain.id));
    if has_stuck_clients && let Some(option) = ignore_option(&not_ignored, &replaced, ignore) {
        output::warn(format_args!(
            "some clients have no other backend to move to; if they stay connected, as the members \
             of a cluster do, repeat the command with {option}"
        ));
    }
    replaced
}

/// Builds an `--ignore` option that skips the clients which have no other backend to move to.
///
/// It starts with the `given` names. For each endpoint that is not `replaced`, it adds the service
/// that the endpoint keeps serving, or else the connected containers. Returns `None` if that adds
/// no name.
pub(super) fn ignore_option(
    drains: &[DrainStatus],
    replaced: &BTreeSet<EndpointId>,
    given: &[String],
) -> Option<String> {
    let mut names: BTreeSet<&str> = given.iter().map(String::as_str).collect_tree();
    let given_count = names.len();

    for drain in drains.iter().filter(|drain| !replaced.contains(&drain.id)) {
        if let Some(service) = drain.serves.first() {
            names.insert(service);
        } else {
            // Do not suggest the gateway, because external clients can have its address.
            let clients = drain.peers.iter().filter_map(|peer| Some(peer.name.as_ref()?.as_str()));
            names.extend(clients.filter(|name| *name != "gateway"));
        }
    }
    (names.len() > given_count)
        .then(|| format!("--ignore {}", names.into_iter().collect::<Vec<_>>().join(",")))
}

#[derive(Default)]
struct Advice {
    /// A warning for each service that the drained endpoints keep serving, or leave without a
    /// backend.
    warnings: BTreeSet<String>,
    /// The endpoints whose clients can move to another backend.
    replaced: BTreeSet<EndpointId>,
}

type EndpointLabels<'a> = BTreeMap<EndpointId, &'a Labels>;

/// Works out which drained endpoints have a replacement, and which services need a warning.
fn of_services(
    begun: &[DrainStatus],
    endpoints: &[EndpointStatus],
    services: &[ServiceStatus],
) -> Advice {
    let labels: EndpointLabels<'_> =
        endpoints.iter().map(|endpoint| (endpoint.id, &endpoint.labels)).collect_tree();
    let mut advice = Advice::default();

    let mut withdrawn = BTreeSet::new();
    for status in begun {
        if status.serves.is_empty() {
            withdrawn.insert(status.id);
        }
        for service in &status.serves {
            advice.warnings.insert(format!(
                "service {service} of network {} has no other ready backend, so it keeps serving, \
                 and the drain waits only for the connections that are open now{}",
                status.network,
                replica_hint(status.id, &labels)
            ));
        }
    }

    for service in services {
        advice.add_withdrawals(service, &withdrawn, &labels);
    }
    advice
}

impl Advice {
    /// Handles the backends of `service` that are in `withdrawn`, which means that the drain takes
    /// them out of service. Marks each as replaced if another backend can take its clients, and
    /// adds a warning otherwise.
    fn add_withdrawals(
        &mut self,
        service: &ServiceStatus,
        withdrawn: &BTreeSet<EndpointId>,
        labels: &EndpointLabels<'_>,
    ) {
        // An undeclared service is just a name that containers share, possibly across projects, so
        // only a backend of the same project is a replacement. In a declared service, any backend
        // is, so they all get the same project, `None`.
        let project = |id| match service.mode {
            ServiceMode::Implied => labels.get(&id).map(|labels| project_labels(labels)),
            ServiceMode::Vip | ServiceMode::Dnsrr => None,
        };

        // Find the projects that still have a usable backend. A backend that is being drained on
        // another node may still be listed as ready here, so exclude `withdrawn` explicitly.
        let served_projects: BTreeSet<_> = service
            .backends
            .iter()
            .filter(|backend| matches!(&*backend.state, "ready" | "starting" | "standby"))
            .filter(|backend| !withdrawn.contains(&backend.id))
            .map(|backend| project(backend.id))
            .collect_tree();

        for backend in service.backends.iter().filter(|backend| withdrawn.contains(&backend.id)) {
            if served_projects.contains(&project(backend.id)) {
                self.replaced.insert(backend.id);
            } else {
                self.warnings.insert(format!(
                    "service {} of network {} is left without a ready backend until you repeat \
                     this command with --undo{}",
                    service.name.as_service(),
                    service.network,
                    replica_hint(backend.id, labels)
                ));
            }
        }
    }
}

/// Suggests starting a replica on another host. Returns an empty string for a container with a
/// volume, because the new replica would lack its data. Only Docker reports volumes.
fn replica_hint(id: EndpointId, labels: &EndpointLabels<'_>) -> &'static str {
    let has_volume = labels.get(&id).is_some_and(|labels| labels.contains_key(VOLUME));
    if has_volume { "" } else { "; if it stores no data, start a replica on another host" }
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
            let drain = json!({
                "id": EndpointId::from([1; 16]), "name": "a", "network": "app", "connections": 1,
                "waits_for": [], "peers": [peer], "serves": serves,
            });
            from_value::<DrainStatus>(drain).unwrap()
        });
        assert_eq!(ignore_option(&all, &[all[0].id].into(), &[]), None);
        let option = ignore_option(&all, &BTreeSet::new(), &["h3".into()]).unwrap();
        assert_eq!(option, "--ignore etcd2,h3,kafka1.shop,zoo1.shop");
        let given: Vec<_> = option.split([' ', ',']).skip(1).map(String::from).collect();
        for drain in &mut all {
            given.iter().for_each(|peer| skip(drain, peer));
            assert_eq!(drain.connections, 0);
        }
        assert_eq!(ignore_option(&all, &BTreeSet::new(), &given), None);
    }
}
