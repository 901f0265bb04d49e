use std::net::IpAddr;

use clap::Args;
use weft_model::{AllowFrom, Cidr, Label, PortSpan, Protocol, Publication, PublishMode, Source};

use super::{
    Client, agent_support,
    client::encode,
    findings::Changed,
    output::{self, Output},
    parse,
    service::{path, print_summary, warn_if_labels_replaced},
};
use crate::api::types::ServiceStatus;

/// Publish a service's port on the hosts
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft publish web 80 --port 8080
  weft publish dns 53 --protocol udp --mode host
  weft publish turn 49152-65535 --protocol udp --mode host
  weft publish web 443 --source snat --host-ip 192.0.2.10
  weft publish db 5432 --allow-from 192.0.2.0/24 --allow-from 2001:db8::/32")]
pub(super) struct Publish {
    /// Service or container name. If the service does not exist, it is created without a VIP
    #[arg(value_name = "SERVICE")]
    service: Label,
    /// Container port, or a range FIRST-LAST
    #[arg(value_name = "TARGET")]
    target: PortSpan,
    /// Host port or range (default: the same as in the container)
    #[arg(long, value_name = "PORT")]
    port: Option<PortSpan>,
    /// Network name or ID. Required if the service exists on several networks
    #[arg(long, value_name = "NETWORK")]
    network: Option<String>,
    /// Transport protocol
    #[arg(long, value_name = "tcp|udp", default_value = "tcp", value_parser = parse::protocol)]
    protocol: Protocol,
    /// Publish mode. `ingress` listens on every host and routes to all backends. `host` listens
    /// only on hosts with a backend and routes to local backends
    #[arg(long, value_name = "ingress|host", default_value = "ingress", value_parser = parse::mode)]
    mode: PublishMode,
    /// Host address to listen on. 0.0.0.0 and :: select all addresses of one family
    #[arg(long, value_name = "IP", value_parser = parse::address)]
    host_ip: Option<IpAddr>,
    /// Source address that backends see. `preserve` keeps the client's address. `snat` uses the
    /// gateway's address. `local` keeps the client's address and accepts connections only on hosts
    /// with a backend
    #[arg(long, value_name = "preserve|snat|local", default_value = "preserve", value_parser = parse::source)]
    source: Source,
    /// Send the client's address to backends in a PROXY protocol header
    #[arg(long, value_name = "v2", value_parser = parse::proxy_protocol)]
    proxy_protocol: Option<bool>,
    /// Accept only clients in this IPv4 or IPv6 range (default: all clients). Repeatable. If the
    /// port is already published, replaces its ranges
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    allow_from: Vec<Cidr>,
}

/// Stop publishing a service's port
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft unpublish web 80
  weft unpublish web 80 --port 8080")]
pub(super) struct Unpublish {
    /// Service name
    #[arg(value_name = "SERVICE")]
    service: Label,
    /// Container port, or a range FIRST-LAST
    #[arg(value_name = "TARGET")]
    target: PortSpan,
    /// Unpublish only this host port
    #[arg(long, value_name = "PORT")]
    port: Option<PortSpan>,
    /// Network name or ID. Required if the service exists on several networks
    #[arg(long, value_name = "NETWORK")]
    network: Option<String>,
    /// Transport protocol
    #[arg(long, value_name = "tcp|udp", default_value = "tcp", value_parser = parse::protocol)]
    protocol: Protocol,
}

impl Publish {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let ports = self.port.unwrap_or(self.target);
        let first = Publication {
            protocol: self.protocol,
            port: ports.first,
            target: self.target.first,
            mode: self.mode,
            host_ip: self.host_ip,
            source: self.source,
            proxy_protocol: self.proxy_protocol.unwrap_or(false),
            allow_from: AllowFrom::new(self.allow_from)?,
        };
        let publication = first.with_ports(ports, self.target).map_err(anyhow::Error::msg)?;
        agent_support::require_for_ports(agent, &[publication]).await?;
        let before =
            agent.get::<ServiceStatus>(&path(&self.service, self.network.as_deref())).await;
        let network = self.network.map(|network| format!("?network={}", encode(&network)));
        let path =
            format!("{}/publications{}", path(&self.service, None), network.unwrap_or_default());
        let status: ServiceStatus = agent.post(&path, &publication).await?;
        let replaced = before.iter().flat_map(|it| &it.published).map(|it| &it.publication);
        let replaced = replaced.filter(|it| it.listens_like(&publication));
        let removed = replaced.flat_map(|it| it.allow_from.ranges());
        let removed = removed.filter(|range| {
            !publication.allow_from.ranges().iter().any(|it| it.net().contains(&range.net()))
        });
        let subject = format_args!("port {ports}/{} no longer lists the clients", self.protocol);
        output::warn_of_removed(subject, removed, "");
        warn_if_labels_replaced(before.ok());
        print_summary(&status, out)?;
        Changed::default().ports(&status).warn_of_findings(agent).await;
        Ok(())
    }
}

impl Unpublish {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        // The agent identifies a range by its first port, and would remove all of it.
        let before: ServiceStatus =
            agent.get(&path(&self.service, self.network.as_deref())).await?;
        let published = before.published.iter().map(|it| it.publication);
        let mut removed = published.filter(|it| {
            (it.target, it.protocol) == (self.target.first, self.protocol)
                && self.port.is_none_or(|port| port.first == it.port)
        });
        if self.target.count() > 1 || removed.clone().any(|it| it.is_range()) {
            anyhow::ensure!(
                removed.clone().next().is_some() && removed.all(|it| it.targets() == self.target),
                "service {0} does not publish exactly {1}; list its published ports with \
                 `weft service inspect {0}`",
                self.service,
                self.target
            );
        }
        let mut path = format!(
            "{}/publications?target={}&protocol={}",
            path(&self.service, None),
            self.target.first,
            self.protocol
        );
        if let Some(port) = self.port {
            path.push_str(&format!("&port={}", port.first));
        }
        if let Some(network) = &self.network {
            path.push_str(&format!("&network={}", encode(network)));
        }
        let status: ServiceStatus = agent.delete(&path).await?;
        print_summary(&status, out)
    }
}
