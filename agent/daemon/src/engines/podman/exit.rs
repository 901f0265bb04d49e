//! Asks Podman how a container has exited.

use serde::Deserialize;

use super::labels::{inspect_field, is_foreign, run};
use crate::engines::exit::{Account, Event, Inspection, KILLED};

/// Returns the account of container `id`, or `None` if Podman does not have it. Reads the events
/// from the Unix time `since`, because Podman does not record the signal of a `kill`.
pub(crate) async fn account(id: &str, since: u64) -> Result<Option<Account>, String> {
    let inspection: Inspection = match inspect_field(id, "(.)").await {
        Err(why) if is_foreign(&why) => return Ok(None),
        inspection => inspection?,
    };
    let (since, filter) = (format!("--since={since}"), format!("--filter=container={id}"));
    // This fails if Podman is configured to record no events.
    let lines = run(&["events", "--stream=false", "--format=json", &since, &filter]).await;
    let mut history = Vec::from_iter(lines.unwrap_or_default().lines().filter_map(event));
    // Podman 4 can omit the event of a `podman stop`, so SIGKILL does not prove a crash.
    if history.contains(&Event::Exit(KILLED)) {
        history.clear();
    }
    Ok(Some(inspection.account(&history)))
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
