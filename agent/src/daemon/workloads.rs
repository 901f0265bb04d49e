//! Starts the subsystems that watch containers: the Docker plugin, health checks and draining.

use std::sync::Arc;

use tokio::sync::watch;
use weft_control::Verdicts;

use super::Environment;
use crate::{
    control::{Control, Snapshots},
    dns::Listeners,
    engines::{
        docker::{Docker, Places},
        network_cleanup,
    },
    health::{self, drain::Drains},
};

pub(super) struct Workloads {
    /// `None` if the Docker plugin is disabled.
    pub(super) docker: Option<Docker>,
    pub(super) drains: Drains,
}

impl Workloads {
    /// Starts the subsystems. Health check results are sent to `verdicts`.
    pub(super) async fn start(
        env: &Environment,
        control: &Control,
        snapshots: &Snapshots,
        listeners: &Listeners,
        verdicts: watch::Sender<Arc<Verdicts>>,
    ) -> anyhow::Result<Self> {
        let Environment { config, tracker, stop, .. } = env;
        let docker = if config.docker {
            let (control, snapshots) = (control.clone(), snapshots.clone());
            let (places, listeners) = (Places::of(config), listeners.clone());
            Some(Docker::start(&places, control, snapshots, listeners, tracker, stop).await?)
        } else {
            None
        };
        let handle = docker.as_ref().map(Docker::handle);
        env.spawn(|stop| {
            network_cleanup::follow(control.clone(), snapshots.clone(), handle.clone(), stop)
        });

        let containers = match &handle {
            Some(handle) => handle.containers(),
            None => watch::channel(Arc::default()).1,
        };
        let sources = health::Sources {
            snapshots: snapshots.clone(),
            containers: containers.clone(),
            plane: listeners.plane().clone(),
            programs: config.check_programs.clone(),
        };
        health::start(sources, verdicts, tracker, stop);
        let (control, snapshots) = (control.clone(), snapshots.clone());
        Ok(Self { docker, drains: Drains { control, snapshots, containers, docker: handle } })
    }
}
