//! Waits for a reason to exit while feeding the systemd watchdog, then stops the subsystems.

use std::time::Duration;

use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use weft_control::projection::carried;
use weft_model::Chain;

use super::{Agent, Environment};
use crate::membership::stale_state;

/// Timeout for each shutdown step.
const GRACE: Duration = Duration::from_secs(5);

/// The reason for an orderly exit.
pub(super) enum Exit {
    /// The agent received SIGTERM or SIGINT.
    Stopped,
    /// The host's underlay address changed. Most sockets are bound to the old one, so the agent
    /// restarts.
    AddressChanged,
}

impl Agent {
    /// Waits for a signal or an address change. Fails if the state directory is a stale copy.
    pub(super) async fn wait(&self) -> anyhow::Result<Exit> {
        tokio::select! {
            outcome = self.wait_for_signal() => outcome.map(|()| Exit::Stopped),
            () = self.address_changed.cancelled() => Ok(Exit::AddressChanged),
            stale = stale_state::found(&self.carrier, &self.gossip) => Err(stale.into()),
        }
    }

    /// Waits for SIGTERM or SIGINT, and notifies the watchdog for as long as the core responds.
    async fn wait_for_signal(&self) -> anyhow::Result<()> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let Some(limit) = sd_notify::watchdog_enabled() else {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            return Ok(());
        };
        let mut beats = tokio::time::interval(limit / 3);
        loop {
            // The request to the core is part of the select, so a hung core cannot block the exit.
            tokio::select! {
                _ = terminate.recv() => return Ok(()),
                _ = interrupt.recv() => return Ok(()),
                response = async { beats.tick().await; self.api.control.usage().await } => {
                    if response.is_ok() {
                        notify(&[NotifyState::Watchdog]);
                    }
                }
            }
        }
    }

    /// Stops all tasks.
    ///
    /// The node announces its departure only if it has no endpoints and no published ports, because
    /// those keep working without the agent.
    pub(super) async fn stop(self, env: &Environment) {
        if let Some(docker) = &self.docker {
            docker.stop(GRACE).await;
        }
        let snapshot = self.api.report.snapshot();
        let attached = snapshot.state.endpoints.by_id.len();
        if attached == 0 && carried(&snapshot.cluster, &snapshot.state).is_empty() {
            if let Err(error) = self.gossip.leave().await {
                tracing::warn!(error = %Chain(&error), "failed to announce the shutdown to peers");
            }
        } else {
            tracing::info!(attached, "leaving endpoints and published ports in the kernel");
        }
        env.stop.cancel();
        self.carrier.shutdown(GRACE).await;
        self.api.report.encryption.stop();
        env.tracker.close();
        if tokio::time::timeout(GRACE, env.tracker.wait()).await.is_err() {
            tracing::warn!(tasks = env.tracker.len(), "timed out waiting for tasks to stop");
        }
    }
}

/// Sends `states` to systemd, if it started the agent.
pub(super) fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "failed to notify systemd");
    }
}
