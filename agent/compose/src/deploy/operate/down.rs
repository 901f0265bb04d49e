//! `weft compose down`.

use std::collections::BTreeSet;

use anyhow::ensure;
use clap::Args;
use serde_json::json;
use weft_api::client::Client;
use weft_executor::protocol::compose::ServiceVerb;
use weft_terminal::{
    interrupt,
    output::{Output, join_with_and},
};

use super::{Failures, Installation, TIMEOUT, Target};
use crate::{
    deploy::{
        apply::{
            attachment,
            rollout::drain,
            session::{LiveHost, Session, step},
        },
        connections::wait_for_locks,
        facts::container::Container,
    },
    read::project::Project,
};

/// Stop and remove a project's containers on all of its hosts
///
/// Keeps the data and the placement, so `weft compose deploy` starts the project again.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft compose down
  weft compose down worker")]
pub(crate) struct Down {
    /// Remove only the containers of these services (default: all, and the project's networks)
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Refused, because weft deletes no data
    #[arg(long, short)]
    volumes: bool,
    #[command(flatten)]
    target: Target,
}

impl Down {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        ensure!(
            !self.volumes,
            "weft deletes no data; omit --volumes, and then run `docker compose down --volumes` on \
             each host whose data you no longer need"
        );
        wait_for_locks(TIMEOUT, async || self.attempt(agent, out).await).await
    }

    async fn attempt(&self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let installation = Installation::load(agent, &self.target, &self.services).await?;
        let (fleet, connections) = installation.lock()?;
        let mut session = Session::new(&fleet, &connections);
        drain::undo_all(agent, &mut session).await;
        let mut failures = Failures::of_unreachable(&fleet);

        // A sidecar cannot outlive its owner.
        let project = &installation.project;
        let mut services = installation.services.clone();
        let sidecars = project.services_where(|name, _| {
            installation.services.iter().any(|owner| project.is_sidecar_of(name, owner))
        });
        services.extend(sidecars.into_iter().map(String::from));

        let mut existing = BTreeSet::new();
        existing.extend(
            session.hosts.values().flat_map(|host| &host.services_where(|_| true) & &services),
        );

        let mut hosts: Vec<_> = session.hosts.values_mut().collect();
        for layer in layers(project, services.clone()) {
            hosts
                .retain_mut(|host| failures.note(&host.name.clone(), stop(host, &layer)).is_some());
            interrupt::check()?;
        }
        for host in hosts {
            let removed = self.remove(&installation, host, &services);
            failures.note(&host.name, removed);
        }

        failures.into_result()?;
        let line = match existing.is_empty() {
            true => "No host had a container to remove.".into(),
            false => format!("Removed the containers of {}.", join_with_and(&existing)),
        };
        Ok(out.show_line(&json!({"removed": existing}), line)?)
    }

    fn remove(
        &self,
        installation: &Installation<'_>,
        host: &mut LiveHost<'_>,
        services: &BTreeSet<String>,
    ) -> anyhow::Result<()> {
        // Docker forgets an anonymous volume with its container, and the next deployment needs it.
        let id = host.id;
        let is_placed = |service: &str| installation.places(service, id);
        attachment::record_volumes(&installation.project, is_placed, host)?;

        if self.services.is_empty() {
            step(host, "removing the containers and networks", |host| {
                host.call(weft_executor::protocol::compose::Down)
            })?;
        } else {
            host.remove(&|container| services.contains(container.service()))?;
        }

        host.update_deployment(|record| {
            record.replaced.retain(|name| !services.contains(name));
            record.stale.retain(|name, _| !services.contains(name));
        })
    }
}

/// Orders `services` so that each comes before those that it depends on.
fn layers(project: &Project, mut services: BTreeSet<String>) -> Vec<BTreeSet<String>> {
    let mut layers = Vec::new();
    while !services.is_empty() {
        let mut layer = services.clone();
        layer
            .retain(|name| !project.dependents(name).iter().any(|other| services.contains(*other)));
        services = &services - &layer;
        layers.push(layer);
    }
    layers
}

fn stop(host: &mut LiveHost<'_>, services: &BTreeSet<String>) -> anyhow::Result<()> {
    let running: Vec<_> =
        (&host.services_where(Container::is_running) & services).into_iter().collect();
    if running.is_empty() {
        return Ok(());
    }
    step(host, &format!("stopping {}", join_with_and(&running)), |host| {
        host.control_services(ServiceVerb::Stop, running.clone())
    })
}
