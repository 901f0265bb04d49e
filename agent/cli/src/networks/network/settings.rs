//! `weft network update`, and the flags that it shares with `weft network create`.

use clap::{Args, builder::BoolishValueParser};
use weft_api::types::{AddToDocker, NetworkStatus, UpdateNetwork};
use weft_control::{
    apply::Change, networks::settings as settings_definition, request::SettingLists,
};
use weft_model::{CollectTree as _, DockerMode, Label, PortRange, parse};
use weft_shell::command;
use weft_terminal::{
    consent,
    findings::Changed,
    output::{self, Output},
};

use crate::{Client, networks::encryption::Switch};

/// Flags that enable features on a network.
#[derive(Args, Debug)]
pub(super) struct Settings {
    /// Let the label weft.publish open these host ports
    #[arg(long, value_name = "PORT[-PORT][/udp]", value_delimiter = ',')]
    label_ports: Vec<PortRange>,
    /// Serve a read-only Docker API that lists the network's containers on all hosts, with the
    /// labels that start with this prefix
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    docker_api: Vec<String>,
    /// Let the network's containers read the whole cluster's metrics and scrape targets at
    /// metrics.weft.internal:9480
    #[arg(long)]
    pub(super) metrics: bool,
}

/// Update the settings of a network
///
/// --label-ports and --docker-api replace the previous list, and print the entries that they remove.
/// Settings that you do not specify keep their values.
///
/// --docker recreates nothing. A running container keeps docker_gwbridge until it restarts, so you
/// can switch one host at a time. A transient network, such as one that Compose created, gets only
/// the gateway.
///
/// --encrypted keeps addresses and connections, and cannot be undone. It first tests the encrypted
/// paths between the network's hosts, and changes nothing if one fails. It then waits until every host
/// has switched. After --encrypted or --encrypted=false, a transient network stays until you remove it.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft network update appnet --encrypted
  weft network update appnet --docker
  weft network update appnet --label-ports 80,443,8000-8099
  weft network update appnet --docker-api traefik.
  weft network update appnet --docker-api-add prometheus.io/
  weft network update appnet --no-label-ports")]
pub(super) struct Update {
    /// Network name or ID
    network: String,
    #[command(flatten)]
    settings: Settings,
    /// Encrypt traffic between hosts from now on. --encrypted=false accepts that a plain network
    /// sends clear text between public addresses
    #[arg(long, value_name = "BOOL", default_missing_value = "true", num_args = 0..=1, require_equals = true, value_parser = BoolishValueParser::new())]
    encrypted: Option<bool>,
    /// Add the network to Docker on every host, with weft as the gateway
    #[arg(long)]
    docker: bool,
    /// Undo --docker for containers that start from now on. Existing Docker networks stay
    #[arg(long, conflicts_with = "docker")]
    no_docker: bool,
    /// Add to the host ports that labels may publish
    #[arg(long, value_name = "PORT[-PORT][/udp]", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["label_ports", "no_label_ports"])]
    label_ports_add: Vec<PortRange>,
    /// Add to the label prefixes of the Docker API, and enable it if necessary
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["docker_api", "no_docker_api"])]
    docker_api_add: Vec<String>,
    /// Close the ports that labels publish, and allow no others
    #[arg(long, conflicts_with = "label_ports")]
    no_label_ports: bool,
    /// Stop serving the read-only Docker API
    #[arg(long, conflicts_with = "docker_api")]
    no_docker_api: bool,
    /// Stop serving metrics and scrape targets to the network's containers
    #[arg(long, conflicts_with = "metrics")]
    no_metrics: bool,
    /// Keep the outcome of conflicting changes to the network's services, policies and settings,
    /// and clear their change-lost findings
    #[arg(long)]
    dismiss_conflicts: bool,
    /// Do not ask before closing a published port or encrypting. A script needs this option to
    /// close a port. With --encrypted, also accept unreachable hosts, which are cut off and send
    /// clear text until they have contact
    #[arg(long)]
    force: bool,
}

