//! Decides whether a container works. Performs no I/O.
//!
//! A container works if it has run for [`MIN_UPTIME`], Docker does not call it unhealthy or
//! starting, and weft's check passes. A job works once it has exited with status 0.

use std::time::Duration;

use crate::{deploy::facts::container::Container, read::project::Project};

/// The time for which a container must run, which reveals a crash at startup without any check.
pub(crate) const MIN_UPTIME: Duration = Duration::from_secs(5);

/// The states of a container, from best to worst.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum State {
    #[default]
    Works,
    /// It lacks only its uptime.
    Young,
    Starting,
    Failing,
    /// It does not run, and Docker will not restart it.
    Stopped,
}

#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Health {
    pub(crate) state: State,
    /// The words that follow the container's name in a message, such as "is unhealthy".
    pub(crate) description: String,
}

/// The way in which a service's containers are expected to end.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Lifetime {
    /// Another service waits for them to complete.
    Job,
    /// Any exit is a failure.
    Server,
    Either,
}

/// A container's relation to those that ran before the command.
#[derive(Clone, Copy)]
pub(crate) enum Past {
    /// No container of its service kept running. It may be a job with a port or a check, such as a
    /// certificate's renewal.
    NoneRan,
    /// It was running, and no deployment has touched it, or its service had ended on this host while
    /// it ran on another. It may be a long job that ends by itself.
    Untouched,
    /// It takes the place of a running container, or joins one.
    Successor,
}

impl Lifetime {
    pub(crate) fn of(project: &Project, container: &Container, past: Past) -> Self {
        let name = container.service();
        let is_served = project.services.get(name).is_some_and(|service| {
            service.is_public()
                || !service.expose.is_empty()
                || service.labels.contains_key("weft.check")
        });
        let has_clients =
            is_served || container.state.health.is_some() || !project.dependents(name).is_empty();

        match past {
            _ if project.is_awaited_job(name) => Self::Job,
            Past::Successor => Self::Server,
            Past::Untouched if has_clients => Self::Server,
            Past::Untouched | Past::NoneRan => Self::Either,
        }
    }
}

impl Health {
    pub(crate) fn new(state: State, description: impl Into<String>) -> Self {
        Self { state, description: description.into() }
    }

    /// `check` is the result of weft's check, or `None` if it passes, is missing or is unknown.
    pub(crate) fn of(container: &Container, lifetime: Lifetime, check: Option<Self>) -> Self {
        match container.exit_code() {
            Some(0) if lifetime != Lifetime::Server => return Self::default(),
            Some(code) => {
                return Self::new(State::Stopped, format!("has exited with status {code}"));
            }
            None if !container.is_running() => return Self::new(State::Stopped, "has not started"),
            None => {}
        }

        let is_young = container.uptime() < MIN_UPTIME;
        let by_docker = match container.status() {
            status @ ("unhealthy" | "paused") => Self::new(State::Failing, format!("is {status}")),
            _ if keeps_restarting(container) => Self::new(State::Failing, "keeps restarting"),
            "starting" => Self::new(State::Starting, "is starting"),
            _ if lifetime == Lifetime::Job => Self::new(State::Starting, "has not completed"),
            _ if is_young => Self::new(State::Young, "has just started"),
            _ => Self::default(),
        };

        // weft's result includes Docker's, whose description is the more exact one.
        check.filter(|check| check.state > by_docker.state).unwrap_or(by_docker)
    }
}

/// Returns whether Docker is restarting a container after an exit, or has only just done so.
pub(crate) fn keeps_restarting(container: &Container) -> bool {
    container.state.status == "restarting"
        || (container.restart_count > 0 && container.uptime() < MIN_UPTIME)
}

/// Returns the reason why a running container has yet to prove that it works with the files that it
/// got at the Unix time `changed`. Docker keeps calling it healthy until several probes have failed.
pub(crate) fn after_change(
    container: &Container,
    changed: i64,
    detection_time: Duration,
) -> Option<Health> {
    if container.state.health.is_some() {
        match container.probe_since(changed) {
            None => {
                return Some(Health::new(
                    State::Starting,
                    "has not been probed with its new files",
                ));
            }
            Some(false) => {
                return Some(Health::new(
                    State::Failing,
                    "fails its health check with its new files",
                ));
            }
            Some(true) => {}
        }
    }

    let elapsed = Duration::from_nanos((container.observed - changed).try_into().unwrap_or(0));
    let is_early = elapsed < MIN_UPTIME.max(detection_time);
    is_early.then(|| Health::new(State::Young, "has just got its new files"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn container_must_last_and_pass_its_checks() {
        let running = json!({"Status": "running"});
        let with_health = |status| json!({"Status": "running", "Health": {"Status": status}});
        let failed_check = Some(Health::new(State::Failing, "fails"));

        for (container, check, expected) in [
            (container(&running, 5, 0), None, State::Works),
            (container(&running, 4, 0), None, State::Young),
            (container(&running, 4, 1), None, State::Failing),
            (container(&running, 5, 1), None, State::Works),
            (container(&running, 60, 0), failed_check, State::Failing),
            (container(&with_health("starting"), 60, 0), None, State::Starting),
            (container(&with_health("unhealthy"), 60, 0), None, State::Failing),
            (container(&json!({"Status": "restarting"}), 60, 3), None, State::Failing),
        ] {
            assert_eq!(Health::of(&container, Lifetime::Either, check).state, expected);
        }
    }

    #[test]
    fn only_a_job_may_exit() {
        let exited = |code| container(&json!({"Status": "exited", "ExitCode": code}), 1, 0);
        let running = container(&json!({"Status": "running"}), 60, 0);

        for (container, lifetime, expected) in [
            (exited(0), Lifetime::Job, State::Works),
            (exited(0), Lifetime::Either, State::Works),
            (exited(0), Lifetime::Server, State::Stopped),
            (exited(1), Lifetime::Job, State::Stopped),
            (running, Lifetime::Job, State::Starting),
        ] {
            assert_eq!(Health::of(&container, lifetime, None).state, expected);
        }
    }

    fn container(state: &Value, uptime_seconds: i64, restart_count: u64) -> Container {
        let mut json =
            json!({"Name": "/web", "State": state, "Mounts": [], "RestartCount": restart_count});
        json["State"]["StartedAt"] = "1970-01-01T00:00:00Z".into();

        let mut container: Container = from_value(json).unwrap();
        container.observed = uptime_seconds * 1_000_000_000;
        container
    }
}
