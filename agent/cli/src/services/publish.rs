use std::{net::IpAddr, num::NonZeroU16, str::FromStr};

use clap::Args;
use weft_api::types::{CreateService, PublicationStatus, Vip};
use weft_control::{apply::Change, syntax::with_protocol};
use weft_model::{
    AllowFrom, Cidr, Label, PortSpan, Protocol, Publication, PublishMode, QualifiedName, Source,
};
use weft_shell::command;
use weft_terminal::{
    consent,
    findings::Changed,
    output::{self, Format, Output},
};

use super::{
    replaced_labels,
    service::{self, describe_publication, explain_undeclared, print_summary, report_binding},
};
use crate::{Client, common::parse};

/// Publish a service's port on the hosts
///
/// If container labels define the service, the command declares it with a copy of their settings, and
/// the labels no longer apply. It asks first, unless it only repeats or restricts their one port.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft publish web 8080:80
  weft publish dns 53/udp --mode host
  weft publish turn 49152-65535/udp --mode host
  weft publish web 443 --source snat --host-ip 192.0.2.10
  weft publish db 5432 --allow-from 192.0.2.0/24 --allow-from 2001:db8::/32")]
pub(crate) struct Publish {
    /// Service or container name, optionally followed by .PROJECT. If the service does not exist, it is created without a VIP
    #[arg(value_name = "SERVICE", value_parser = QualifiedName::parse_record_name)]
    service: Label,
    /// Container port, with an optional host port and protocol. Each port can be a range FIRST-LAST
    #[arg(value_name = "[PORT:]TARGET[/udp]")]
    mapping: Mapping,
    /// Host port or range (default: the same as in the container)
    #[arg(long, value_name = "PORT")]
    port: Option<PortSpan>,
    /// Network name or ID. Required if the service exists on several networks
    #[arg(long, value_name = "NETWORK")]
    network: Option<String>,
    /// Transport protocol, if the container port has none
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
    /// Do not ask before taking a port that another service has from a label, or overriding the
    /// service's own labels.
    /// Without a terminal, the command refuses that unless you pass this option
    #[arg(long)]
    force: bool,
}

/// Stop publishing a service's port
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft unpublish web 80
  weft unpublish web 8080:80")]
pub(crate) struct Unpublish {
    /// Service name, optionally followed by .PROJECT
    #[arg(value_name = "SERVICE", value_parser = QualifiedName::parse_record_name)]
    service: Label,
    /// Container port, with an optional host port and protocol. Each port can be a range FIRST-LAST
    #[arg(value_name = "[PORT:]TARGET[/udp]")]
    mapping: Mapping,
    /// Unpublish only this host port
    #[arg(long, value_name = "PORT")]
    port: Option<PortSpan>,
    /// Network name or ID. Required if the service exists on several networks
    #[arg(long, value_name = "NETWORK")]
    network: Option<String>,
    /// Transport protocol, if the container port has none
    #[arg(long, value_name = "tcp|udp", default_value = "tcp", value_parser = parse::protocol)]
    protocol: Protocol,
}

/// The ports of `weft.publish` and `docker run -p`: `[PORT:]TARGET[/PROTOCOL]`.
#[derive(Clone, Copy, Debug)]
struct Mapping {
    port: Option<PortSpan>,
    target: PortSpan,
    protocol: Option<Protocol>,
}

impl FromStr for Mapping {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (ports, protocol) = with_protocol(text)?;
        let (port, target) = match ports.rsplit_once(':') {
            Some((port, _)) if port.contains([':', '.']) => {
                return Err("expected [PORT:]TARGET[/udp]; set an address with --host-ip".into());
            }
            Some((port, target)) => (Some(port.parse()?), target),
            None => (None, ports),
        };
        Ok(Self { port, target: target.parse()?, protocol: text.contains('/').then_some(protocol) })
    }
}

impl Mapping {
    /// Combines the mapping with `--port` and `--protocol` into the host port, container port and
    /// protocol. Fails if they contradict each other.
    fn with_options(
        self,
        port: Option<PortSpan>,
        protocol: Protocol,
    ) -> anyhow::Result<(Option<PortSpan>, PortSpan, Protocol)> {
        if let (Some(mapped), Some(option)) = (self.port, port)
            && mapped != option
        {
            anyhow::bail!("host port {mapped} contradicts --port {option}; omit --port");
        }
        // The reverse case, `/udp` with `--protocol tcp`, is no contradiction. tcp is that option's
        // default, so the user may not have passed it.
        anyhow::ensure!(
            (self.protocol, protocol) != (Some(Protocol::Tcp), Protocol::Udp),
            "/tcp contradicts --protocol udp; omit one of them"
        );
        Ok((self.port.or(port), self.target, self.protocol.unwrap_or(protocol)))
    }
}

impl Publish {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let publication = self.publication()?;
        let network = self.network.as_deref();

