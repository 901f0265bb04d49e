use std::{net::IpAddr, path::PathBuf};

use clap::Args;
use weft_api::types::{self, Attached, PortRequest, Sandbox};
use weft_control::request::SERVICE_LABEL;
use weft_model::{DnsName, Label, MacAddr};
use weft_terminal::{
    consent,
    output::{self, Output},
};

use super::container;
use crate::{
    Client,
    common::parse::{self, parse_pair, unique},
};

/// Attach a container or network namespace to a network
///
/// Adds an interface with an IP address to the namespace. Containers on every host can then resolve
/// its name.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  ip netns add box
  weft attach /run/netns/box --network appnet --name box --alias db
  weft attach 4711 --network appnet --name worker
  weft attach container:worker --network dbnet --name worker")]
pub(crate) struct Attach {
    /// Process ID, path of a network namespace, or container:NAME for a local container that is
    /// already on another network
    #[arg(value_name = "PID|NETNS|container:NAME", value_parser = parse_target)]
    target: Target,
    /// Network name or ID
    #[arg(long, value_name = "NETWORK")]
    network: String,
    #[command(flatten)]
    endpoint: EndpointOptions,
    /// Interface name inside the namespace (default: the first unused ethN)
    #[arg(long, value_name = "NAME")]
    ifname: Option<String>,
    /// Gateway priority. The network with the highest priority provides the default route, and the
    /// first one attached wins a tie
    #[arg(long, value_name = "N", default_value_t, allow_negative_numbers = true)]
    gw_priority: i32,
}

/// The network namespace to attach.
#[derive(Clone, Debug)]
enum Target {
    Sandbox(Sandbox),
    Container(Label),
}

/// Endpoint options shared by `weft attach` and `weft run`.
#[derive(Args, Debug)]
pub(crate) struct EndpointOptions {
    /// Container name
    #[arg(long, value_name = "NAME", value_parser = weft_model::parse::name)]
    pub(crate) name: Label,
    /// Add a DNS alias for the container
    #[arg(long, value_name = "NAME")]
    pub(crate) alias: Vec<DnsName>,
    /// Static IPv4 address in the network's subnet
    #[arg(long, value_name = "IP")]
    pub(crate) ip: Option<std::net::Ipv4Addr>,
    /// Static IPv6 address in the network's subnet
    #[arg(long, value_name = "IP")]
    pub(crate) ip6: Option<std::net::Ipv6Addr>,
    /// Static MAC address
    #[arg(long, value_name = "MAC")]
    pub(crate) mac: Option<MacAddr>,
    /// Make the container a backend of this service, as the weft.service label does
    #[arg(long, value_name = "NAME", value_parser = weft_model::parse::name)]
    pub(crate) service: Option<Label>,
    /// Publish a container port on this host:
    /// [IP:][HOSTPORT[-HOSTPORT]:]CONTAINERPORT[-CONTAINERPORT][/udp]
    #[allow(rustdoc::broken_intra_doc_links, reason = "brackets in help mark optional parts")]
    #[arg(long, short, value_name = "PORT", value_parser = parse::port_requests)]
    pub(crate) publish: Vec<Vec<PortRequest>>,
    /// Set a label on the container
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    pub(crate) label: Vec<(String, String)>,
    /// Do not ask before taking a port that a service has from a label.
    /// Without a terminal, the command refuses that unless you pass this option
    #[arg(long)]
    pub(crate) force: bool,
}

impl EndpointOptions {
    /// Returns whether the container is a service backend.
    pub(crate) fn is_backend(&self) -> bool {
        self.service.is_some() || self.label.iter().any(|(key, _)| key == SERVICE_LABEL)
    }

    /// Returns the first supplied flag that requires a network.
    pub(crate) fn first_network_flag(&self) -> Option<&'static str> {
        let given = [
            ("--alias", !self.alias.is_empty()),
            ("--ip", self.ip.is_some()),
            ("--ip6", self.ip6.is_some()),
            ("--mac", self.mac.is_some()),
            ("--service", self.service.is_some()),
            ("--publish", !self.publish.is_empty()),
            ("--label", !self.label.is_empty()),
        ];
        given.into_iter().find(|(_, is_given)| *is_given).map(|(option, _)| option)
    }

    pub(crate) fn into_request(
        self,
        network: String,
        sandbox: Sandbox,
        ifname: Option<String>,
        gateway_priority: i32,
    ) -> anyhow::Result<types::Attach> {
        if let Some(why) = weft_dns::why_never_asked(self.name.as_str()) {
            anyhow::bail!("invalid --name {}: {why}; choose another name", self.name);
        }

        let v4 = self.ip.map(IpAddr::V4);
        let v6 = self.ip6.map(IpAddr::V6);
        Ok(types::Attach {
            network,
            name: self.name,
            sandbox,
            aliases: self.alias,
            addresses: v4.into_iter().chain(v6).collect(),
            mac: self.mac,
            ifname,
            default_route: true,
            gateway_priority,
            service: self.service,
            labels: unique("--label", self.label)?,
            ports: self.publish.into_iter().flatten().collect(),
        })
    }
}

impl Attach {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let sandbox = match self.target {
            Target::Sandbox(sandbox) => sandbox,
            Target::Container(name) => match container::find(agent, &name).await?.reference {
                // With `Sandbox::Engine`, weft leaves it to the container engine to move the new
                // interface into the namespace. The engine has not requested this interface, so
                // attach by path, which makes weft move it.
                Sandbox::Engine(path) => Sandbox::Path(path),
                reference => reference,
            },
        };

        let force = self.endpoint.force;
        let body =
            self.endpoint.into_request(self.network, sandbox, self.ifname, self.gw_priority)?;
        consent::for_attaching(agent, force, &body).await?;
        let attached = agent.attach(&body).await?;
        show(&attached, out)
    }
}

pub(crate) fn show(attached: &Attached, out: &mut Output<'_>) -> anyhow::Result<()> {
    let endpoint = &attached.endpoint;
    let line = format!(
        "{} {} on {}: {} {}",
        endpoint.id.short(),
        endpoint.name,
        endpoint.network,
        endpoint.ifname.as_deref().unwrap_or("-"),
        output::list(&endpoint.addresses),
    );
    Ok(out.show_line(attached, line)?)
}

fn parse_target(text: &str) -> Result<Target, String> {
    if text.starts_with('/') {
        return Ok(Target::Sandbox(Sandbox::Path(PathBuf::from(text))));
    }
    if let Some(name) = container::parse(text) {
        return Ok(Target::Container(name?));
    }
    match text.parse() {
        Ok(pid) if pid > 0 => Ok(Target::Sandbox(Sandbox::Pid(pid))),
        _ => {
            Err("expected a process ID, an absolute path such as /run/netns/box, or container:NAME"
                .into())
        }
    }
}
