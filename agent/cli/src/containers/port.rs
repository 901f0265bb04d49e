use std::{io::Write, net::SocketAddr, num::NonZeroU16};

use clap::Args;
use weft_api::types::PublishedPort;
use weft_control::projection::host_ports;
use weft_model::Protocol;

use crate::{
    Client, Format,
    common::{output::Output, parse},
};

/// List a container's published ports
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft port web
  weft port web 80/tcp")]
pub(crate) struct Port {
    /// Name or ID of a container on this host
    #[arg(value_name = "CONTAINER")]
    container: String,
    /// Show only the mappings of this container port
    #[arg(value_name = "PORT[/udp]", value_parser = parse::single_port)]
    port: Option<(NonZeroU16, Protocol)>,
}

impl Port {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let mut ports = agent.endpoint_ports(&self.container).await?;
        if let Some((port, protocol)) = self.port {
            ports.retain(|mapping| {
                mapping.container_port == port.get() && mapping.protocol == protocol
            });
            anyhow::ensure!(
                !ports.is_empty(),
                "port {port}/{protocol} of container {} is not published on this host",
                self.container
            );
        }

        if out.format == Format::Json {
            return Ok(out.json(&ports)?);
        }
        for PublishedPort { host_ip, host_port, container_port, protocol } in ports {
            for at in host_ports(host_ip, protocol, host_port) {
                let at = SocketAddr::new(at.address(), host_port);
                match self.port {
                    // Like `docker port`, omit the container port if it was an argument.
                    Some(_) => writeln!(out, "{at}")?,
                    None => writeln!(out, "{container_port}/{protocol} -> {at}")?,
                }
            }
        }
        Ok(())
    }
}
