//! Identifies the container for which Docker requests an address.
//!
//! Docker 29 sends the container's name. For older daemons, the driver finds the containers that
//! can be starting. It never guesses between different applications, because cached clients would
//! reach the wrong one. `Join` reveals the container, and fails if the driver chose another.

use std::{collections::BTreeMap, future::poll_fn, net::IpAddr, task::Poll, time::Duration};

use weft_container::labels::{self, Selected};
use weft_control::{
    refusal::{Refusal, RefusalKind},
    request::{Request, Requester},
};
use weft_ipam::State;
use weft_model::{Family, Labels, NetworkId};

use super::{
    jobs::{Context, join},
    names,
    operations::API_TIMEOUT,
    startup,
    state::Guess,
};
use crate::{
    api::{ApiRequest, ContainerSummary},
    effect::Operation,
    protocol::EngineId,
    stored::StoredContainer,
};

/// The minimum time for which an inspection must block to show that its container is starting.
const MIN_BLOCKED: Duration = Duration::from_millis(50);
/// The maximum number of stopped containers to inspect for one request.
const MAX_CANDIDATES: usize = 128;

const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// The labels that differ between the replicas of a Compose service.
const REPLICA_LABELS: [&str; 2] =
    ["com.docker.compose.container-number", "com.docker.compose.replace"];

/// Returns the containers of which one is requesting an address in the Docker network `docker`.
/// The list is empty if the container is unknown or has no previous address.
pub(super) async fn requesters(
    cx: &Context,
    (docker, network): (&EngineId, NetworkId),
    family: Family,
    name: Option<&str>,
) -> (Vec<Requester>, Guess) {
    let snapshot = cx.snapshot();
    let Some(space) = snapshot.state.spaces.get(&network).filter(|it| it.has_predecessors()) else {
        return Default::default();
    };
    let selected = labels::selected(&snapshot.cluster, network);
    let is_up = !startup::is_api_blocked(cx).await;
    let Some(name) = name else {
        if !is_up {
            return Default::default();
        }
        let found = starting(cx, docker, (space, family), &selected);
        return cx.timeout(API_TIMEOUT, found).await.flatten().unwrap_or_default();
    };
    // Another container may have taken the name, so the name alone does not prove a restart.
    let unlisted = || {
        let description = names::at_join(Some(name), None, docker, &selected);
        Some(Requester { description, is_restart: false })
    };
    let requester = if is_up {
        match cx.timeout(API_TIMEOUT, cx.summary_of(name)).await {
            Some(Ok(listed)) => listed.and_then(|container| requester(&container, &selected)),
            Some(Err(_)) | None => unlisted(),
        }
    } else {
        startup::stored_named(cx, name)
            .await
            .map_or_else(unlisted, |it| stored_requester(&it, &selected))
    };
    (Vec::from_iter(requester), Guess::default())
}

/// Refuses a joining container that has another container's previous address because of a wrong
/// guess. The address loses its predecessor, so that the next attempt cannot get it again.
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
        if space.has_predecessor(ip) && guess.is_some_and(|it| it.excludes(container)) {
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

/// Returns the containers that are starting on the network and have no endpoint there yet.
///
/// The container list does not show that a container is starting, but Docker locks such a
/// container, which blocks its inspection. This excludes those that are merely stopped, and all
/// of them if the request is for `docker network connect`.
async fn starting(
    cx: &Context,
    docker: &EngineId,
    (space, family): (&State, Family),
    selected: &Selected,
) -> Option<(Vec<Requester>, Guess)> {
    let began = cx.now().uptime;
    let stopped = cx.get::<Vec<ContainerSummary>>(ApiRequest::Stopped);
    let (all, network) = join(stopped, cx.network(docker.as_str())).await;
    let (all, name) = (all.ok()?, network.ok()?.name);
    let limit = MIN_BLOCKED.max(2 * (cx.now().uptime - began));
    let listed = all.iter().filter(|container| container.uses(docker, &name));
    let mut candidates = BTreeMap::new();
    for container in listed {
        let requester = requester(container, selected)?;
        let is_remembered = requester.is_remembered(space, family);
        candidates.insert(container.id.clone(), (container, requester, is_remembered));
    }
    let is_worthwhile = |all: &BTreeMap<_, (_, _, bool)>| all.values().any(|it| it.2);
    if candidates.len() > MAX_CANDIDATES || !is_worthwhile(&candidates) {
        return None;
    }

    let inspect = |id: &String| cx.start(Operation::Api(ApiRequest::Container(id.clone())));
    let mut blocked = Vec::from_iter(candidates.keys().map(|id| (id.clone(), inspect(id))));
    let mut next_done = || match blocked.iter().position(|(_, it)| it.is_done()) {
        Some(at) => Poll::Ready(blocked.swap_remove(at).0),
        None => Poll::Pending,
    };
    while let Some(id) = cx.timeout(limit, poll_fn(|_| next_done())).await {
        candidates.remove(&id);
        is_worthwhile(&candidates).then_some(())?;
    }
    // A slow daemon may respond to an inspection only now.
    let members = cx.network(docker.as_str()).await.ok()?.containers;
    while let Poll::Ready(id) = next_done() {
        candidates.remove(&id);
    }
    let has_endpoint = |container: &ContainerSummary| {
        members.values().any(|member| Some(member.name.as_str()) == container.name())
    };
    let (containers, requesters): (Vec<_>, Vec<_>) = candidates
        .into_values()
        .filter(|(container, ..)| !has_endpoint(container))
        .map(|(container, requester, _)| (container, requester))
        .unzip();
    let guess = Guess(containers.iter().filter_map(|it| it.name()).map(Into::into).collect());
    are_interchangeable(&containers).then_some((requesters, guess))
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
    let shared = |container: &ContainerSummary| {
        let mut labels: Labels = container.labels.clone().unwrap_or_default();
        let is_replica =
            labels.contains_key(COMPOSE_SERVICE) && labels.contains_key(REPLICA_LABELS[0]);
        labels.retain(|key, _| !REPLICA_LABELS.contains(&key.as_str()));
        is_replica.then_some(labels)
    };
    containers.windows(2).all(|pair| shared(pair[0]).is_some_and(|it| Some(it) == shared(pair[1])))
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
