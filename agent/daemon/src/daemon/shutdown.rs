//! Waits for a reason to exit while feeding the systemd watchdog, then stops the subsystems.

use std::{future::pending, io, time::Duration};

use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};
use weft_control::{Snapshot, projection::carried, refusal::RefusalKind, request::Request};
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

/// The signals that the agent handles.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    /// Installs the handlers. A signal that arrives during startup is handled once the agent is
    /// ready.
    pub(super) fn register() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for SIGTERM or SIGINT.
    async fn stop_requested(mut self) {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return,
                _ = self.interrupt.recv() => return,
                Some(()) = self.hangup.recv() => tracing::warn!(
                    "ignoring SIGHUP; to apply a new configuration, run `systemctl restart weft`"
                ),
            }
        }
    }
}

impl Agent {
    /// Waits for a signal or an address change. Fails if the state directory is a stale copy.
    pub(super) async fn wait(&self, signals: Signals) -> anyhow::Result<Exit> {
        // `feed_watchdog` waits for responses from the core. It runs as one branch of this
        // `select!`, so that the agent can still exit if the core hangs.
        let stale = tokio::select! {
            () = signals.stop_requested() => return Ok(Exit::Stopped),
            () = self.address_changed.cancelled() => return Ok(Exit::AddressChanged),
            never = self.feed_watchdog() => never,
            stale = stale_state::found(&self.carrier, &self.gossip) => stale,
        };
        if tokio::time::timeout(GRACE, self.detach_reconnected()).await.is_err() {
            tracing::error!("timed out detaching the endpoints of the stale state directory");
        }
        Err(stale.into())
    }

    /// Notifies the systemd watchdog for as long as the core responds.
    async fn feed_watchdog(&self) -> ! {
        let Some(limit) = sd_notify::watchdog_enabled() else { pending().await };
        let mut beats = tokio::time::interval(limit / 3);
        loop {
            beats.tick().await;
            if self.api.control.send(Request::Usage).await.is_ok() {
                notify(&[NotifyState::Watchdog]);
            }
        }
    }

    /// Detaches the endpoints that the core attached again at startup. Call this once the state
    /// directory has proved to be a stale copy, because other hosts may be using the endpoints'
    /// addresses by now.
    async fn detach_reconnected(&self) {
        for endpoint in &self.reconnected {
            let detach = Request::Detach { endpoint: endpoint.to_string(), network: None };
            match self.api.control.send(detach).await {
                Err(error) if error.kind != RefusalKind::Missing => {
                    tracing::error!(%endpoint, %error, "failed to detach a stale endpoint");
                }
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Announces this node's departure to its peers, unless the node has endpoints or published
    /// ports. Those keep working without the agent, so the peers must keep sending traffic to them.
    async fn leave_if_unused(&self) {
        let snapshot = self.api.report.snapshot();
        let attached = snapshot.state.endpoints.by_id.len();
        if attached > 0 || has_networks_in_kernel(&snapshot) {
            tracing::info!(attached, "leaving endpoints and published ports in the kernel");
            return;
        }

        if let Err(error) = self.gossip.leave().await {
            tracing::warn!(error = %Chain(&error), "failed to announce the shutdown to peers");
        }
    }

    /// Stops all tasks.
    pub(super) async fn stop(self, env: &Environment) {
        if let Some(docker) = &self.docker {
            docker.stop(GRACE).await;
        }

        // Announce the departure before cancelling the tasks, because that needs gossip.
        self.leave_if_unused().await;

        env.stop.cancel();
        self.carrier.shutdown(GRACE).await;
        self.api.report.encryption.stop();
        env.tracker.close();
        if tokio::time::timeout(GRACE, env.tracker.wait()).await.is_err() {
            tracing::warn!(tasks = env.tracker.len(), "timed out waiting for tasks to stop");
        }
    }
}

/// Returns whether this host needs any network in its kernel, either for a local endpoint or for a
/// port that is published on every host.
fn has_networks_in_kernel(snapshot: &Snapshot) -> bool {
    !carried(&snapshot.cluster, &snapshot.state).is_empty()
}

/// Sends `states` to systemd, if it started the agent.
pub(super) fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "failed to notify systemd");
    }
}
