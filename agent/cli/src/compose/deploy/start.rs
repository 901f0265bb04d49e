//! Starts the services one host at a time, and waits for them.
//!
//! A `Part` is a set of services that start together on one host.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, bail, ensure};
use tokio::time::{self, Instant};
use weft_model::{CollectTree as _, command};

use super::{
    container::Container,
    deployment::Deployment,
    fleet::Fleet,
    host::{Host, UP},
    order::{self, COMPLETED, HEALTHY, Part},
    progress::{failed, report, step},
    release::Release,
    restarts::Replica,
    switch::remove_leaving,
};
use crate::{common::output::join_with_and, compose::read::project::Project};

/// The time between two polls of the containers. A new container must keep running for this long,
/// which reveals a crash on startup even without a health check.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a service to wait for. The stricter goal sorts last.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
enum Goal {
    /// The containers are healthy, or have exited successfully.
    Ready,
    Completed,
}

type Goals<'a> = BTreeMap<&'a str, Goal>;

/// The order in which hosts start, most urgent first. A host with services that are down goes
/// before a host that only updates running ones, because the updated services may depend on the
/// stopped ones without declaring it.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
enum Urgency {
    StoppedForMove,
    HasNewData,
    Stopped,
    Update,
}

impl Urgency {
    fn of(deployment: &Deployment<'_>, fleet: &Fleet<'_>, part: &Part) -> Self {
        let has_new_data = deployment.transfers_to(part.host).next().is_some();
        match (has_new_data, ends_outage(deployment, fleet, part)) {
            (true, true) => Self::StoppedForMove,
            (true, false) => Self::HasNewData,
            (false, true) => Self::Stopped,
            (false, false) => Self::Update,
        }
    }
}

/// Starts `parts` in the order of their dependencies, and waits until all are ready. Then removes
/// the containers of the services that have left each host.
pub(super) async fn start(
    deployment: &Deployment<'_>,
    fleet: &mut Fleet<'_>,
    mut parts: Vec<Part>,
    timeout: Duration,
) -> anyhow::Result<()> {
    let project = deployment.placement.layout.project;

    // `parts` has one entry for each host. `starts` splits an entry if hosts depend on each other.
    parts.sort_by_key(|part| Urgency::of(deployment, fleet, part));
    let starts = order::starts(project, parts.clone());

    for (index, part) in starts.iter().enumerate() {
        // Compose orders services only within a host, so wait for dependencies on other hosts.
        for earlier in starts[..index].iter().filter(|earlier| earlier.host != part.host) {
            wait(&fleet.hosts[&earlier.host], &dependencies(project, part, earlier), timeout)
                .await?;
        }

        compose_up(&deployment.release, fleet.host_mut(part.host), part)?;

        // Let this host recover before the next one restarts its services, so that the replicas of
        // a service are not all down at once. Do not wait if a later part has a service that is
        // down everywhere, because this host's services may need it to become healthy.
        let later = &starts[index + 1..];
        let is_any_down = later.iter().any(|later_part| ends_outage(deployment, fleet, later_part));
        if !later.is_empty() && !is_any_down {
            await_recovery(&fleet.hosts[&part.host], part, timeout).await?;
        }
    }

    for part in &parts {
        wait(&fleet.hosts[&part.host], &ready(&part.services), timeout).await?;
    }
    for id in fleet.ids() {
        // Their replacements are ready, so remove all services that leave the host.
        remove_leaving(deployment.placement, fleet.host_mut(id), &|_| true)?;
    }
    Ok(())
}

/// Starts the services of `part`, and replaces those of their containers that are outdated.
fn compose_up(release: &Release<'_>, host: &mut Host<'_>, part: &Part) -> anyhow::Result<()> {
    let services = Vec::from_iter(part.services.iter().map(String::as_str));
    step(host, &format!("starting {}", join_with_and(&services)), |host| {
        let up = |options: &[&str], services: &[&str]| match services {
            [] => Ok(()),
            _ => host.compose(&[&UP, options, services].concat()).map(drop),
        };

        // Compose does not notice a changed file.
        let replicas = release.observer(host).observe()?;
        let mut reloading = services.clone();
        reloading.retain(|name| {
            replicas
                .iter()
                .any(|replica| replica.service == *name && replica.must_reload(&host.mounts))
        });
        up(&["--no-start", "--no-deps", "--force-recreate"], &reloading)?;

        if release.scope.is_whole() {
            return up(&["-d"], &services);
        }
        let mut updated = services.clone();
        updated.retain(|name| release.scope.updates(name));
        up(&["--no-start", "--no-deps"], &updated)?;
        up(&["-d", "--no-recreate"], &services)
    })
}

