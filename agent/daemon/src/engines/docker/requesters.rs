//! Identifies the container for which Docker requests an address.
//!
//! Docker 29 sends the container's name. For older daemons, the driver finds the containers that
//! can be starting. It never guesses between different applications, because cached clients would
//! reach the wrong one. `Join` reveals the container, and fails if the driver chose another.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use tokio::{
    task::JoinSet,
    time::{self, Instant},
};
use weft_control::{
    refusal::{Refusal, RefusalKind},
    request::Requester,
};
use weft_host::container::labels::{self, Selected};
use weft_ipam::State;
use weft_model::{Family, Labels, NetworkId};

use super::{
    client::{Client, ContainerSummary},
    driver::{API_TIMEOUT, Driver, Guess},
    names,
    protocol::EngineId,
};

/// The timeout of a request to a daemon that is probably starting. Docker restarts its containers
/// before it serves its API.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum time for which an inspection must block to show that its container is starting.
const MIN_BLOCKED: Duration = Duration::from_millis(50);
/// The maximum number of stopped containers to inspect for one request.
const MAX_CANDIDATES: usize = 128;

const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// The labels that differ between the replicas of a Compose service.
const REPLICA_LABELS: [&str; 2] =
    ["com.docker.compose.container-number", "com.docker.compose.replace"];

impl Driver {
    /// Returns the containers of which one is requesting an address in the Docker network `docker`.
    /// The list is empty if the container is unknown or has no previous address.
    pub(super) async fn requesters(
        &self,
        (docker, network): (&EngineId, NetworkId),
        family: Family,
        name: Option<&str>,
    ) -> (Vec<Requester>, Guess) {
        let snapshot = self.snapshot();
        let Some(space) = snapshot.state.spaces.get(&network).filter(|it| it.has_predecessors())
        else {
            return Default::default();
        };
        let selected = labels::selected(&snapshot.cluster, network);
        let is_up = is_up(&self.client, STARTUP_TIMEOUT).await;
        let Some(name) = name else {
            if !is_up {
                return Default::default();
            }
            let found = self.starting(docker, (space, family), &selected);
            return time::timeout(API_TIMEOUT, found).await.ok().flatten().unwrap_or_default();
        };
        let unlisted = |is_restart| {
            let description = names::at_join(Some(name), None, docker, &selected);
            Some(Requester { description, is_restart })
        };
        let requester = if is_up {
            match time::timeout(API_TIMEOUT, self.client.summary_of(name)).await {
                Ok(Ok(listed)) => listed.and_then(|container| requester(&container, &selected)),
                Ok(Err(_)) | Err(_) => unlisted(false),
            }
        } else {
            // No container can have been replaced while the API was down.
            unlisted(true)
        };
        (Vec::from_iter(requester), Guess::default())
    }

    /// Refuses a joining container that has another container's previous address because of a wrong
    /// guess. The address loses its predecessor, so that the next attempt cannot get it again.
    pub(super) async fn check_guess(
        &self,
        network: NetworkId,
        addresses: &[IpAddr],
        container: &str,
    ) -> Result<(), Refusal> {
        let snapshot = self.snapshot();
        let Some(space) = snapshot.state.spaces.get(&network) else { return Ok(()) };
        let mut outcome = Ok(());
        for &ip in addresses {
            if space.has_predecessor(ip) && self.guess(network, ip).excludes(container) {
                self.control.forget_predecessor(network, ip).await?;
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
        &self,
        docker: &EngineId,
        (space, family): (&State, Family),
        selected: &Selected,
    ) -> Option<(Vec<Requester>, Guess)> {
        let began = Instant::now();
        let (all, network) = tokio::join!(self.client.stopped(), self.client.network(docker));
        let (all, name) = (all.ok()?, network.ok()?.name);
        let patience = MIN_BLOCKED.max(2 * began.elapsed());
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

        let mut inspections = JoinSet::new();
        for id in candidates.keys().cloned() {
            let client = self.client.clone();
            inspections.spawn(async move {
                let _ = client.container_as::<serde::de::IgnoredAny>(&id).await;
                id
            });
        }
        while let Ok(Some(Ok(id))) = time::timeout(patience, inspections.join_next()).await {
            candidates.remove(&id);
            is_worthwhile(&candidates).then_some(())?;
        }
        // A slow daemon may respond to an inspection only now.
        let members = self.client.network(docker).await.ok()?.containers;
        while let Some(Ok(id)) = inspections.try_join_next() {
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
}

/// Returns whether the daemon serves its API. A closed event stream does not show the opposite,
/// because the agent may just have started.
async fn is_up(client: &Client, timeout: Duration) -> bool {
    client.is_watched() || matches!(time::timeout(timeout, client.ping()).await, Ok(Ok(())))
}

fn requester(container: &ContainerSummary, selected: &Selected) -> Option<Requester> {
    let id = EngineId::try_from(container.id.clone()).ok()?;
    let labels = Some(container.labels.clone().unwrap_or_default());
    Some(Requester {
        description: names::at_join(container.name(), labels, &id, selected),
        is_restart: ["exited", "restarting"].contains(&container.state.as_str()),
    })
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
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::UnixListener,
    };
    use tokio_util::task::TaskTracker;

    use super::*;

    #[test]
    fn only_a_guess_excludes_containers() {
        let guess = Guess(vec!["web-1".into(), "web-2".into()]);
        assert!(guess.excludes("db") && !guess.excludes("web-2"));
        assert!(!Guess::default().excludes("db"));
    }

    #[tokio::test]
    async fn daemon_is_up_once_it_responds_even_without_an_event_stream() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let client = Client::new(&socket, TaskTracker::new());
        assert!(!is_up(&client, API_TIMEOUT).await);

        // A starting daemon listens, but accepts no connection yet.
        let listener = UnixListener::bind(&socket).unwrap();
        assert!(!is_up(&client, MIN_BLOCKED).await);

        TaskTracker::new().spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut lines = BufReader::new(stream).lines();
                while let Ok(Some(line)) = lines.next_line().await {
                    if line.is_empty() {
                        let pong = b"HTTP/1.1 200 OK\r\napi-version: 1.44\r\n\r\n";
                        let _ = lines.get_mut().write_all(pong).await;
                    }
                }
            }
        });
        assert!(is_up(&client, API_TIMEOUT).await);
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
