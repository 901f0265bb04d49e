//! Starts the DNS server.

use std::{sync::Arc, time::Duration};

use anyhow::Context;
use tokio::sync::{mpsc, watch};
use weft_dns::{Directory, Resolvers, Server};
use weft_model::SandboxId;
use weft_vxlan::DataPlane;

use super::Environment;
use crate::{
    dns::{Listeners, egress::EgressGate, history::NameHistoryTask, sandboxes::SandboxListeners},
    snapshots::Snapshots,
};

/// Handles to the running DNS server.
pub(super) struct Resolver {
    /// Takes the names that the core derives.
    pub(super) directory: watch::Sender<Arc<Directory>>,
    /// The names being served: the core's, with the history of recently used names.
    pub(super) names: watch::Receiver<Arc<Directory>>,
    pub(super) listeners: Listeners,
    pub(super) sandbox_listeners: SandboxListeners,
    /// Reports each sandbox that has exited while a listener was open in it.
    pub(super) ended: mpsc::Receiver<SandboxId>,
}

impl Resolver {
    pub(super) fn start(
        env: &Environment,
        plane: &DataPlane,
        upstreams: watch::Receiver<Resolvers>,
    ) -> anyhow::Result<Self> {
        let Environment { config, advertise, tracker, stop, .. } = env;
        let empty = Arc::new(Directory::new(config.domain.clone()));
        let (directory, derived) = watch::channel(Arc::clone(&empty));
        let (served, names) = watch::channel(empty);
        let history = NameHistoryTask::open(&config.state_dir, advertise.ip());
        env.spawn(|stop| history.run(derived, served, stop));

        let dns_config = weft_dns::Config {
            ttl: Duration::from_secs(config.dns_ttl.into()),
            ..weft_dns::Config::default()
        };
        let server = Server::start(
            dns_config,
            names.clone(),
            upstreams,
            tracker.clone(),
            stop.child_token(),
        )
        .context("cannot start the DNS server")?;
        let listeners = Listeners::new(plane.clone(), server, tracker.clone());
        let (sandbox_listeners, ended) = SandboxListeners::new(listeners.clone(), tracker.clone());
        Ok(Self { directory, names, listeners, sandbox_listeners, ended })
    }
}

/// Applies the egress policies in `snapshots` to external names. Must precede the first listener.
pub(super) async fn apply_policies(env: &Environment, listeners: &Listeners, snapshots: Snapshots) {
    let lookups = listeners.lookups().clone();
    let file = lookups.restore(&env.config.state_dir);
    let gate =
        Arc::new(EgressGate::new(listeners.plane().clone(), lookups.clone(), snapshots.clone()));
    listeners.set_gate(gate.clone()).await;
    env.spawn(|stop| gate.readmit(env.findings.reporter(), stop));
    env.spawn(|stop| lookups.persist(file, snapshots, stop));
}
