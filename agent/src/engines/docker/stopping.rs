//! Drains Docker containers that receive a stop signal, and undoes the drain if they keep running.

use std::{collections::BTreeSet, str::FromStr as _, sync::Arc, time::Duration};

use nix::sys::signal::Signal;
use tokio::time;
use weft_control::request::DrainTarget;
use weft_model::EndpointId;

use super::{
    client::{ContainerConfig, ContainerInspect},
    driver::Driver,
};

/// Docker's default stop timeout, in seconds.
const STOP_TIMEOUT: u64 = 10;
/// The extra time after the stop timeout for Docker to send SIGKILL and for the container to exit.
const MARGIN: Duration = Duration::from_secs(3);
/// The first real-time signal that libc leaves to applications (`SIGRTMIN`).
const RTMIN: i32 = 34;

impl Driver {
    /// Drains a container if `signal` is SIGTERM, SIGKILL or its stop signal. Undoes the drain if
    /// the container is still running after its stop timeout.
    ///
    /// Cancel-safe. The container stays drained if the agent exits in between.
    pub(super) async fn drain_stopping(&self, container: &str, signal: &str) {
        // Skip the inspection for these signals, because a server may exit within milliseconds.
        let usual = [Signal::SIGTERM, Signal::SIGKILL].map(|signal| Some(signal as i32));
        let is_final = usual.contains(&number_of(signal))
            || self.inspected(container).await.is_some_and(|c| c.config.is_ended_by(signal));
        if !is_final {
            return;
        }
        let drained = self.drain_all(container).await;
        let found = self.inspected(container).await;
        let stop_timeout =
            found.and_then(|found| found.config.stop_timeout).unwrap_or(STOP_TIMEOUT);
        time::sleep(Duration::from_secs(stop_timeout) + MARGIN).await;
        if !drained.is_empty() && self.inspected(container).await.is_some_and(|c| c.state.running) {
            tracing::info!(%container, signal, "container survived its stop signal, undoing drain");
            for endpoint in drained {
                self.drain_one(endpoint, false).await;
            }
        }
    }

    /// Drains a container's endpoints. Returns the endpoints that were not already draining.
    async fn drain_all(&self, container: &str) -> BTreeSet<EndpointId> {
        let (containers, snapshot) = (Arc::clone(&self.containers.borrow()), self.snapshot());
        let own = containers.iter().filter(|(_, known)| known.id == container).map(|(id, _)| *id);
        let fresh: BTreeSet<EndpointId> =
            own.filter(|id| !snapshot.state.endpoints.is_draining(*id)).collect();
        for endpoint in &fresh {
            self.drain_one(*endpoint, true).await;
        }
        fresh
    }

    async fn drain_one(&self, endpoint: EndpointId, draining: bool) {
        // The endpoint may already have been removed.
        if let Err(refusal) = self.control.drain(DrainTarget::Endpoint(endpoint), draining).await {
            tracing::debug!(%endpoint, %refusal, "failed to change endpoint drain state");
        }
    }

    async fn inspected(&self, container: &str) -> Option<ContainerInspect> {
        self.client.container(container).await.ok()
    }
}

impl ContainerConfig {
    /// Returns whether `signal` is the container's configured stop signal.
    fn is_ended_by(&self, signal: &str) -> bool {
        let own = self.stop_signal.as_deref().and_then(number_of);
        own.is_some() && own == number_of(signal)
    }
}

/// Parses a signal in any form that Docker accepts: `SIGQUIT`, `quit`, `3` or `SIGRTMIN+3`.
fn number_of(signal: &str) -> Option<i32> {
    if let Ok(number) = signal.parse() {
        return Some(number);
    }
    let name = signal.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    match name.strip_prefix("RTMIN") {
        Some("") => Some(RTMIN),
        Some(more) => Some(RTMIN + more.strip_prefix('+')?.parse::<i32>().ok()?),
        None => Some(Signal::from_str(&format!("SIG{name}")).ok()? as i32),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_signal_matches_any_spelling() {
        for (own, sent, ends) in [
            // SIGQUIT does not stop a JVM, which prints a thread dump.
            (None, "3", false),
            (Some(""), "3", false),
            (Some("SIGTERM"), "3", false),
            (Some("SIGQUIT"), "3", true),
            (Some("QUIT"), "3", true),
            (Some("quit"), "3", true),
            (Some("3"), "3", true),
            // systemd's stop signal.
            (Some("SIGRTMIN+3"), "37", true),
            (Some("nonsense"), "nonsense", false),
        ] {
            let stop_signal = own.map(str::to_owned);
            let config = ContainerConfig { stop_signal, ..ContainerConfig::default() };
            assert_eq!(config.is_ended_by(sent), ends, "{own:?} {sent}");
        }
    }
}
