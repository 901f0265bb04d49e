//! Decides whether a container has crashed or was stopped, from its engine's state and recent
//! events. Performs no I/O.
//!
//! The exit status is not enough. `docker stop` also causes status 137, and an engine resets the
//! status when it restarts the container.

use std::fmt;

use serde::{Deserialize, Serialize};
use weft_container::engine::{ContainerInspect, ContainerState, Needs};

/// The exit status after SIGKILL.
pub(super) const KILLED: i32 = 137;

/// The reason for an unrequested exit.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Failure {
    Status(i32),
    OutOfMemory,
    HostRestarted,
}

impl Failure {
    /// Classifies an exit status. Returns `None` for success, and for the statuses after SIGINT and
    /// SIGTERM, which mean that a stop was requested.
    pub(crate) fn of_status(status: i32) -> Option<Self> {
        (![0, 130, 143].contains(&status)).then_some(Self::Status(status))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(KILLED) => write!(f, "was killed and exited with status {KILLED}"),
            Self::Status(status) => write!(f, "exited with status {status}"),
            Self::OutOfMemory => write!(f, "ran out of memory and exited with status {KILLED}"),
            Self::HostRestarted => f.write_str("did not return after the host restarted"),
        }
    }
}

/// An engine's report on the state and last exit of a container that has lost an endpoint.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Account {
    pub(crate) phase: Phase,
    pub(crate) ending: Ending,
    /// Whether the container exposes a port or has a restart policy.
    pub(crate) is_server: bool,
    /// Whether the engine has removed the container, so that only its events remain.
    pub(crate) is_removed: bool,
}

impl Account {
    /// Reconstructs the exit of a removed container from its events. Returns `None` unless it
    /// crashed and was then removed automatically.
    pub(super) fn of_removed(history: &[Event]) -> Option<Self> {
        let ending = last_ending(history).filter(|ending| matches!(ending, Ending::Failed(_)))?;

        // Docker removes a container automatically only with `--rm`, which excludes a restart
        // policy. Such a container exits by itself exactly once. With any other number of
        // unrequested exits, a user must have removed the container.
        let runs = history.split(|event| *event == Event::Start);
        let unrequested_exits =
            runs.filter(|run| !run.contains(&Event::Stop) && last_ending(run).is_some());
        if unrequested_exits.count() != 1 {
            return None;
        }
        Some(Self { phase: Phase::Stopped, ending, is_server: false, is_removed: true })
    }
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Phase {
    Running,
    /// The engine will start the container again.
    Restarting,
    Stopped,
}

/// The end of a container's last run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Ending {
    /// The container succeeded, or was stopped on request.
    Clean,
    Failed(Failure),
    /// The outcome is unknown, because the engine has discarded the relevant events.
    Unknown,
}

/// An entry in the engine's event history of one container.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Event {
    Start,
    /// A request to stop or kill the container.
    Stop,
    /// A control signal such as SIGHUP, which is not a request to stop. After one, Docker ignores
    /// the container's restart policy.
    Signal,
    OutOfMemory,
    Exit(i32),
}

/// The inspection of a container that has lost an endpoint.
pub(super) struct Inspection {
    pub(super) container: ContainerInspect,
    /// Whether any signal through the engine disables the restart policy, as in Docker.
    pub(super) signals_end_restarts: bool,
}

impl Inspection {
    pub(super) const NEEDS: Needs = Needs::valid(&[
        "State.{Status,ExitCode,OOMKilled,StoppedByUser,Error}",
        "RestartCount",
        "Config.ExposedPorts",
        "HostConfig.{RestartPolicy,AutoRemove}",
    ]);

