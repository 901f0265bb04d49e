//! `weft network`: creates, lists and inspects networks.

mod settings;
mod metrics;

use std::net::IpAddr;

use anyhow::Context;
use clap::{Args, Subcommand, builder::BoolishValueParser};
use ipnet::IpNet;
use serde_json::json;
use weft_api::types::{CreateNetwork, NetworkState, NetworkStatus, NodeLiveness};
use weft_control::request::SettingLists;
use weft_host::checks::Cause;
use weft_host::container::{
    labels::{BINDING_OPTION, DOCKER_LABEL, NAME_LABEL},
    naming,
};
use weft_model::{DockerMode, Driver, InvalidName, Label, Subnet, parse};

pub(crate) use self::settings::set_docker_mode;
use weft_terminal::{
    findings::Changed,
    output::{self, Output},
};

use self::settings::{Settings, Update};
use super::{docker_note, encryption, host_access, network_rm};
use crate::{
    Client,
    common::{
        docker_format,
        parse::{invalid_option, parse_pair, unique},
    },
};

/// Manage networks
#[derive(Args, Debug)]
pub(crate) struct Network {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Create(Box<Create>),
    /// List cluster-wide, host-local and predefined networks
    #[command(after_help = "Examples:
  weft network ls")]
    Ls,
    /// Show details of one or more networks
    ///
    /// Prints JSON in the format of `docker network inspect`. As in Docker, `Containers` lists only
    /// the containers on this host. The `Weft` key holds weft's own status, including the endpoints
    /// on all hosts.
    #[command(after_help = "Examples:
  weft network inspect appnet
  weft network inspect --verbose appnet")]
    Inspect {
        /// Add Docker's `Peers` and `Services` fields, which cover all hosts
        #[arg(long, short)]
        verbose: bool,
        /// Network names or IDs
        #[arg(required = true, value_name = "NETWORK")]
        networks: Vec<String>,
    },
    Update(Update),
    /// Remove one or more networks
    ///
    /// Also deletes each network's services, published ports and policies. The command lists them,
    /// and asks for confirmation first if it runs on a terminal.
    #[command(after_help = "Examples:
  weft network rm --force appnet")]
    Rm {
        /// Network names or IDs
        #[arg(required = true, value_name = "NETWORK")]
        networks: Vec<String>,
        /// Detach all endpoints on all hosts first, and do not ask for confirmation
        #[arg(long, short)]
        force: bool,
    },
}

/// Create a network and print its ID
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft network create appnet --docker
  weft network create securenet --docker --encrypted
  weft network create dbnet --subnet 10.40.0.0/24 --gateway 10.40.0.254 --internal
  weft network create dual --subnet 10.41.0.0/24 --subnet fd00:41::/64
  weft network create -d bridge local --icc=false
  weft network create -d macvlan -o parent=eth0 --subnet 192.168.1.0/24 --gateway 192.168.1.1 lan")]
pub(crate) struct Create {
    /// Network name: letters, digits, hyphens, underscores and dots, starting with a letter or digit
    #[arg(value_parser = parse_name)]
    name: String,
    /// Network driver: overlay (spans all hosts), bridge (this host only) or macvlan (uses a parent
    /// interface of this host)
    #[arg(long, short, value_name = "DRIVER", value_parser = parse_driver, default_value = "overlay")]
    driver: Driver,
    /// Subnet in CIDR notation, at most one per address family (default: a free IPv4 /20, or a
    /// /24 for a host-local network or once half of the pool is used)
    #[arg(long, value_name = "CIDR")]
    subnet: Vec<Subnet>,
    /// Gateway address of a subnet (default: its first address)
    #[arg(long, value_name = "IP")]
    gateway: Vec<IpAddr>,
    /// Allocate dynamic addresses only from this part of a subnet
    #[arg(long, value_name = "CIDR")]
    ip_range: Vec<IpNet>,
    /// Reserve an address for a device outside weft
    #[arg(long, value_name = "NAME=IP", value_parser = parse_aux)]
    aux_address: Vec<(String, IpAddr)>,
    /// Add the network to Docker on every current and future host, with weft as the gateway for
    /// egress and published ports
    #[arg(long)]
    docker: bool,
    /// Block egress, external DNS resolution and published ports
    #[arg(long)]
    internal: bool,
    /// Encrypt traffic between hosts. --encrypted=false chooses clear text (default: true if a host has
    /// a public address)
    #[arg(long, value_name = "BOOL", default_missing_value = "true", num_args = 0..=1, require_equals = true, value_parser = BoolishValueParser::new())]
    encrypted: Option<bool>,
    /// Allocate an IPv6 subnet, unless --subnet specifies one
    #[arg(long)]
    ipv6: bool,
    /// Set a label on the network
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_pair)]
    label: Vec<(String, String)>,
    /// Allow connections between containers (default: true). With --icc=false, add exceptions with
    /// allow policies (see `weft policy allow`)
    #[arg(long, value_name = "BOOL", default_missing_value = "true", num_args = 0..=1, require_equals = true, value_parser = BoolishValueParser::new())]
    icc: Option<bool>,
    /// Set a driver option: mtu=BYTES, multicast, encrypted=BOOL, icc=BOOL or transient=BOOL. A
    /// transient network is deleted once it is unused and every container engine has removed it.
    /// macvlan also accepts parent=INTERFACE and macvlan_mode=bridge|private|vepa|passthru. --docker
    /// also accepts com.docker.network.bridge.host_binding_ipv4=IP
    #[arg(long, short, value_name = "KEY[=VALUE]", value_parser = parse_option)]
    opt: Vec<(String, String)>,
    #[command(flatten)]
    settings: Settings,
}

