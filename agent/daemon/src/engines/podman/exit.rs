//! Asks Podman how a container has exited.

use nix::sys::signal::Signal;
use serde::Deserialize;
use weft_model::Labels;

use super::{
    labels::{inspect_container, is_foreign, run},
    unit::{self, Unit},
};
use crate::engines::exit::{Account, Event, Inspection, KILLED};

/// The signals that only a fault in the program causes.
const FAULTS: [Signal; 5] =
    [Signal::SIGILL, Signal::SIGABRT, Signal::SIGBUS, Signal::SIGFPE, Signal::SIGSEGV];

/// Returns how container `id` exited, or `None` if it was removed on request or is not Podman's.
///
/// Only events after the Unix time `since` count. Podman does not record which signal a `kill`
/// sent, so an older, harmless signal would look like a stop.
pub(crate) async fn account(
    id: &str,
    labels: &Labels,
    since: u64,
) -> Result<Option<Account>, String> {
    let inspection = match inspect_container(id, Inspection::NEEDS).await {
        Err(why) if why.contains("no such container") => None,
        Err(why) if is_foreign(&why) => return Ok(None),
        container => Some(Inspection { container: container?, signals_end_restarts: false }),
    };

    let since = format!("--since={since}");
    let filter = format!("--filter=container={id}");
    // Ignore a failure, because Podman may be configured to record no events.
    let lines = run(&["events", "--stream=false", "--format=json", &since, &filter]).await;
    let history = Vec::from_iter(lines.unwrap_or_default().lines().filter_map(event));

    // Ignore the history if it has an exit by SIGKILL. That could be a requested stop, whose event
    // Podman 4 can omit.
    let reliable_history = if history.contains(&Event::Exit(KILLED)) { &[] } else { &history[..] };
    if let Some(account) = inspection.map(|inspection| inspection.account(reliable_history))
        && !account.is_removed
    {
        return Ok(Some(account));
    }
    // The container is removed, so ask systemd if a unit ran it.
    if let Some(unit) = unit::of(labels) {
        return Ok(Some(Unit::read(unit).await?.account(&history)));
    }

    // Count only a fault as a crash. Any other status could be the response to an unrecorded stop.
    // A process that a signal kills has the status 128 plus the number of that signal.
    let has_faulted =
        FAULTS.iter().any(|signal| reliable_history.contains(&Event::Exit(128 + *signal as i32)));
    Ok(if has_faulted { Account::of_removed(reliable_history) } else { None })
}

fn event(line: &str) -> Option<Event> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Entry {
        status: String,
        container_exit_code: Option<i32>,
    }
    let Entry { status, container_exit_code } = serde_json::from_str(line).ok()?;
    match status.as_str() {
        "start" => Some(Event::Start),
        "stop" | "kill" => Some(Event::Stop),
        "died" => Some(Event::Exit(container_exit_code.unwrap_or(0))),
        _ => None,
    }
}
