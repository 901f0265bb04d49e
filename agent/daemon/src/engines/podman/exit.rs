//! Asks Podman how a container has exited.

use nix::sys::signal::Signal;
use serde::Deserialize;
use weft_model::Labels;

use super::{
    labels::{inspect_container, is_foreign, run},
    unit::{self, Unit},
};
use crate::engines::exit::{Account, Event, Inspection, KILLED};

const FAULTS: [Signal; 5] =
    [Signal::SIGILL, Signal::SIGABRT, Signal::SIGBUS, Signal::SIGFPE, Signal::SIGSEGV];

/// Returns the account of container `id`, or `None` if it was removed on request or is not Podman's.
/// Reads the events from the Unix time `since`, because Podman does not record the signal of a `kill`.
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
    let (since, filter) = (format!("--since={since}"), format!("--filter=container={id}"));
    // This fails if Podman is configured to record no events.
    let lines = run(&["events", "--stream=false", "--format=json", &since, &filter]).await;
    let history = Vec::from_iter(lines.unwrap_or_default().lines().filter_map(event));
    // Podman 4 can omit the event of a `podman stop`, so SIGKILL does not prove a crash.
    let certain = if history.contains(&Event::Exit(KILLED)) { &[] } else { &history[..] };
    let kept = inspection.map(|it| it.account(certain)).filter(|it| !it.is_removed);
    Ok(match (kept, unit::of(labels)) {
        (Some(account), _) => Some(account),
        (None, Some(unit)) => Some(Unit::read(unit).await?.account(&history)),
        // Without that event, any other status could be the response to a stop.
        (None, None) => Account::of_removed(certain)
            .filter(|_| FAULTS.iter().any(|it| certain.contains(&Event::Exit(128 + *it as i32)))),
    })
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
