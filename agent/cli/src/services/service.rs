use std::{
    io::{self, Write},
    time::Duration,
};

use clap::{Args, Subcommand};
use weft_api::types::{
    BackendStatus, CreateService, PublicationStatus, ServiceMode, ServiceStatus, UpdateService, Vip,
};
use weft_control::{
    apply::{Change, of_service},
    services::options::{OPTIONS, Options},
};
use weft_model::{Label, Labels, Publication, PublishMode, QualifiedName, ServicePort};
use weft_shell::command;
use weft_terminal::{
    consent, escape,
    findings::Changed,
    output::{self, Format, Output},
};

use super::{
    health_options::{self, CheckOptions},
    replaced_labels,
    service_flags::OptionFlags,
};
use crate::{
    Client,
    client::ClientError,
    common::parse::{self, parse_pair, unique},
};

/// The limit and the interval for repeating an update while other clients change the service.
const MAX_RETRIES: usize = 100;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Manage services
///
/// A service gives a group of containers one DNS name and, optionally, a load-balanced virtual IP
/// address (VIP).
#[derive(Args, Debug)]
pub(crate) struct Service {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    // `--force` is not in the struct `Create`, because every option there is also a valid key in a
    // file for `weft apply`.
    Create {
        #[command(flatten)]
        create: Box<Create>,
        /// Do not ask before closing a port that container labels publish, or overriding the
        /// service's labels.
        /// Without a terminal, the command refuses that unless you pass this option
        #[arg(long)]
        force: bool,
    },
    /// List services, including those implied by container labels
    #[command(after_help = "Examples:
  weft service ls --network appnet")]
    Ls {
        /// Filter by network name or ID
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
    },
    /// Show details of one or more services
    ///
    /// For each published port, shows which source address backends see and why. For each backend,
    /// shows its node, health, weight and connection count.
    #[command(after_help = "Examples:
  weft service inspect web
  weft service inspect web --network appnet --format json")]
    Inspect {
        /// Service names, each optionally followed by .PROJECT
        #[arg(required = true, value_name = "SERVICE", value_parser = QualifiedName::parse_record_name)]
        services: Vec<Label>,
        /// Network name or ID. Required if the service exists on several networks
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
    },
    Update(Box<Update>),
    /// Remove one or more services
    ///
    /// The containers keep running, and the service name resolves directly to their addresses
    /// again.
    #[command(after_help = "Examples:
  weft service rm web")]
    Rm {
        /// Service names, each optionally followed by .PROJECT
        #[arg(required = true, value_name = "SERVICE", value_parser = QualifiedName::parse_record_name)]
        services: Vec<Label>,
        /// Network name or ID. Required if the service exists on several networks
        #[arg(long, value_name = "NETWORK")]
        network: Option<String>,
    },
}

/// Create a service
///
/// Containers become backends through `weft run --service`, the weft.service label or their Compose
/// service name. A container with none of these is a backend if it has the same name as the
/// service.
///
/// If the service already exists, the command updates only the settings that you specify.
#[derive(Args, Debug)]
#[group(skip)]
#[command(after_help = "Examples:
  weft service create web --network appnet
  weft service create web --network appnet --port 80:8080 --check http:8080/health
  weft service create db.shop --network appnet --vip none
  weft service create dns --network appnet --port 53/udp --port 53 --affinity 10m")]
pub(crate) struct Create {
    /// Service name: letters, digits, hyphens and underscores, starting with a letter or digit. Use NAME.PROJECT for the containers of one project
    #[arg(value_parser = QualifiedName::parse_record_name)]
    name: Label,
    /// Network name or ID
    #[arg(long, value_name = "NETWORK")]
    network: String,
    /// Virtual IP address: auto, none, or one address per family (default: auto). With none, the
    /// name resolves directly to the backends
    #[arg(long, value_name = "auto|none|IP[,IP]", value_parser = parse::vip)]
    vip: Option<Vip>,
    /// Forward a VIP port to a backend port (default: all TCP and UDP ports, unchanged)
    #[arg(long, value_name = "PORT[:TARGET][/udp]", value_parser = parse::service_port)]
    port: Vec<ServicePort>,
    #[command(flatten)]
    options: OptionFlags,
    #[command(flatten)]
    check: CheckOptions,
    /// Publish a port or a range FIRST-LAST on the hosts: [PORT:]TARGET[/udp] or published=…,target=…,mode=host,…
    #[allow(rustdoc::broken_intra_doc_links, reason = "brackets in help mark optional parts")]
    #[arg(long, short, value_name = "PORT", value_parser = parse::publication)]
    publish: Vec<Publication>,
    /// Set a label on the service
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = parse_pair)]
    label: Vec<(String, String)>,
}