/// Records the files with which the host's containers now run.
pub(super) fn record_mounts(release: &Release<'_>, host: &mut Host<'_>) -> anyhow::Result<()> {
    let replicas = release.observer(host).observe()?;
    let is_new =
        |replica: &Replica| host.started_before.get(&replica.name) != Some(&replica.started);
    host.save_mounts(host.mounts.updated(&replicas, is_new))
}

/// Waits for the services of `part` that were healthy on `host` before the start to be ready again.
async fn await_recovery(host: &Host<'_>, part: &Part, timeout: Duration) -> anyhow::Result<()> {
    // `host` still has the state of the containers from before the start.
    let mut healthy_before = host.services_where(Container::is_healthy);
    healthy_before.retain(|service| part.services.contains(service));
    wait(host, &ready(&healthy_before), timeout).await
}

/// Returns whether the part has a service that the deployment has stopped on all hosts.
fn ends_outage(deployment: &Deployment<'_>, fleet: &Fleet<'_>, part: &Part) -> bool {
    part.services.intersection(&deployment.running).any(|service| {
        fleet
            .hosts
            .values()
            .all(|host| !host.services_where(Container::is_running).contains(service))
    })
}

fn ready<'a>(services: impl IntoIterator<Item = &'a String>) -> Goals<'a> {
    services.into_iter().map(|service| (service.as_str(), Goal::Ready)).collect_tree()
}

/// Returns the goals that the services of `earlier` must reach before `part` starts. Dependencies
/// within `part` are omitted, because Compose waits for those.
fn dependencies<'a>(project: &'a Project, part: &Part, earlier: &Part) -> Goals<'a> {
    let mut goals = Goals::new();
    for (name, dependency) in
        part.services.iter().flat_map(|service| &project.services[service].depends_on)
    {
        let goal = match dependency.condition.as_str() {
            HEALTHY => Goal::Ready,
            COMPLETED => Goal::Completed,
            _ => continue,
        };
        let is_on_other_host = earlier.services.contains(name) && !part.services.contains(name);
        if dependency.is_required() && is_on_other_host {
            goals.entry(name).and_modify(|known| *known = goal.max(*known)).or_insert(goal);
        }
    }
    goals
}

async fn wait(host: &Host<'_>, goals: &Goals<'_>, timeout: Duration) -> anyhow::Result<()> {
    if goals.is_empty() {
        return Ok(());
    }
    let activity = format!("waiting for {}", join_with_and(goals.keys()));
    report(&host.name, &activity);
    poll_until(host, goals, timeout).await.with_context(|| failed(&host.name, &activity))
}

/// Polls the host until its containers have reached `goals`. The timeout applies from the second
/// poll, because a new container needs two polls to count as ready.
async fn poll_until(host: &Host<'_>, goals: &Goals<'_>, timeout: Duration) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut previous: Option<Vec<Container>> = None;
    loop {
        let containers = host.poll()?;
        let last_seen = previous.as_ref().unwrap_or(&host.containers);
        let Some(pending) = first_pending(&containers, last_seen, goals)? else { return Ok(()) };
        ensure!(
            previous.is_none() || started.elapsed() < timeout,
            "{} is {} after {} s; run `{}` there, or raise --timeout",
            pending.name(),
            pending.status(),
            timeout.as_secs(),
            command!("docker logs {}", pending.name())
        );

        previous = Some(containers);
        time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the first container that has not reached its goal, or `None` if all have. A running
/// container is ready if it is healthy and has not restarted since the `previous` poll. Fails if a
/// container has exited with an error.
fn first_pending<'a>(
    containers: &'a [Container],
    previous: &[Container],
    goals: &Goals<'_>,
) -> anyhow::Result<Option<&'a Container>> {
    let mut pending = None;
    for container in containers {
        let Some(goal) = goals.get(container.service()) else { continue };
        let is_steady = previous.iter().any(|old| {
            old.name() == container.name() && old.state.started_at == container.state.started_at
        });
        let has_reached_goal = match container.exit_code() {
            Some(0) => true,
            Some(code) => bail!(
                "{} has exited with status {code}; run `{}` there",
                container.name(),
                command!("docker logs {}", container.name())
            ),
            None => *goal == Goal::Ready && container.is_healthy() && is_steady,
        };
        if !has_reached_goal && pending.is_none() {
            pending = Some(container);
        }
    }
    Ok(pending)
}