impl Network {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        match self.command {
            Command::Create(create) => create.run(Destination::Cluster, agent, out).await?,
            Command::Ls => list(agent, out).await?,
            Command::Inspect { networks, verbose } => {
                inspect(&networks, verbose, agent, out).await?
            }
            Command::Update(update) => update.run(agent, out).await?,
            Command::Rm { networks, force } => {
                let remove = async |name: &String| network_rm::remove(agent, name, force).await;
                out.remove_each(&networks, remove).await?;
            }
        }
        Ok(())
    }
}

async fn list(agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
    let networks = agent.networks().await?;

    let mut objects: Vec<_> = networks.iter().map(|status| json!(status)).collect();
    let mut rows: Vec<_> = networks.iter().map(row).collect();
    for name in predefined(&networks) {
        objects.push(docker_format::predefined_status(name));
        rows.push(row_of_predefined(name));
    }

    out.show(&objects, |out| out.table(HEADINGS, rows))?;
    Ok(())
}

/// Prints the details of `networks`. The output is JSON regardless of `--format`, as in Docker.
async fn inspect(
    networks: &[String],
    verbose: bool,
    agent: &Client,
    out: &mut Output<'_>,
) -> anyhow::Result<()> {
    let nodes = agent.nodes().await?;

    let mut descriptions = Vec::new();
    for network in networks {
        descriptions.push(match agent.network(network).await {
            Ok(status) => docker_format::describe(&status, &nodes, verbose),
            Err(error) => match docker_format::predefined(network) {
                Some(description) if error.is_missing() => description,
                _ => return Err(error.into()),
            },
        });
    }

    out.json(&descriptions)?;
    Ok(())
}

/// The place in which a command creates a network.
pub(crate) enum Destination {
    Cluster,
    /// The cluster, and Docker on every host.
    Docker,
}

impl Create {
    pub(crate) async fn run(
        self,
        destination: Destination,
        agent: &Client,
        out: &mut Output<'_>,
    ) -> anyhow::Result<()> {
        // Run all checks and prompts before anything is created.
        let update = self.settings.request()?;
        self.settings.check_open_ports(agent, &self.name, false).await?;
        let has_metrics = self.has_metrics();
        let name = self.name.clone();
        let request = self.into_request()?;
        if has_metrics {
            metrics::check_new_network(agent, &request).await?;
        }
        encryption::check_default(agent, &[&request], "--encrypted=false").await?;

        let mut created = match destination {
            Destination::Cluster => agent.create_network(&request).await?,
            Destination::Docker => agent.create_docker_network(&request).await?,
        };

        // The request that creates a network has no settings, so apply them separately.
        let id = created.network.id;
        let incomplete =
            || format!("network {} was created, but its settings were not applied", request.name);
        if let Some(update) = update {
            created = agent.update_network(id, &update).await.with_context(incomplete)?;
        }
        if has_metrics {
            agent.set_metrics(&id.to_string(), true).await.with_context(incomplete)?;
            created.metrics = true;
        }

        let network = &created.network;
        host_access::warn_if_isolated(network);
        recommend_ipv6(agent, network).await;

        out.show_line(&created, id)?;
        if network.labels.contains_key(DOCKER_LABEL) {
            Changed::default().network(&network.name).warn_of_findings(agent).await;
        } else if matches!(destination, Destination::Cluster) {
            docker_note::print(&name, network.driver);
        }
        Ok(())
    }

    pub(crate) fn has_metrics(&self) -> bool {
        self.settings.metrics
    }

    /// Returns the request that creates the network, and the settings to apply once it exists.
    pub(crate) fn into_declaration(self) -> anyhow::Result<(CreateNetwork, SettingLists)> {
        let settings = self.settings.checked()?;
        Ok((self.into_request()?, settings))
    }

    fn into_request(self) -> anyhow::Result<CreateNetwork> {
        let icc = self.icc.map(|icc| ("icc".to_owned(), icc.to_string()));
        let clear_text =
            (self.encrypted == Some(false)).then(|| ("encrypted".to_owned(), "false".to_owned()));
        let mut request = CreateNetwork {
            name: Label::standing_for(&self.name),
            driver: self.driver,
            subnets: self.subnet,
            gateways: self.gateway,
            ip_ranges: self.ip_range,
            aux_addresses: unique("--aux-address", self.aux_address)?,
            internal: self.internal,
            encrypted: self.encrypted == Some(true),
            ipv6: self.ipv6,
            labels: unique("--label", self.label)?,
            options: unique("--opt", self.opt.into_iter().chain(icc).chain(clear_text).collect())?,
            host_access: false,
        };

        if self.name.contains('.') {
            request.labels.insert(NAME_LABEL.into(), self.name);
        }
        if self.docker {
            mark_for_docker(&mut request)?;
        }
        Ok(request)
    }
}

