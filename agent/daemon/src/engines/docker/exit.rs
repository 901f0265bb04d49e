//! Asks Docker how a container has exited.

use nix::sys::signal::Signal;
use weft_model::{DnsName, Endpoint};

use super::client::{self, Client, ClientError};
use crate::engines::exit::{Account, Event, Inspection};

/// The signals with which operators control a server that keeps running.
const CONTROL_SIGNALS: [Signal; 4] =
    [Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGWINCH];

/// Returns the account of the container that had `endpoint`, or `None` if it has been removed.
pub(super) async fn account(
    client: &Client,
    endpoint: &Endpoint,
) -> Result<Option<Account>, ClientError> {
    let Some(id) = container_id(client, endpoint).await? else { return Ok(None) };
    // The inspection waits until Docker has handled the exit, so the history comes second.
    let mut inspection: Inspection = match client.container_as(&id).await {
        Err(error) if error.is_missing() => return Ok(None),
        inspection => inspection?,
    };
    inspection.signals_end_restarts = true;
    let history = Vec::from_iter(client.history(&id).await?.iter().filter_map(event));
    Ok(Some(inspection.account(&history)))
}

/// Finds a container by name, because one that crashes at once has never been inspected. An
/// endpoint that is named by an ID has the container's name as its first alias.
async fn container_id(client: &Client, endpoint: &Endpoint) -> Result<Option<String>, ClientError> {
    let name = DnsName::from(endpoint.name.clone());
    let is_id = name.as_str().len() == 12 && name.as_str().bytes().all(|it| it.is_ascii_hexdigit());
    match (client.id_of(&name).await?, endpoint.aliases.first()) {
        (None, Some(alias)) if is_id => client.id_of(alias).await,
        (id, _) => Ok(id),
    }
}

fn event(event: &client::Event) -> Option<Event> {
    let number = |key| event.actor.attributes.get(key)?.parse::<i32>().ok();
    let is_control = || CONTROL_SIGNALS.iter().any(|it| Some(*it as i32) == number("signal"));
    match event.action.as_str() {
        "start" => Some(Event::Start),
        "stop" => Some(Event::Stop),
        "kill" if is_control() => Some(Event::Signal),
        "kill" => Some(Event::Stop),
        "oom" => Some(Event::OutOfMemory),
        "die" => number("exitCode").map(Event::Exit),
        _ => None,
    }
}