    /// Combines the inspection with the container's `history`, which lists the oldest event first.
    pub(super) fn account(&self, history: &[Event]) -> Account {
        let ContainerInspect { state, config, host_config, .. } = &self.container;
        let phase = match state.status.as_str() {
            "running" | "paused" => Phase::Running,
            "restarting" => Phase::Restarting,
            _ => Phase::Stopped,
        };

        let mut ending = match state.status.as_str() {
            // A container that never ran, or that a user removed or stopped, has not crashed.
            "created" => Ending::Clean,
            "removing" if !host_config.auto_remove => Ending::Clean,
            _ if state.stopped_by_user => Ending::Clean,
            // The engine has not restarted the container, although its policy allows that.
            "exited" if self.has_restarts_left() && state.error.is_empty() => {
                self.ending_despite_policy(history)
            }
            _ => last_ending(history).unwrap_or_else(|| self.ending_without_history(phase)),
        };
        if state.oom_killed && ending == Ending::Failed(Failure::Status(KILLED)) {
            ending = Ending::Failed(Failure::OutOfMemory);
        }

        let has_port = config.exposed_ports.as_ref().is_some_and(|ports| !ports.is_empty());
        Account {
            phase,
            ending,
            is_server: self.has_restart_policy() || has_port,
            is_removed: host_config.auto_remove && phase == Phase::Stopped,
        }
    }

    fn has_restart_policy(&self) -> bool {
        !matches!(self.container.host_config.restart_policy.name.as_str(), "" | "no")
    }

    fn has_restarts_left(&self) -> bool {
        let limit = self.container.host_config.restart_policy.maximum_retry_count;
        self.has_restart_policy() && (limit == 0 || self.container.restart_count < limit)
    }

    /// Determines the ending of a container that stays exited although its policy would restart it.
    /// This usually means a requested stop, but in Docker a crash after any signal looks the same.
    fn ending_despite_policy(&self, history: &[Event]) -> Ending {
        if !self.signals_end_restarts {
            return Ending::Clean;
        }

        let mut last_run = history.iter().rev().take_while(|event| **event != Event::Start);
        if self.container.restart_count == 0 || last_run.any(|event| *event == Event::Signal) {
            return last_ending(history).unwrap_or(Ending::Unknown);
        }

        // The container has restarted before and got no signal in its last run. Assume that a user
        // stopped it between two runs of a crash loop, which may leave no event. If the history is
        // truncated, the signal's event may have been lost, so the ending is unknown.
        let is_history_complete = history.contains(&Event::Start) || history.contains(&Event::Stop);
        if is_history_complete { Ending::Clean } else { Ending::Unknown }
    }

    /// Determines the ending from the exit status alone. An unexplained SIGKILL is `Unknown`,
    /// because it could come from `docker stop`.
    fn ending_without_history(&self, phase: Phase) -> Ending {
        let ContainerState { exit_code, oom_killed, error, .. } = &self.container.state;
        match phase {
            Phase::Running => Ending::Unknown,
            Phase::Stopped if *exit_code == KILLED && !oom_killed && error.is_empty() => {
                Ending::Unknown
            }
            Phase::Stopped | Phase::Restarting => {
                Failure::of_status(*exit_code).map_or(Ending::Clean, Ending::Failed)
            }
        }
    }
}

/// Returns the ending of the last run that has an exit in `history`.
pub(super) fn last_ending(history: &[Event]) -> Option<Ending> {
    history.rsplit(|event| *event == Event::Start).find_map(ending_of)
}

