//! `weft compose ps`.

use std::collections::BTreeSet;

use clap::Args;
use serde::Serialize;
use weft_api::client::Client;
use weft_executor::protocol::docker::ListContainers;
use weft_terminal::{duration, output::Output};

use super::{Failures, Installation, Target};
use crate::{
    deploy::{
        facts::container::Container,
        observe::read_traffic,
        plan::{backends::Backends, health::State},
    },
    read::hosts::Host,
};

/// List a project's containers on all of its hosts
///
/// Also lists the stopped containers, and each service that lacks a container on one of its hosts.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft compose ps
  weft compose ps web --format json")]
pub(crate) struct Ps {
    /// List only these services (default: all)
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    target: Target,
}

#[derive(Serialize)]
struct Row {
    service: String,
    host: String,
    container: Option<String>,
    image: Option<String>,
    /// Docker's state, or `unknown` on an unreachable host. Without a container, it is `inactive`
    /// for a service with a profile, and otherwise `missing`.
    state: String,
    /// The state in words, with the results of Docker's and weft's checks.
    status: String,
}

impl Ps {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let installation = Installation::load(agent, &self.target, &self.services).await?;
        let backends = Backends::new(&installation.project, read_traffic(agent).await?);

        let mut failures = Failures::default();
        let mut rows = Vec::new();
        for host in installation.hosts() {
            let containers = failures.note(&host.name, list(&installation, host));
            for service in &installation.services {
                let mut own: Vec<_> = containers.iter().flatten().collect();
                own.retain(|container| container.service() == service);
                rows.extend(own.iter().map(|container| Row::of(container, host, &backends)));

                let is_expected = installation.places(service, host.id)
                    || (containers.is_none() && host.containers_of(service).next().is_some());
                if own.is_empty() && is_expected {
                    let settings = installation.project.services.get(service);
                    let has_profile =
                        settings.is_some_and(|settings| !settings.profiles.is_empty());
                    let state = match (&containers, has_profile) {
                        (None, _) => "unknown",
                        (Some(_), true) => "inactive",
                        (Some(_), false) => "missing",
                    };
                    rows.push(Row::without_container(service, host, state));
                }
            }
        }

        rows.sort_by_key(|row| (row.service.clone(), row.host.clone(), row.container.clone()));
        out.show_all(&rows, ["SERVICE", "HOST", "CONTAINER", "IMAGE", "STATUS"], Row::cells)?;
        failures.into_result()
    }
}

fn list(installation: &Installation<'_>, host: &Host) -> anyhow::Result<Vec<Container>> {
    let project = &installation.project.name;
    let connection = weft_executor::connect(installation.shell(host)?, host.id, project)?;
    let mut containers =
        Container::parse_all(connection.call(ListContainers { project: Some(project.clone()) })?)?;
    containers.retain(|container| container.belongs_to(project));
    Ok(containers)
}

impl Row {
    fn of(container: &Container, host: &Host, backends: &Backends<'_>) -> Self {
        let health = backends.health(host.id, container, &BTreeSet::new());
        let uptime = duration::rounded(container.uptime().as_secs());
        let status = match container.exit_code() {
            Some(code) => format!("exited with status {code}"),
            None if container.state.status != "running" => container.state.status.clone(),
            None if health.state > State::Young => {
                format!("up {uptime}, and {}", health.description)
            }
            None => format!("up {uptime}"),
        };

        Self {
            service: container.service().into(),
            host: host.name.clone(),
            container: Some(container.name().into()),
            image: Some(container.tag.clone()),
            state: container.state.status.clone(),
            status,
        }
    }

    fn without_container(service: &str, host: &Host, state: &str) -> Self {
        Self {
            service: service.into(),
            host: host.name.clone(),
            container: None,
            image: None,
            state: state.into(),
            status: state.into(),
        }
    }

    fn cells(&self) -> [String; 5] {
        let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".into());
        let Self { service, host, container, image, status, .. } = self;
        [service.clone(), host.clone(), or_dash(container), or_dash(image), status.clone()]
    }
}