/// Update a service
///
/// Settings that you do not specify keep their current values.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  weft service update web --check tcp:8080 --check-interval 2s
  weft service update web --vip none
  weft service update web --publish-add 8443:443 --label-rm canary")]
struct Update {
    /// Service name, optionally followed by .PROJECT
    #[arg(value_parser = QualifiedName::parse_record_name)]
    name: Label,
    /// Network name or ID. Required if the service exists on several networks
    #[arg(long, value_name = "NETWORK")]
    network: Option<String>,
    /// Virtual IP address: auto, none, or one address per family
    #[arg(long, value_name = "auto|none|IP[,IP]", value_parser = parse::vip)]
    vip: Option<Vip>,
    /// Replace the list of forwarded VIP ports
    #[arg(long, value_name = "PORT[:TARGET][/udp]", value_parser = parse::service_port, conflicts_with = "every_port")]
    port: Vec<ServicePort>,
    /// Forward all TCP and UDP ports, unchanged
    #[arg(long)]
    every_port: bool,
    #[command(flatten)]
    options: OptionFlags,
    #[command(flatten)]
    check: CheckOptions,
    /// Remove the health check. Docker's own result still counts
    #[arg(long, conflicts_with = "check")]
    no_check: bool,
    /// Publish a port or a range FIRST-LAST on the hosts: [PORT:]TARGET[/udp] or published=…,target=…,mode=host,…
    #[allow(rustdoc::broken_intra_doc_links, reason = "brackets in help mark optional parts")]
    #[arg(long, value_name = "PORT", value_parser = parse::publication)]
    publish_add: Vec<Publication>,
    /// Stop publishing this container port or range
    #[arg(long, value_name = "TARGET[/udp]", value_parser = parse::publication)]
    publish_rm: Vec<Publication>,
    /// Add or update a label
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    label_add: Vec<(String, String)>,
    /// Remove a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Do not ask before taking a port that another service has from a label.
    /// Without a terminal, the command refuses that unless you pass this option
    #[arg(long)]
    force: bool,
}

impl Service {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        match self.command {
            Command::Create { create, force } => create.run(force, agent, out).await?,
            Command::Ls { network } => {
                let mut services = agent.services(network.as_deref()).await?;
                // If projects share a service name, the table has a row for each project. The JSON
                // output does not, because scripts expect one entry for each name.
                let is_shared = |service: &ServiceStatus| !service.projects.is_empty();
                if out.format == Format::Table && services.iter().any(is_shared) {
                    services = agent.services_by_project(network.as_deref()).await?;
                }

                let headings =
                    ["NAME", "NETWORK", "MODE", "ADDRESS", "PORTS", "BACKENDS", "PUBLISHED"];
                out.show_all(&services, headings, row)?;
            }
            Command::Inspect { services, network } => {
                let mut details: Vec<ServiceStatus> = Vec::new();
                for service in &services {
                    details.push(agent.service(service, network.as_deref()).await?);
                }
                out.show(&details, |out| {
                    details.iter().try_for_each(|service| describe(service, out))
                })?;
            }
            Command::Update(update) => update.run(agent, out).await?,
            Command::Rm { services, network } => {
                let names: Vec<_> = services.iter().map(Label::as_service).collect();
                let network = network.as_deref();
                out.remove_each(&names, async |name| remove(agent, name, network).await).await?;
            }
        }
        Ok(())
    }
}

impl Create {
    /// Creates the service, or updates it if it exists.
    async fn run(self, force: bool, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let before = find(agent, &self.name, Some(&self.network)).await?;
        // Update the service if it is already declared. An implied service, which exists only
        // through its containers' names or labels, has no declaration, so it is created below.
        if let Some(before) = &before
            && before.mode != ServiceMode::Implied
        {
            return Update { force, ..self.into() }.change(before, agent, out).await;
        }

        let request = self.into_request()?;
        let replaces_labels = before.as_ref().is_some_and(|before| before.from_labels);
        if replaces_labels || !request.published.is_empty() {
            let remedy = "correct the ports in --publish, or repeat the command with --force";
            let change = Change::CreateService(request.clone());
            replaced_labels::confirm(agent, force, change, request.clone(), remedy).await?;
        }

        let created = agent.create_service(&request).await?;
        report_binding(&request.name, &created);
        print_summary(&created, out)?;
        Changed::default().ports(&created).warn_of_findings(agent).await;
        Ok(())
    }