/// Warns if `network` cannot reach the Internet because every host that can use it has only IPv6.
async fn recommend_ipv6(agent: &Client, network: &weft_model::Network) {
    let is_local = network.driver.is_local();
    let hosts = if is_local { "this host" } else { "every host" };
    let Some(Cause { evidence, remedy }) = Cause::ipv6_only(hosts, network) else { return };

    let mut nodes = agent.nodes().await.unwrap_or_default();
    if is_local {
        nodes.retain(|node| node.this);
    } else {
        nodes.retain(|node| node.this || node.state != NodeLiveness::Left);
    }
    if !nodes.is_empty() && nodes.iter().all(|node| node.ipv6_only) {
        output::warn(format_args!("{evidence}; {remedy}"));
    }
}

/// Adds the labels that make every agent create the network in Docker.
fn mark_for_docker(request: &mut CreateNetwork) -> anyhow::Result<()> {
    let driver = request.driver;
    if driver.is_local() {
        let problem = format!(
            " needs the overlay driver, because a {driver} network is local to one host; run \
             `docker network create -d {driver}` instead"
        );
        return Err(invalid_option("--docker", problem));
    }

    DockerMode::full(request.internal).mark(&mut request.labels);
    if let Some(text) = request.options.remove(BINDING_OPTION) {
        let invalid = |problem| invalid_option("--opt", format!(" {BINDING_OPTION}{problem}"));
        anyhow::ensure!(!request.internal, invalid(" cannot be used with --internal".to_owned()));
        let address = parse::address(&text);
        let address = address.map_err(|why| invalid(format!(": {why}")))?;
        request.labels.insert(DockerMode::BINDING_LABEL.into(), address.to_string());
    }
    Ok(())
}

const HEADINGS: [&str; 9] =
    ["NETWORK", "NAME", "DRIVER", "SCOPE", "VNI", "SUBNET", "ENCRYPTED", "ENDPOINTS", "STATE"];

/// Returns the predefined networks missing from `networks`. The agent creates `bridge` on first
/// use.
fn predefined(networks: &[NetworkStatus]) -> impl Iterator<Item = &'static str> {
    let exists = |name: &str| networks.iter().any(|status| status.network.name.as_str() == name);
    ["bridge", "host", "none"].into_iter().filter(move |name| !exists(name))
}

fn row_of_predefined(name: &str) -> [String; 9] {
    ["-", name, name, "local", "-", "-", "no", "-", "ready"].map(String::from)
}

fn row(status: &NetworkStatus) -> [String; 9] {
    let network = &status.network;
    [
        network.id.short(),
        network.name.to_string(),
        network.driver.to_string(),
        network.driver.scope().into(),
        match network.driver {
            Driver::Overlay => network.vni.to_string(),
            Driver::Bridge | Driver::Macvlan => "-".into(),
        },
        output::list(network.pools.iter().map(|pool| pool.subnet)),
        if network.encrypted { "yes" } else { "no" }.into(),
        status.endpoints.len().to_string(),
        match status.state {
            NetworkState::Ready => "ready",
            NetworkState::Conflict => "conflict",
        }
        .into(),
    ]
}

fn parse_driver(name: &str) -> Result<Driver, String> {
    match parse::trim(name).to_ascii_lowercase().as_str() {
        "overlay" => Ok(Driver::Overlay),
        "bridge" => Ok(Driver::Bridge),
        "macvlan" => Ok(Driver::Macvlan),
        "host" | "none" | "null" => {
            Err("this network is predefined and cannot be created; pass `--network host` or \
             `--network none` to `weft run`"
                .into())
        }
        "ipvlan" => Err("ipvlan is not supported: expected overlay, bridge or macvlan".into()),
        _ => Err("expected overlay, bridge or macvlan".into()),
    }
}

fn parse_name(text: &str) -> Result<String, InvalidName> {
    naming::network_name(text).map(|_| parse::trim(text).to_owned())
}

/// Parses a driver option. As in Docker, a boolean option without a value is enabled (`-o
/// encrypted`).
fn parse_option(text: &str) -> Result<(String, String), String> {
    match text {
        "encrypted" | "multicast" | "icc" | "transient" => Ok((text.into(), String::new())),
        _ => parse_pair(text),
    }
}

fn parse_aux(text: &str) -> Result<(String, IpAddr), String> {
    let (name, ip) = parse_pair(text).map_err(|_| "expected NAME=IP, such as router=10.0.0.5")?;
    Ok((name, parse::address(&ip)?))
}