impl Settings {
    /// Validates `--label-ports` and `--docker-api`, and returns the request that sets them.
    /// Returns `None` if neither flag was given.
    pub(super) fn request(&self) -> anyhow::Result<Option<UpdateNetwork>> {
        if self.label_ports.is_empty() && self.docker_api.is_empty() {
            return Ok(None);
        }
        self.checked()?;
        Ok(Some(self.update()))
    }

    /// Asks for consent if `network` exists and `--label-ports` would close one of its published
    /// ports.
    pub(super) async fn check_open_ports(
        &self,
        agent: &Client,
        network: &str,
        force: bool,
    ) -> anyhow::Result<()> {
        let remedy = format!(
            "run `{}` to extend the list, or `{}` to replace it",
            command!("weft network update {} --label-ports-add PORTS", network),
            command!("weft network update {} --label-ports PORTS --force", network)
        );
        check_label_ports(agent, network, self.label_ports.clone(), force, &remedy).await
    }

    /// Validates these flags, and returns them as the settings of a new network.
    pub(super) fn checked(&self) -> anyhow::Result<SettingLists> {
        Ok(settings_definition::updated(&SettingLists::NONE, self.update())?)
    }

    /// Returns an update that replaces each list whose flag was given, and leaves the others
    /// unchanged.
    fn update(&self) -> UpdateNetwork {
        let mut update = UpdateNetwork { label_ports: None, docker_api: None };
        if !self.label_ports.is_empty() {
            update.label_ports = Some(self.label_ports.clone());
        }
        if !self.docker_api.is_empty() {
            let prefixes = self.docker_api.iter().map(|prefix| parse::trim(prefix).to_owned());
            update.docker_api = Some(Some(prefixes.collect_tree()));
        }
        update
    }
}

impl Update {
    /// Runs the checks and prompts first, and then applies each requested change.
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let additions = self.additions()?;
        let replacements = self.settings.request()?;
        anyhow::ensure!(
            replacements.is_some() || additions.is_some() || self.has_switch(),
            "nothing to update: specify --encrypted, --docker, --metrics, --label-ports, \
             --label-ports-add, --docker-api, --docker-api-add, --no-docker, --no-metrics, \
             --no-label-ports, --no-docker-api or --dismiss-conflicts"
        );

        self.settings.check_open_ports(agent, &self.network, self.force).await?;
        let before = agent.network(&self.network).await?.settings;
        if let Some(additions) = &additions {
            self.check_added_ports(agent, &before, &additions.label_ports).await?;
        }
        let mut encryption = None;
        if self.encrypted == Some(true) {
            encryption = Some(Switch::prepare(agent, &self.network, self.force).await?);
        }

        // The checks have passed, so apply the changes. Start with the one that an encrypted network
        // refuses.
        if self.encrypted == Some(false) {
            agent.choose_clear_text(&self.network).await?;
        }
        if self.docker || self.no_docker {
            let mode = self.docker.then_some(DockerMode::Gateway);
            set_docker_mode(agent, &self.network, mode).await?;
        }
        if self.settings.metrics || self.no_metrics {
            agent.set_metrics(&self.network, self.settings.metrics).await?;
        }
        if let Some(additions) = &additions {
            self.extend_lists(agent, additions).await?;
        }
        let mut status =
            self.replace_lists(agent, &before, replacements.unwrap_or_default()).await?;
        if self.dismiss_conflicts {
            agent.dismiss_conflicts(&self.network).await?;
        }

        // Turn encryption on last, because it cannot be undone.
        if let Some(encryption) = encryption {
            encryption.run(agent).await?;
            // The network is encrypted now, so a failed reading must not fail the command.
            status.network.encrypted = true;
            status = agent.network(&self.network).await.unwrap_or(status);
        }