/// Returns the ending of one run, if its events include an exit.
fn ending_of(run: &[Event]) -> Option<Ending> {
    let status = run.iter().find_map(|event| match event {
        Event::Exit(status) => Some(*status),
        Event::Start | Event::Stop | Event::Signal | Event::OutOfMemory => None,
    })?;

    Some(if run.contains(&Event::Stop) {
        Ending::Clean
    } else if status == KILLED && run.contains(&Event::OutOfMemory) {
        Ending::Failed(Failure::OutOfMemory)
    } else {
        Failure::of_status(status).map_or(Ending::Clean, Ending::Failed)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Ending::*, Event::*, Failure::Status, *};

    #[test]
    fn only_an_unrequested_exit_is_a_failure() {
        let no_memory = Failed(Failure::OutOfMemory);
        for (status, code, policy, history, expected) in [
            ("exited", 1, "no", &[Start, Exit(1)][..], Failed(Status(1))),
            ("exited", 0, "no", &[Start, Exit(0)], Clean),
            ("exited", 143, "no", &[Start, Exit(143)], Clean),
            ("exited", 137, "no", &[Start, Exit(137)], Failed(Status(137))),
            ("exited", 137, "no", &[Start, OutOfMemory, Exit(137)], no_memory),
            ("exited", 137, "no", &[Start, Stop, Stop, Exit(137), Stop], Clean),
            ("exited", 1, "no", &[Exit(1), Stop], Clean),
            ("exited", 2, "no", &[Stop, Exit(137), Stop, Start, Exit(2)], Failed(Status(2))),
            ("running", 0, "always", &[Start, Exit(1), Start], Failed(Status(1))),
            ("restarting", 1, "always", &[], Failed(Status(1))),
            ("exited", 1, "no", &[Start, Signal, Exit(1)], Failed(Status(1))),
            ("created", 127, "no", &[], Clean),
            ("exited", 1, "no", &[], Failed(Status(1))),
            ("exited", 137, "no", &[], Unknown),
            ("running", 0, "no", &[Start], Unknown),
        ] {
            let inspection = json!({
                "State": {"Status": status, "ExitCode": code},
                "HostConfig": {"RestartPolicy": {"Name": policy}},
            });
            let account = of_podman(inspection).account(history);
            assert_eq!(account.ending, expected, "{status} {code} {policy} {history:?}");
        }
    }

    #[test]
    fn signal_disables_the_restart_policy_without_requesting_a_stop() {
        for (restarts, history, expected) in [
            (0, &[Start, Signal, Exit(1)][..], Failed(Status(1))),
            (2, &[Start, Signal, Exit(1)], Failed(Status(1))),
            // The signal has left the history.
            (0, &[Exit(1)], Failed(Status(1))),
            (0, &[], Unknown),
            (0, &[Start, Signal, Stop, Exit(1)], Clean),
            (0, &[Start, Signal, Exit(0)], Clean),
            // A crash loop was stopped between two runs.
            (2, &[Signal, Exit(1), Start, Exit(1)], Clean),
            (2, &[Exit(1)], Unknown),
        ] {
            let inspection = json!({
                "State": {"Status": "exited", "ExitCode": 1},
                "RestartCount": restarts,
                "HostConfig": {"RestartPolicy": {"Name": "unless-stopped"}},
            });
            let mut inspection = of_podman(inspection);
            assert_eq!(inspection.account(history).ending, Clean, "Podman: {history:?}");
            inspection.signals_end_restarts = true;
            assert_eq!(inspection.account(history).ending, expected, "{restarts} {history:?}");
        }
    }

    #[test]
    fn removed_container_has_crashed_only_if_its_first_exit_failed() {
        for (history, expected) in [
            (&[Start, Exit(1)][..], true),
            (&[Start, Stop, Exit(1), Start, Exit(1)], true),
            (&[Start, Exit(0)], false),
            (&[Start, Stop, Exit(1)], false),
            (&[Start, Exit(1), Start, Exit(1)], false),
            (&[], false),
        ] {
            assert_eq!(Account::of_removed(history).is_some(), expected, "{history:?}");
        }
    }

    #[test]
    fn restart_policy_can_end_without_a_request() {
        for (error, retries) in [("", 3), ("no space left on device", 0)] {
            let inspection = json!({
                "State": {"Status": "exited", "ExitCode": 1, "Error": error},
                "RestartCount": 3,
                "HostConfig": {"RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": retries}},
            });
            let account = of_podman(inspection).account(&[]);
            assert_eq!(account.ending, Failed(Status(1)), "{error:?}");
        }
    }

    fn of_podman(json: serde_json::Value) -> Inspection {
        let container = ContainerInspect::decode(json, Inspection::NEEDS).unwrap();
        Inspection { container, signals_end_restarts: false }
    }
}
