//! `weft network update`, and the flags that it shares with `weft network create`.

use anyhow::Context;
use clap::Args;
use weft_control::settings_definition;
use weft_model::{NetworkSettings, PortRange, parse};

use crate::{
    api::types::{NetworkStatus, UpdateNetwork},
    cli::{Client, agent_support, client::encode, findings::Changed, output::Output},
};

/// Flags that enable features on a network.
#[derive(Args, Debug)]
pub(super) struct Settings {
    /// Let the labels weft.publish, weft.check and weft.prefer define services, and publish these
    /// host ports
    #[arg(long, value_name = "PORT[-PORT][/udp]", value_delimiter = ',')]
    label_ports: Vec<PortRange>,
    /// Serve a read-only Docker API that lists the network's containers on all hosts, with the
    /// labels that start with this prefix
    #[arg(long, value_name = "PREFIX", value_delimiter = ',')]
    docker_api: Vec<String>,
}

/// Update the settings of a network
///
/// Each option replaces its previous list. Settings that you do not specify keep their values.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft network update appnet --label-ports 80,443,8000-8099
  weft network update appnet --docker-api traefik.
  weft network update appnet --no-label-ports")]
pub(super) struct Update {
    /// Network name or ID
    network: String,
    #[command(flatten)]
    settings: Settings,
    /// Ignore service labels, and close the ports that they publish
    #[arg(long, conflicts_with = "label_ports")]
    no_label_ports: bool,
    /// Stop serving the read-only Docker API
    #[arg(long, conflicts_with = "docker_api")]
    no_docker_api: bool,
    /// Keep the outcome of conflicting changes to the network's services, policies and settings,
    /// and clear their change-lost findings
    #[arg(long)]
    dismiss_conflicts: bool,
}

impl Settings {
    /// Returns the validated request for these flags, or `None` if there are none.
    pub(super) async fn request(&self, agent: &Client) -> anyhow::Result<Option<UpdateNetwork>> {
        if self.label_ports.is_empty() && self.docker_api.is_empty() {
            return Ok(None);
        }
        self.checked()?;
        let field = ("UpdateNetwork", "label_ports");
        agent_support::require_field(agent, field, "network settings").await?;
        Ok(Some(self.update()))
    }

    /// Returns the settings of a new network with these flags.
    pub(super) fn checked(&self) -> anyhow::Result<NetworkSettings> {
        Ok(settings_definition::updated(&NetworkSettings::NONE, self.update())?)
    }

    fn update(&self) -> UpdateNetwork {
        let prefixes = self.docker_api.iter().map(|prefix| parse::trim(prefix).to_owned());
        UpdateNetwork {
            label_ports: Some(self.label_ports.clone()).filter(|ports| !ports.is_empty()),
            docker_api: (!self.docker_api.is_empty()).then(|| Some(prefixes.collect())),
        }
    }
}

impl Update {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let has_flag = self.no_label_ports || self.no_docker_api || self.dismiss_conflicts;
        let update = self.settings.request(agent).await?;
        let mut update = update.or_else(|| has_flag.then(UpdateNetwork::default)).context(
            "nothing to update: specify --label-ports, --docker-api, --no-label-ports, \
             --no-docker-api or --dismiss-conflicts",
        )?;
        if self.no_label_ports {
            update.label_ports = Some(Vec::new());
        }
        if self.no_docker_api {
            update.docker_api = Some(None);
        }
        let path = format!("/v1/networks/{}", encode(&self.network));
        let status: NetworkStatus = agent.patch(&path, &update).await?;
        if self.dismiss_conflicts {
            agent.delete::<()>(&format!("{path}/conflicts")).await?;
        }
        out.show_line(&status, &status.network.name)?;
        Changed::default().network(&status.network.name).warn_of_findings(agent).await;
        Ok(())
    }
}
