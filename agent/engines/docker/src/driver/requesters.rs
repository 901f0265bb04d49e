//! Identifies the container for which Docker requests an address.
//!
//! The driver needs to know the container only to give it its previous address. Docker 29 sends the
//! container's name. For older daemons, the driver guesses from the containers that may be
//! starting. It never guesses between different applications, because clients that have cached the
//! address would reach the wrong one. `Join` later reveals the container, and fails if the guess
//! was wrong.

use std::{collections::BTreeMap, net::IpAddr, pin::pin, time::Duration};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::timeout;
use weft_container::{
    engine::ContainerSummary,
    labels::{self, Selected},
};
use weft_control::{
    refusal::{Refusal, RefusalKind},
    request::{Request, Requester},
};
use weft_ipam::State;
use weft_model::{Family, Labels, NetworkId};

use super::{jobs::Context, names, operations::API_TIMEOUT, startup, state::Guess};
use crate::{api::ApiRequest, protocol::EngineId, stored::StoredContainer};

/// The minimum time for which an inspection must block to show that its container is starting.
const MIN_BLOCKED: Duration = Duration::from_millis(50);
/// The maximum number of stopped containers to inspect for one request.
const MAX_CANDIDATES: usize = 128;

const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// The labels that differ between the replicas of a Compose service.
const REPLICA_LABELS: [&str; 2] =
    ["com.docker.compose.container-number", "com.docker.compose.replace"];

/// The containers that may be behind an address request.
#[derive(Default)]
pub(super) struct Requesters {
    /// The candidate containers. Empty if the requesting container is unknown or has no previous
    /// address.
    pub(super) possible: Vec<Requester>,
    pub(super) guess: Guess,
}

/// Finds the container that is requesting an address in the Docker network `docker`. `name` is its
/// name, if Docker has sent that.
pub(super) async fn identify(
    cx: &Context,
    docker: &EngineId,
    network: NetworkId,
    family: Family,
    name: Option<&str>,
) -> Requesters {
    let snapshot = cx.snapshot();
    // The identity only serves to give a container its previous address, so skip the search if none
    // is remembered.
    let space = snapshot.state.spaces.get(&network).filter(|space| space.has_predecessors());
    let Some(space) = space else { return Requesters::default() };
    let selected = labels::selected(&snapshot.cluster, network);
    let is_api_blocked = startup::is_api_blocked(cx).await;

    // A daemon before version 29 sends no name, so search for the container that is starting.
    let Some(name) = name else {
        if is_api_blocked {
            return Requesters::default();
        }
        let search = starting(cx, docker, space, family, &selected);
        return timeout(API_TIMEOUT, search).await.ok().flatten().unwrap_or_default();
    };

    // If only the name is known, do not treat the request as a restart, because another container
    // may have taken that name.
    let by_name_only = || {
        let description = names::at_join(Some(name), None, docker, &selected);
        Some(Requester { description, is_restart: false })
    };
    let requester = if is_api_blocked {
        match startup::stored_named(cx, name).await {
            Some(stored) => stored_requester(&stored, &selected),
            None => by_name_only(),
        }
    } else {
        match timeout(API_TIMEOUT, cx.summary_of(name)).await {
            Ok(Ok(listed)) => listed.and_then(|container| requester(&container, &selected)),
            _ => by_name_only(),
        }
    };
    Requesters { possible: requester.into_iter().collect::<Vec<_>>(), guess: Guess::default() }
}

/// Refuses a `Join` if a wrong guess gave the container another container's previous address. Also
/// forgets who last had that address, so that the next attempt cannot repeat the mistake.
pub(super) async fn check_guess(
    cx: &Context,
    network: NetworkId,
    addresses: &[IpAddr],
    container: &str,
) -> Result<(), Refusal> {
    let snapshot = cx.snapshot();
    let Some(space) = snapshot.state.spaces.get(&network) else { return Ok(()) };

    let mut outcome = Ok(());
    for &ip in addresses {
        let guess = cx.read(|state| Some(state.reserved.get(&(network, ip))?.guess.clone()));
        if space.has_predecessor(ip) && guess.is_some_and(|guess| guess.excludes(container)) {
            cx.control(Request::ForgetPredecessor { network, ip }).await?;
            let message = format!(
                "cannot connect container {container}: address {ip} was reserved for another \
                 container; try again"
            );
            outcome = Err(Refusal::new(RefusalKind::Unavailable, message));
        }
    }
    outcome
}

