//! Drains Docker containers that receive a stop signal, until their stop timeout has passed.

use std::{collections::BTreeSet, sync::Arc};

use weft_container::engine::{ContainerConfig, ContainerInspect};
use weft_control::request::Request;
use weft_model::{CollectTree as _, EndpointId};

use super::jobs::Context;

/// Docker's default stop timeout, in seconds.
const STOP_TIMEOUT: u64 = 10;
/// The seconds added to the stop timeout, to let Docker send SIGKILL and the container exit.
const MARGIN: u64 = 3;
/// The standard signals from number 1, as `signal(7)` lists them for x86, ARM and most others.
const SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG",
    "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];
/// The first real-time signal that libc leaves to applications (`SIGRTMIN`).
const RTMIN: i32 = 34;

/// Drains a container if `signal` is SIGTERM, SIGKILL or its stop signal. The drain ends if the
/// container is still running after its stop timeout.
pub(super) async fn drain_stopping(cx: &Context, container: &str, signal: &str) {
    if !is_stop_signal(cx, container, signal).await {
        return;
    }

    let containers = cx.read(|state| Arc::clone(&state.containers.by_endpoint));
    let endpoints: BTreeSet<_> = containers
        .iter()
        .filter(|(_, known)| known.id == container)
        .map(|(id, _)| *id)
        .collect_tree();
    if endpoints.is_empty() {
        return;
    }

    // Start with the default timeout, and correct it once the inspection has returned.
    drain_for(cx, endpoints.clone(), STOP_TIMEOUT).await;
    let configured = inspected(cx, container).await.and_then(|details| details.config.stop_timeout);
    if let Some(timeout) = configured.and_then(|seconds| seconds.try_into().ok()) {
        drain_for(cx, endpoints, timeout).await;
    }
}

/// Returns whether `signal` is meant to stop the container.
async fn is_stop_signal(cx: &Context, container: &str, signal: &str) -> bool {
    // Skip the inspection for these signals, because a server may exit within milliseconds.
    if ["TERM", "KILL"].map(number_of).contains(&number_of(signal)) {
        return true;
    }
    inspected(cx, container).await.is_some_and(|details| is_ended_by(&details.config, signal))
}

async fn drain_for(cx: &Context, endpoints: BTreeSet<EndpointId>, stop_timeout: u64) {
    let seconds = stop_timeout.saturating_add(MARGIN);
    if let Err(refusal) = cx.control(Request::DrainStopping { endpoints, seconds }).await {
        tracing::warn!(%refusal, "failed to drain a stopping container");
    }
}

async fn inspected(cx: &Context, container: &str) -> Option<ContainerInspect> {
    cx.container(container).await.ok()
}

/// Returns whether `signal` is the container's configured stop signal.
fn is_ended_by(config: &ContainerConfig, signal: &str) -> bool {
    let configured = config.stop_signal.as_deref().and_then(number_of);
    configured.is_some() && configured == number_of(signal)
}

/// Parses a signal in any form that Docker accepts: `SIGQUIT`, `quit`, `3` or `SIGRTMIN+3`.
fn number_of(signal: &str) -> Option<i32> {
    if let Ok(number) = signal.parse() {
        return Some(number);
    }
    let name = signal.to_ascii_uppercase();
    let name = name.trim_prefix("SIG");
    match name.strip_prefix("RTMIN") {
        Some("") => Some(RTMIN),
        Some(more) => Some(RTMIN + more.strip_prefix('+')?.parse::<i32>().ok()?),
        None => (1..).zip(SIGNALS).find_map(|(number, known)| (known == name).then_some(number)),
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
            (Some("SIGTERM"), "15", true),
            (Some("SIGWINCH"), "28", true),
            // systemd's stop signal.
            (Some("SIGRTMIN+3"), "37", true),
            (Some("nonsense"), "nonsense", false),
        ] {
            let stop_signal = own.map(str::to_owned);
            let config = ContainerConfig { stop_signal, ..ContainerConfig::default() };
            assert_eq!(is_ended_by(&config, sent), ends, "{own:?} {sent}");
        }
    }
}