    pub(crate) fn into_request(self) -> anyhow::Result<CreateService> {
        let request = CreateService {
            vip: self.vip.unwrap_or_default(),
            ports: self.port,
            check: self.check.apply(None)?,
            published: self.publish,
            labels: unique("--label", self.label)?,
            ..CreateService::new(self.name, self.network)
        };
        Ok(self.options.0.applied_to(request))
    }
}

impl From<Create> for Update {
    fn from(create: Create) -> Self {
        Self {
            name: create.name,
            network: Some(create.network),
            vip: create.vip,
            port: create.port,
            every_port: false,
            options: create.options,
            check: create.check,
            no_check: false,
            publish_add: create.publish,
            publish_rm: Vec::new(),
            label_add: create.label,
            label_rm: Vec::new(),
            force: false,
        }
    }
}

impl Update {
    async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let before = agent.service(&self.name, self.network.as_deref()).await?;
        self.change(&before, agent, out).await
    }

    async fn change(
        self,
        before: &ServiceStatus,
        agent: &Client,
        out: &mut Output<'_>,
    ) -> anyhow::Result<()> {
        if !self.publish_add.is_empty() {
            let change = Change::UpdateService {
                network: before.network.clone(),
                service: self.name.clone(),
                update: self.clone().into_request(before)?,
            };
            consent::for_change(agent, self.force, change, consent::OTHER_PORT).await?;
        }

        let mut before = before.clone();
        let updated = self.send(agent, &mut before).await?;

        report_binding(&self.name, &updated);
        print_summary(&updated, out)?;
        warn_of_removed_ports(&before, &updated);
        if !self.publish_add.is_empty() {
            Changed::default().ports(&updated).warn_of_findings(agent).await;
        }
        Ok(())
    }

    /// Sends the update on condition that the service still has the revision in `before`. If it has
    /// changed, reads `before` again and retries.
    ///
    /// The request contains the full lists of labels and ports. Without the condition, it could
    /// therefore undo another client's change.
    async fn send(
        &self,
        agent: &Client,
        before: &mut ServiceStatus,
    ) -> anyhow::Result<ServiceStatus> {
        let network = self.network.as_deref();
        let mut retries = 0;
        loop {
            let update = self.clone().into_request(before)?;
            let revision = Some(before.revision);
            let error = match agent.update_service(&self.name, network, revision, &update).await {
                Ok(updated) => return Ok(updated),
                Err(error) => error,
            };

            if !error.is_conflict_of("revision") || retries == MAX_RETRIES {
                return Err(explain_undeclared(error, before));
            }

            retries += 1;
            tokio::time::sleep(RETRY_INTERVAL).await;
            *before = agent.service(&self.name, network).await?;
        }
    }

    /// Returns the new list of published ports, or `None` if no option changes it.
    fn published(&self, before: &ServiceStatus) -> anyhow::Result<Option<Vec<Publication>>> {
        if self.publish_rm.is_empty() && self.publish_add.is_empty() {
            return Ok(None);
        }

        let mut kept: Vec<_> = before.published.iter().map(|port| port.publication).collect();
        for removal in &self.publish_rm {
            let count = kept.len();
            kept.retain(|port| !removes(removal, port));
            anyhow::ensure!(
                kept.len() < count,
                "port {}/{} of service {} is not published",
                removal.ports(),
                removal.protocol,
                self.name.as_service()
            );
        }

        // Adding a port that is already published with identical settings is a no-op.
        let added = self.publish_add.iter().filter(|port| !kept.contains(port));
        Ok(Some(kept.iter().chain(added).copied().collect()))
    }

    /// Returns the new labels, or `None` if no option changes them.
    fn labels(&self, before: &ServiceStatus) -> anyhow::Result<Option<Labels>> {
        if self.label_rm.is_empty() && self.label_add.is_empty() {
            return Ok(None);
        }

        let mut labels = before.labels.clone();
        for key in &self.label_rm {
            anyhow::ensure!(
                labels.remove(key).is_some(),
                "service {} has no label {key}",
                self.name.as_service()
            );
        }
        labels.extend(unique("--label-add", self.label_add.clone())?);
        Ok(Some(labels))
    }

    fn into_request(self, before: &ServiceStatus) -> anyhow::Result<UpdateService> {
        let published = self.published(before)?;
        let labels = self.labels(before)?;
        // `Some(None)` removes the check, and `None` leaves it unchanged.
        let check = if self.no_check {
            let conflict = "--no-check cannot be combined with other health check options";
            anyhow::ensure!(!self.check.has_flags(), conflict);
            Some(None)
        } else {
            self.check.apply(before.check.clone())?.map(Some)
        };

        let update = UpdateService {
            vip: self.vip,
            ports: (self.every_port || !self.port.is_empty()).then_some(self.port),
            check,
            published,
            labels,
            ..UpdateService::default()
        };
        Ok(self.options.0.applied_to(update))
    }
}