/// Returns the containers that are starting on the network and have no endpoint there yet. Returns
/// `None` if the search fails, if no candidate has a previous address, or if the candidates are not
/// interchangeable.
///
/// The container list does not show that a container is starting. But Docker locks a starting
/// container, which blocks its inspection, so a container whose inspection returns is merely
/// stopped. For `docker network connect`, every inspection returns.
async fn starting(
    cx: &Context,
    docker: &EngineId,
    space: &State,
    family: Family,
    selected: &Selected,
) -> Option<Requesters> {
    // List the stopped containers on the network. Time the requests, to learn how long an
    // inspection may take without being blocked.
    let began = cx.now().uptime;
    let stopped = cx.get::<Vec<ContainerSummary>>(ApiRequest::Stopped);
    let (stopped, network) = tokio::join!(biased; stopped, cx.network(docker.as_str()));
    let round_trip = cx.now().uptime - began;
    let stopped = stopped.ok()?;
    let network_name = network.ok()?.name;

    let on_network =
        stopped.iter().filter(|container| container.uses(docker.as_str(), &network_name));
    let mut candidates = candidates_by_id(on_network, space, family, selected)?;
    if candidates.len() > MAX_CANDIDATES || !any_is_remembered(&candidates) {
        return None;
    }

    let quiet_period = MIN_BLOCKED.max(2 * round_trip);
    let mut inspections = candidates.keys().map(|id| inspect(cx, id.clone())).collect();
    rule_out_stopped(&mut candidates, &mut inspections, quiet_period).await?;
    rule_out_connected(cx, docker, &mut candidates, &mut inspections).await?;

    let containers: Vec<_> = candidates.values().map(|candidate| candidate.container).collect();
    if !are_interchangeable(&containers) {
        return None;
    }
    let names = containers.iter().filter_map(|container| container.name());
    Some(Requesters {
        possible: candidates.into_values().map(|candidate| candidate.requester).collect(),
        guess: Guess(names.map(Into::into).collect()),
    })
}

/// Removes each candidate whose inspection returns, because a starting container's would block.
/// Stops once no inspection has returned for `quiet_period`.
///
/// Returns `None` as soon as no candidate with a previous address remains, which ends the search.
async fn rule_out_stopped(
    candidates: &mut BTreeMap<String, Candidate<'_>>,
    inspections: &mut Inspections<'_>,
    quiet_period: Duration,
) -> Option<()> {
    while let Ok(Some(id)) = timeout(quiet_period, inspections.next()).await {
        candidates.remove(&id);
        if !any_is_remembered(candidates) {
            return None;
        }
    }
    Some(())
}

/// Removes the candidates that already have an endpoint on the network `docker`, and so need no
/// address. Returns `None` if the network cannot be inspected.
async fn rule_out_connected(
    cx: &Context,
    docker: &EngineId,
    candidates: &mut BTreeMap<String, Candidate<'_>>,
    inspections: &mut Inspections<'_>,
) -> Option<()> {
    let mut network = pin!(cx.network(docker.as_str()));
    let members = loop {
        tokio::select! {
            biased;
            // A slow daemon may finish more inspections meanwhile. Those containers are stopped too.
            Some(id) = inspections.next() => drop(candidates.remove(&id)),
            network = &mut network => break network.ok()?.containers,
        }
    };

    candidates.retain(|_, candidate| {
        members.values().all(|member| Some(member.name.as_str()) != candidate.container.name())
    });
    Some(())
}

