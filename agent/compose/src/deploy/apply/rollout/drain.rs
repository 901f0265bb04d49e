//! Moves the traffic away from a replica before it stops.
//!
//! A drain ends with its container. If that container stays, the drain must be undone, so its host
//! records it first. The next command then undoes a drain that a killed one has left behind.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::{self, Instant};
use weft_model::{Chain, EndpointId, NodeId};
use weft_shell::command;
use weft_terminal::output::join_with_and;

use crate::deploy::{
    agent::Agent,
    apply::session::{LiveHost, Session},
    progress::{note, warn},
};

/// Even an idle drain lasts this long, because clients keep DNS answers for 5 s.
const MIN_DURATION: Duration = Duration::from_secs(6);
/// Keep-alive connections would hold a drain for ever. With the time until the next poll, this
/// makes 10 s.
const MAX_DURATION: Duration = Duration::from_secs(9);
/// The time for the end of a drain to reach this host.
const UNDO_TIMEOUT: Duration = Duration::from_secs(5);
const UNDO_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Drain {
    host: NodeId,
    /// The endpoints that the host's agent has drained.
    endpoints: BTreeSet<EndpointId>,
    began: Instant,
}

impl Drain {
    /// Drains `endpoints`. If an agent refuses, the update continues without that drain.
    pub(crate) async fn begin(
        agent: &dyn Agent,
        host: &mut LiveHost<'_>,
        endpoints: BTreeSet<EndpointId>,
    ) -> anyhow::Result<Self> {
        host.update_deployment(|record| record.drained.extend(&endpoints))?;

        let mut drained = BTreeSet::new();
        for id in endpoints {
            match agent.drain(host.id, id).await {
                Ok(()) => drop(drained.insert(id)),
                Err(error) => warn(format_args!(
                    "open connections on {} may fail without a drain: {}",
                    host.name,
                    Chain(&error)
                )),
            }
        }
        Ok(Self { host: host.id, endpoints: drained, began: Instant::now() })
    }

    /// Once the drain has finished, adds the hosts that have not acknowledged it to `unasked`.
    pub(crate) async fn is_finished(
        &self,
        agent: &dyn Agent,
        unasked: &mut BTreeSet<String>,
    ) -> bool {
        let elapsed = self.began.elapsed();
        if self.endpoints.is_empty() {
            return true;
        }
        if elapsed < MIN_DURATION {
            return false;
        }

        let is_overdue = elapsed >= MAX_DURATION;
        let mut drains = match agent.drains(self.host).await {
            Ok(drains) => drains,
            Err(error) if is_overdue => {
                warn(format_args!("cannot confirm that a drain has finished: {}", Chain(&error)));
                return true;
            }
            Err(_) => return false,
        };
        drains.retain(|drain| self.endpoints.contains(&drain.id));
        let is_finished = is_overdue
            || drains.iter().all(|drain| drain.waits_for.is_empty() && drain.connections == 0);
        if is_finished {
            for drain in drains {
                unasked.extend(drain.unasked.into_iter().map(|host| host.node));
                // These hosts are reachable, but their agents have not responded in time.
                unasked.extend(drain.waits_for.into_iter().map(|host| host.node));
            }
        }
        is_finished
    }
}

pub(crate) fn note_unasked(hosts: &BTreeSet<String>) {
    if !hosts.is_empty() {
        let hosts = join_with_and(hosts);
        note(format_args!("could not ask {hosts} to stop new connections to the drained replicas"));
    }
}

/// Undoes the drains that the hosts have recorded. One that cannot be undone stays in the record.
pub(crate) async fn undo_all(agent: &dyn Agent, session: &mut Session<'_>) {
    for host in session.hosts.values_mut() {
        let mut undone = BTreeSet::new();
        for &id in &host.deployment.drained {
            match agent.undo_drain(host.id, id).await {
                Err(error) if !error.is_missing() => warn(format_args!(
                    "cannot end a drain ({}); run `{}`",
                    Chain(&error),
                    command!("weft drain {} --undo --node {}", id.to_string(), host.name)
                )),
                _ => drop(undone.insert(id)),
            }
        }

        if !undone.is_empty() {
            await_undo(agent, &undone).await;
            // Ignore an error, because the next command can undo the same drains again.
            let _ = host.update_deployment(|record| record.drained = &record.drained - &undone);
        }
    }
}

/// Waits until this host's agent no longer shows the drains, which hide the containers' checks.
async fn await_undo(agent: &dyn Agent, undone: &BTreeSet<EndpointId>) {
    let deadline = Instant::now() + UNDO_TIMEOUT;
    while Instant::now() < deadline {
        if let Ok(endpoints) = agent.endpoints().await
            && !endpoints.iter().any(|endpoint| endpoint.draining && undone.contains(&endpoint.id))
        {
            return;
        }
        time::sleep(UNDO_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests;