        let name = &status.network.name;
        out.show_line(&status, name)?;
        Changed::default().network(name).warn_of_findings(agent).await;
        Ok(())
    }

    /// Returns whether a flag without a value requests a change.
    fn has_switch(&self) -> bool {
        self.encrypted.is_some()
            || self.docker
            || self.no_docker
            || self.settings.metrics
            || self.no_metrics
            || self.no_label_ports
            || self.no_docker_api
            || self.dismiss_conflicts
    }

    /// Returns the validated entries of the `-add` flags, or `None` if there are none.
    fn additions(&self) -> anyhow::Result<Option<SettingLists>> {
        let flags = Settings {
            label_ports: self.label_ports_add.clone(),
            docker_api: self.docker_api_add.clone(),
            metrics: false,
        };
        let additions = flags.checked()?;
        Ok((additions != SettingLists::NONE).then_some(additions))
    }

    /// Asks for consent if allowing the `added` ports would close a published port. If the labels
    /// of two containers ask for the same host port, the older container gets it. Allowing a port
    /// on this network can therefore take it from a container on another network.
    async fn check_added_ports(
        &self,
        agent: &Client,
        before: &SettingLists,
        added: &[PortRange],
    ) -> anyhow::Result<()> {
        if added.is_empty() {
            return Ok(());
        }

        let ports = [&before.label_ports, added].concat();
        check_label_ports(agent, &self.network, ports, self.force, consent::OTHER_PORT).await
    }

    async fn extend_lists(&self, agent: &Client, additions: &SettingLists) -> anyhow::Result<()> {
        agent.extend_settings(&self.network, additions).await?;
        Ok(())
    }

    /// Applies `update` and the flags that clear a list, and returns the resulting network.
    async fn replace_lists(
        &self,
        agent: &Client,
        before: &SettingLists,
        mut update: UpdateNetwork,
    ) -> anyhow::Result<NetworkStatus> {
        if self.no_label_ports {
            update.label_ports = Some(Vec::new());
        }
        if self.no_docker_api {
            update.docker_api = Some(None);
        }

        let after = agent.update_network(&self.network, &update).await?;
        warn_of_removed(before, &after, &update);
        Ok(after)
    }
}

/// Asks for consent if replacing the label ports of `network` with `ports` would close a published
/// port.
async fn check_label_ports(
    agent: &Client,
    network: &str,
    ports: Vec<PortRange>,
    force: bool,
    remedy: &str,
) -> anyhow::Result<()> {
    if ports.is_empty() {
        return Ok(());
    }
    let update = UpdateNetwork { label_ports: Some(ports), docker_api: None };
    let change = Change::UpdateNetwork { network: Label::standing_for(network), update };
    consent::for_change(agent, force, change, remedy).await
}

/// Adds an existing network to Docker, or with `None` undoes that.
pub(crate) async fn set_docker_mode(
    agent: &Client,
    network: &str,
    mode: Option<DockerMode>,
) -> anyhow::Result<()> {
    match mode {
        Some(mode) => agent.add_to_docker(network, &AddToDocker { mode }).await?,
        None => agent.remove_from_docker(network).await?,
    };
    Ok(())
}

/// Warns about the label ports and Docker API prefixes that `update` has removed by replacing a
/// list.
fn warn_of_removed(before: &SettingLists, after: &NetworkStatus, update: &UpdateNetwork) {
    let name = &after.network.name;
    if let Some(ports) = &update.label_ports {
        output::warn_of_removed(
            format_args!("network {name} no longer lets labels publish"),
            before.label_ports.iter().filter(|range| !range.is_within(ports)),
            "; --label-ports-add adds to the list instead",
        );
    }
    if let Some(prefixes) = &update.docker_api {
        let is_kept = |old: &String| prefixes.iter().flatten().any(|new| old.starts_with(new));
        output::warn_of_removed(
            format_args!("the Docker API of network {name} no longer serves the label prefixes"),
            before.docker_api.iter().flatten().filter(|old| !is_kept(old)),
            "; --docker-api-add adds to the list instead",
        );
    }
}