/// A stopped container that may be starting.
struct Candidate<'a> {
    container: &'a ContainerSummary,
    requester: Requester,
    /// Whether the container has a previous address. The search ends once no candidate has one.
    is_remembered: bool,
}

/// Builds a candidate for each container. Returns `None` if one has an invalid ID.
fn candidates_by_id<'a>(
    containers: impl Iterator<Item = &'a ContainerSummary>,
    space: &State,
    family: Family,
    selected: &Selected,
) -> Option<BTreeMap<String, Candidate<'a>>> {
    let mut candidates = BTreeMap::new();
    for container in containers {
        let requester = requester(container, selected)?;
        let is_remembered = requester.is_remembered(space, family);
        candidates.insert(container.id.clone(), Candidate { container, requester, is_remembered });
    }
    Some(candidates)
}

fn any_is_remembered(candidates: &BTreeMap<String, Candidate<'_>>) -> bool {
    candidates.values().any(|candidate| candidate.is_remembered)
}

/// Concurrent inspections. Dropping them cancels the blocked ones.
type Inspections<'a> = FuturesUnordered<BoxFuture<'a, String>>;

/// Returns the container's `id` as soon as Docker has responded to its inspection.
fn inspect(cx: &Context, id: String) -> BoxFuture<'_, String> {
    Box::pin(async move {
        let _ = cx.send(ApiRequest::Container(id.clone())).await;
        id
    })
}

fn requester(container: &ContainerSummary, selected: &Selected) -> Option<Requester> {
    let id = EngineId::try_from(container.id.clone()).ok()?;
    let labels = Some(container.labels.clone().unwrap_or_default());
    Some(Requester {
        description: names::at_join(container.name(), labels, &id, selected),
        is_restart: ["exited", "restarting"].contains(&container.state.as_str()),
    })
}

fn stored_requester(container: &StoredContainer, selected: &Selected) -> Option<Requester> {
    let id = EngineId::try_from(container.inspect.id.clone()).ok()?;
    let labels = Some(container.inspect.config.labels.clone().unwrap_or_default());
    let description = names::at_join(Some(container.name()), labels, &id, selected);
    Some(Requester { description, is_restart: container.has_run })
}

/// Returns whether there is one container, or all are replicas of one service with the same labels.
fn are_interchangeable(containers: &[&ContainerSummary]) -> bool {
    containers.array_windows().all(|[container, next]| {
        let labels = service_labels(container);
        labels.is_some() && labels == service_labels(next)
    })
}

/// Returns the labels that all replicas of the container's Compose service have in common, or
/// `None` if the container is not such a replica.
fn service_labels(container: &ContainerSummary) -> Option<Labels> {
    let mut labels = container.labels.clone()?;
    let [number_label, _] = REPLICA_LABELS;
    if !labels.contains_key(COMPOSE_SERVICE) || !labels.contains_key(number_label) {
        return None;
    }

    labels.retain(|key, _| !REPLICA_LABELS.contains(&key.as_str()));
    Some(labels)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_guess_excludes_containers() {
        let guess = Guess(vec!["web-1".into(), "web-2".into()]);
        assert!(guess.excludes("db") && !guess.excludes("web-2"));
        assert!(!Guess::default().excludes("db"));
    }

    #[test]
    fn only_replicas_with_equal_labels_are_interchangeable() {
        let listed = |labels| -> ContainerSummary {
            serde_json::from_value(json!({"Id": "aa", "Labels": labels})).unwrap()
        };
        let replica = |service: &str, number: &str, role: &str| {
            listed(json!({COMPOSE_SERVICE: service, REPLICA_LABELS[0]: number, "role": role}))
        };
        let (first, plain) = (replica("web", "1", "a"), listed(json!({})));
        assert!(are_interchangeable(&[&plain]));
        assert!(are_interchangeable(&[&first, &replica("web", "2", "a")]));
        assert!(!are_interchangeable(&[&first, &replica("web", "2", "b")]));
        assert!(!are_interchangeable(&[&first, &replica("db", "1", "a")]));
        assert!(!are_interchangeable(&[&plain, &plain]));
    }
}