/// Returns whether a value of `--publish-rm` selects `port`. `TARGET` selects every host port that
/// leads there, and `PORT:TARGET` only that one.
fn removes(removal: &Publication, port: &Publication) -> bool {
    let is_any_host_port = removal.port == removal.target;
    port.target == removal.target
        && port.protocol == removal.protocol
        && port.count == removal.count
        && (is_any_host_port || port.port == removal.port)
}

/// Warns about the ports that the VIP no longer forwards after an update. An empty port list means
/// that all ports are forwarded.
fn warn_of_removed_ports(before: &ServiceStatus, after: &ServiceStatus) {
    if after.ports.is_empty() {
        return;
    }

    let removed = if before.ports.is_empty() {
        vec!["all other ports".to_owned()]
    } else {
        before.ports.iter().filter(|old| !after.ports.contains(old)).map(port).collect()
    };
    let subject = format!("the VIP of service {} no longer forwards", after.name.as_service());
    output::warn_of_removed(subject, removed.iter(), "");
}

/// Reads a service before a change that may declare it. Returns `None` if the agent rejects the name,
/// because the change then creates the service or reports the reason.
pub(super) async fn find(
    agent: &Client,
    name: &Label,
    network: Option<&str>,
) -> Result<Option<ServiceStatus>, ClientError> {
    match agent.service(name, network).await {
        Err(error) if error.is_rejected() => Ok(None),
        service => service.map(Some),
    }
}

async fn remove(agent: &Client, name: &str, network: Option<&str>) -> anyhow::Result<()> {
    let Err(error) = agent.remove_service(name, network).await else { return Ok(()) };
    if is_undeclared(&error)
        && let Ok(service) = agent.service(name, network).await
        && service.from_labels
    {
        return Err(explain_undeclared(error, &service));
    }
    Err(error.into())
}

/// Returns whether `error` may mean that the service has no declaration.
fn is_undeclared(error: &ClientError) -> bool {
    error.is_missing() || error.is_conflict_of("service")
}

/// Replaces the agent's error with advice if `service` exists, but has no declaration to change.
/// Returns any other error unchanged.
pub(super) fn explain_undeclared(error: ClientError, service: &ServiceStatus) -> anyhow::Error {
    if !is_undeclared(&error) || service.mode != ServiceMode::Implied {
        return error.into();
    }

    let name = service.name.as_service();
    let create = command!("weft service create {} --network {}", name, service.network);
    // Add the service's current settings to the suggested command. A declaration replaces the
    // labels, so a bare one would close the ports that they publish.
    let create = of_service(&service.declaration()).appended_to(create);
    if service.from_labels {
        anyhow::anyhow!(
            "service {name} is defined by container labels; change the labels, or replace them \
             with `{create}`"
        )
    } else {
        anyhow::anyhow!("service {name} is not declared; declare it with `{create}`")
    }
}

/// Reports the project that `service` belongs to, if the command was `given` its bare name.
pub(super) fn report_binding(given: &Label, service: &ServiceStatus) {
    if service.name != *given {
        let bound = service.name.as_service();
        output::report(format_args!("{given} stands for the service {bound}"));
    }
}

/// Prints a service's name, network and VIPs after a change.
pub(crate) fn print_summary(status: &ServiceStatus, out: &mut Output<'_>) -> anyhow::Result<()> {
    let addresses = status.vips.iter().map(|ip| format!(" {ip}")).collect::<String>();
    Ok(out.show_line(
        status,
        format_args!("{} on {}{addresses}", status.name.as_service(), status.network),
    )?)
}

