//! `weft compose ps`.

use std::io::Write as _;

use anyhow::Context as _;
use clap::Args;
use serde::Serialize;
use weft_api::client::Client;
use weft_executor::protocol::{data::PeekRecord, docker::ListContainers};
use weft_terminal::{duration, escape, output::Output};

use super::{Failures, Installation, Target};
use crate::{
    deploy::{
        agent::Agent as _,
        connections::{Login as _, in_parallel},
        facts::{
            container::Container,
            records::{DEPLOYMENT, DeploymentRecord, ReleaseRecord},
        },
        plan::{
            backends::Backends,
            health::{Past, State},
            history,
        },
    },
    read::hosts::Host,
};

/// List a project's containers on all of its hosts
///
/// Also lists the stopped containers, and each service that lacks a container on one of its hosts.
/// Shows the last deployment's commit, user, host and time, and marks each container whose host has
/// missed it.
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

#[derive(Default, Serialize)]
struct Row {
    service: String,
    host: String,
    container: Option<String>,
    image: Option<String>,
    image_id: Option<String>,
    /// Whether the last deployment has not reached the container's host.
    missed_deployment: bool,
    /// The release of the last deployment that has reached it.
    release: Option<ReleaseRecord>,
    /// Docker's state, or `unknown` on an unreachable host. Without a container, it is `inactive`
    /// for a service with a profile, and otherwise `missing`.
    state: String,
    /// The state in words, with the results of Docker's and weft's checks.
    status: String,
}

impl Ps {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let installation = Installation::load(agent, &self.target, &self.services).await?;
        let backends = Backends::new(&installation.project, agent.traffic().await?);

        // This host may have no container, but its record can still be the newest.
        let mut hosts = installation.hosts();
        if !hosts.iter().any(|host| installation.is_here(host.id)) {
            hosts.insert(0, &installation.state.hosts[0]);
        }
        let results = in_parallel(&hosts, |host| Listing::read(&installation, host));
        let records = results.iter().flatten().map(|listing| &listing.record);
        let last = records.max_by_key(|record| (record.revision, record.pending.is_some()));
        let last_revision = last.map(|record| record.revision);
        let last_release = last.and_then(history::describe);

        let mut failures = Failures::default();
        let mut rows = Vec::new();
        for (host, result) in hosts.into_iter().zip(results) {
            let listing = failures.note(&host.name, result);
            for service in &installation.services {
                let Some(listing) = &listing else {
                    if installation.is_on(service, host) {
                        rows.push(Row::without_container(service, host, "unknown"));
                    }
                    continue;
                };

                let containers = listing.containers.iter();
                let mut replicas =
                    containers.filter(|container| container.service() == service).peekable();
                if replicas.peek().is_none() && installation.places(service, host.id) {
                    let has_profile = !installation.project.services[service].profiles.is_empty();
                    let state = if has_profile { "inactive" } else { "missing" };
                    rows.push(Row::without_container(service, host, state));
                }
                for container in replicas {
                    let missed_deployment = Some(listing.record.revision) < last_revision;
                    let release = listing.record.release.clone();
                    rows.push(Row {
                        missed_deployment,
                        release,
                        ..Row::of(container, host, &backends)
                    });
                }
            }
        }

        rows.sort_by_key(|row| (row.service.clone(), row.host.clone(), row.container.clone()));
        let titles = ["SERVICE", "HOST", "CONTAINER", "IMAGE", "IMAGE ID", "STATUS"];
        out.show(&rows, |out| {
            out.table(titles, rows.iter().map(Row::cells))?;
            match &last_release {
                Some(release) => writeln!(out, "\nLast release: {}.", escape::line(release)),
                None => Ok(()),
            }
        })?;
        failures.into_result()
    }
}

/// The project on one host.
struct Listing {
    containers: Vec<Container>,
    record: DeploymentRecord,
}

impl Listing {
    fn read(installation: &Installation<'_>, host: &Host) -> anyhow::Result<Self> {
        let project = &installation.project.name;
        let connection = installation.access.log_in(host)?;

        let listed = connection.call(ListContainers { project: Some(project.clone()) })?;
        let mut containers = Container::parse_all(listed)?;
        containers.retain(|container| container.belongs_to(project));

        let record = match connection.call(PeekRecord { name: DEPLOYMENT.into() })? {
            Some(json) => {
                serde_json::from_str(&json).context("cannot read the deployment's record")?
            }
            None => DeploymentRecord::default(),
        };
        Ok(Self { containers, record })
    }
}

impl Row {
    fn of(container: &Container, host: &Host, backends: &Backends<'_>) -> Self {
        let health = backends.health(host.id, container, Past::NoneRan);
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
            image_id: Some(container.image.clone()),
            missed_deployment: false,
            release: None,
            state: container.state.status.clone(),
            status,
        }
    }

    fn without_container(service: &str, host: &Host, state: &str) -> Self {
        Self {
            service: service.into(),
            host: host.name.clone(),
            state: state.into(),
            status: state.into(),
            ..Self::default()
        }
    }

    fn cells(&self) -> [String; 6] {
        let or_dash = |text: Option<&str>| text.unwrap_or("-").to_owned();
        let mark = if self.missed_deployment { "; missed the last deployment" } else { "" };
        [
            self.service.clone(),
            self.host.clone(),
            or_dash(self.container.as_deref()),
            or_dash(self.image.as_deref()),
            or_dash(self.image_id.as_deref().map(short_id)),
            format!("{}{mark}", self.status),
        ]
    }
}

/// Returns an ID as `docker image ls` prints it.
fn short_id(id: &str) -> &str {
    let digits = id.trim_start_matches("sha256:");
    digits.get(..12).unwrap_or(digits)
}