        let before = service::find(agent, &self.service, network).await?;
        let old_ports = before.map_or_default(|before| before.published.clone());

        let change = Change::PublishPort {
            network: self.network.clone(),
            service: self.service.clone(),
            publication: Box::new(publication),
        };
        let stated = CreateService {
            vip: Vip::None,
            published: vec![publication],
            ..CreateService::new(self.service.clone(), network.unwrap_or_default().to_owned())
        };
        replaced_labels::confirm(agent, self.force, change, stated, consent::OTHER_PORT).await?;
        let status = agent.publish(&self.service, network, &publication).await?;

        warn_of_removed_clients(&old_ports, &publication);
        if status.backends.is_empty() {
            let name = status.name.as_service();
            output::warn(format_args!(
                "service {name} matches no container on network {}",
                status.network
            ));
        }

        report_binding(&self.service, &status);
        print_summary(&status, out)?;
        if out.format == Format::Table {
            // Print this to standard error, because scripts expect standard output to end with the
            // VIP in the summary line.
            output::report(format_args!("published {}", describe_publication(&publication)));
        }
        Changed::default().ports(&status).warn_of_findings(agent).await;
        Ok(())
    }

    fn publication(&self) -> anyhow::Result<Publication> {
        let (port, target, protocol) = self.mapping.with_options(self.port, self.protocol)?;
        let ports = port.unwrap_or(target);
        let first = Publication {
            protocol,
            port: ports.first,
            target: target.first,
            mode: self.mode,
            host_ip: self.host_ip,
            source: self.source,
            proxy_protocol: self.proxy_protocol.unwrap_or(false),
            allow_from: AllowFrom::new(self.allow_from.clone())?,
            count: NonZeroU16::MIN,
        };
        first.with_ports(ports, target).map_err(anyhow::Error::msg)
    }
}

/// Warns about the `--allow-from` ranges that are dropped when `new` replaces one of `old_ports`.
fn warn_of_removed_clients(old_ports: &[PublicationStatus], new: &Publication) {
    let kept = new.allow_from.ranges();
    let removed = old_ports
        .iter()
        .filter(|old| old.publication.listens_like(new))
        .flat_map(|old| old.publication.allow_from.ranges())
        .filter(|range| !kept.iter().any(|wider| wider.net().contains(&range.net())));

    let subject = format!("port {}/{} no longer lists the clients", new.ports(), new.protocol);
    output::warn_of_removed(subject, removed, "");
}

impl Unpublish {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let (port, target, protocol) = self.mapping.with_options(self.port, self.protocol)?;

        let before = agent.service(&self.service, self.network.as_deref()).await?;
        let removed: Vec<_> = before
            .published
            .iter()
            .map(|status| status.publication)
            .filter(|old| old.target == target.first && old.protocol == protocol)
            .filter(|old| port.is_none_or(|port| port.first == old.port))
            .collect();

        // Require the exact range. The agent identifies a range by its first port, so it would
        // remove the whole range even if the user named only a part.
        if target.count() > 1 || removed.iter().any(Publication::is_range) {
            anyhow::ensure!(
                !removed.is_empty() && removed.iter().all(|old| old.targets() == target),
                "service {} does not publish exactly {target}; list its published ports with \
                 `{}`",
                self.service.as_service(),
                command!(
                    "weft service inspect {} --network {}",
                    self.service.as_service(),
                    before.network
                )
            );
        }

        let port = port.map(|span| span.first);
        let status = agent
            .unpublish(&self.service, self.network.as_deref(), port, target.first, protocol)
            .await
            .map_err(|error| explain_undeclared(error, &before))?;
        print_summary(&status, out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_combines_with_the_options() {
        let read = |text: &str, port: Option<&str>, protocol| {
            let port = port.map(|port| port.parse().unwrap());
            let (port, target, protocol) =
                text.parse::<Mapping>().ok()?.with_options(port, protocol).ok()?;
            Some(format!("{}:{target}/{protocol}", output::list(port)))
        };
        for (text, port, protocol, expected) in [
            ("80", None, Protocol::Tcp, Some("-:80/tcp")),
            ("80", Some("8080"), Protocol::Udp, Some("8080:80/udp")),
            ("8080:80", None, Protocol::Tcp, Some("8080:80/tcp")),
            ("8080:80", Some("8080"), Protocol::Udp, Some("8080:80/udp")),
            ("60-61:50-51/udp", None, Protocol::Tcp, Some("60-61:50-51/udp")),
            ("8080:80", Some("81"), Protocol::Tcp, None),
            ("80/tcp", None, Protocol::Udp, None),
            ("127.0.0.1:8080:80", None, Protocol::Tcp, None),
            (":80", None, Protocol::Tcp, None),
        ] {
            assert_eq!(read(text, port, protocol).as_deref(), expected, "{text}");
        }
    }
}