fn row(status: &ServiceStatus) -> [String; 7] {
    let ready = status.backends.iter().filter(|backend| backend.can_serve()).count();
    [
        status.name.as_service(),
        status.network.to_string(),
        mode(status).into(),
        output::list(&status.vips),
        output::list(status.ports.iter().map(port)),
        format!("{ready}/{}", status.backends.len()),
        output::list(status.published.iter().map(|item| describe_publication(&item.publication))),
    ]
}

fn mode(status: &ServiceStatus) -> &'static str {
    match status.mode {
        ServiceMode::Vip => "vip",
        ServiceMode::Dnsrr => "dnsrr",
        ServiceMode::Implied if status.from_labels => "labels",
        ServiceMode::Implied => "implied",
    }
}

pub(crate) fn port(port: &ServicePort) -> String {
    if port.port == port.target {
        format!("{}/{}", port.port, port.protocol)
    } else {
        format!("{}->{}/{}", port.port, port.target, port.protocol)
    }
}

/// Formats a published port as Docker does: `*:8080->80/tcp`.
pub(crate) fn describe_publication(item: &Publication) -> String {
    let ip = item.host_ip.map_or_else(|| "*".into(), |ip| ip.to_string());
    let mode = match item.mode {
        PublishMode::Ingress => "",
        PublishMode::Host => " (host)",
    };
    let ranges: Vec<_> = item.allow_from.ranges().iter().map(ToString::to_string).collect();
    let from = if ranges.is_empty() { "" } else { " from " };
    format!(
        "{ip}:{}->{}/{}{mode}{from}{}",
        item.ports(),
        item.targets(),
        item.protocol,
        ranges.join(",")
    )
}

/// Prints the text of `weft service inspect`: one line for each setting, followed by the tables of
/// published ports and backends.
fn describe(status: &ServiceStatus, out: &mut Output<'_>) -> io::Result<()> {
    let mut line = |name: &str, value: &str| writeln!(out, "{name:<11} {}", escape::line(value));
    line("Name", &status.name.as_service())?;
    line("Network", status.network.as_str())?;
    line("Mode", mode(status))?;
    line("Addresses", &output::list(&status.vips))?;
    let ports = output::list(status.ports.iter().map(port));
    line("Ports", if status.ports.is_empty() { "all" } else { &ports })?;

    let options = Options::of(status);
    for option in OPTIONS {
        // Print the health check just above `reset-after`, because that option applies to backends
        // that fail the check.
        if option.name == "reset-after" {
            line("Check", &output::list(status.check.as_ref().map(health_options::describe)))?;
        }
        let value = options.get(option).cloned().unwrap_or_else(option.default);
        line(&heading_of(option.name), &(option.describe)(&value))?;
    }
    line(
        "Labels",
        &output::list(status.labels.iter().map(|(key, value)| format!("{key}={value}"))),
    )?;

    let revision = status.writer.as_ref().map(|writer| format!("{} by {writer}", status.revision));
    line("Revision", &output::list(revision))?;

    if !status.published.is_empty() {
        writeln!(out)?;
        out.table(
            ["PUBLISHED", "SOURCE", "REASON", "LOCAL STATE"],
            status.published.iter().map(publication_row),
        )?;
    }
    writeln!(out)?;
    out.table(
        ["BACKEND", "NODE", "ADDRESS", "STATE", "WEIGHT", "CONNECTIONS", "REASON"],
        status.backends.iter().map(backend_row),
    )?;
    Ok(())
}

/// Converts an option's name to a heading, such as `reset-after` to "Reset after".
fn heading_of(name: &str) -> String {
    let (initial, rest) = name.split_at(1);
    initial.to_uppercase() + &rest.replace('-', " ")
}

fn publication_row(item: &PublicationStatus) -> [String; 4] {
    [
        describe_publication(&item.publication),
        format!("{:?}", item.in_force).to_lowercase(),
        item.reason.clone(),
        item.here.clone(),
    ]
}

fn backend_row(backend: &BackendStatus) -> [String; 7] {
    [
        backend.name.to_string(),
        backend.node.to_string(),
        output::list(&backend.addresses),
        backend.state.clone(),
        backend.weight.to_string(),
        backend.connections.map_or_else(|| "-".into(), |count| count.to_string()),
        backend.reason.clone().unwrap_or_default(),
    ]
}
