//! Checks that the host's firewalls admit the cluster's UDP ports.

use std::{collections::BTreeSet, net::IpAddr};

use tokio::task::spawn_blocking;
use weft_api::types::Outcome;
use weft_vxlan::{Namespace, PortDenial, PortFilter, Underlay, foreign_vxlan_device};

use super::{Cause, Steps};
use crate::{
    advertise::AdvertiseOption,
    config::{AGENT_PORT, Config},
    container::docker_config::DockerConfig,
    underlay_address,
};

/// The UDP ports on which this host exchanges packets with other hosts.
#[derive(Clone)]
pub struct ClusterPorts {
    agent: u16,
    pub(super) used: BTreeSet<u16>,
    /// The ports to open. These include the encryption ports that a host with more CPUs would use.
    reserved: BTreeSet<u16>,
}

/// The largest default number of queues for encrypted traffic.
const MAX_DEFAULT_QUEUES: u8 = 4;
/// The default UDP port of Swarm's overlay networks.
const SWARM_PORT: u16 = 4789;

/// A firewall chain, with the explicit rule that denies its closed ports if there is one.
type Blocking = (PortFilter, Option<PortDenial>);

/// The host's firewalls, with the commands that open the cluster ports to any source.
pub struct Firewalls {
    pub filters: Vec<Blocking>,
    /// The other overlay that receives on the VXLAN port, if a firewall protects that port. VXLAN
    /// has no authentication, so the inbound `filters` then leave the port out.
    pub other_overlay: Option<String>,
}

impl ClusterPorts {
    pub fn of(config: &Config) -> Self {
        let agent = agent_port(config);
        let with_queues = |queues: u8| {
            let mut ports = BTreeSet::from([agent, config.vxlan_port]);
            if config.encryption {
                ports.extend((config.sealed_port..=u16::MAX).take(queues.into()));
            }
            ports
        };

        let reserved = with_queues(config.sealed_queues.unwrap_or(MAX_DEFAULT_QUEUES));
        Self { agent, used: with_queues(config.queues()), reserved }
    }

    /// Evaluates the host's firewalls for these ports on the underlay interface.
    pub fn firewalls(&self, config: &Config) -> anyhow::Result<Firewalls> {
        let mut filters = evaluate(config, &self.reserved, None)?;
        let protects_vxlan = filters
            .iter()
            .any(|(filter, _)| !filter.outbound && filter.closed.contains(&config.vxlan_port));
        let other_overlay = if protects_vxlan { other_overlay(config)? } else { None };

        if other_overlay.is_some() {
            let mut unshared = self.reserved.clone();
            unshared.remove(&config.vxlan_port);
            let inbound = evaluate(config, &unshared, None)?;

            filters.retain(|(filter, _)| filter.outbound);
            filters.extend(inbound.into_iter().filter(|(filter, _)| !filter.outbound));
        }
        Ok(Firewalls { filters, other_overlay })
    }

    /// Returns the ports in use that `filter` does not admit.
    pub fn closed(&self, filter: &PortFilter) -> BTreeSet<u16> {
        &filter.closed & &self.used
    }
}

/// Evaluates the host's firewalls for `ports`, from `peer` or else from any source.
pub(crate) fn evaluate(
    config: &Config,
    ports: &BTreeSet<u16>,
    peer: Option<IpAddr>,
) -> anyhow::Result<Vec<Blocking>> {
    let host = Namespace::current()?;
    let vtep = underlay_address::current(config, &host)?.into();
    let ifname = Underlay::of(vtep, &[], &host)?.ifname;
    Ok(PortFilter::find(&host, vtep, &ifname, ports, config.vxlan_port, peer)?)
}

/// Names another overlay that receives on weft's VXLAN port. Swarm counts even without a device,
/// because it creates one whenever a task starts.
pub fn other_overlay(config: &Config) -> anyhow::Result<Option<String>> {
    if config.vxlan_port == SWARM_PORT {
        let is_in_swarm = DockerConfig::read().and_then(|docker| docker.is_in_swarm());
        if is_in_swarm.map_err(anyhow::Error::msg)? {
            return Ok(Some("Docker Swarm".to_owned()));
        }
    }

    let device = foreign_vxlan_device(&config.runtime_dir, config.vxlan_port)?;
    Ok(device.map(|name| format!("the VXLAN device {name}")))
}

/// Returns the firewalls that block VXLAN from `peer`, with commands that admit only that address.
pub fn blocking_vxlan_from(config: &Config, peer: IpAddr) -> anyhow::Result<Vec<Blocking>> {
    let mut filters = evaluate(config, &BTreeSet::from([config.vxlan_port]), Some(peer))?;
    filters.retain(|(filter, _)| !filter.closed.is_empty());
    Ok(filters)
}

/// Returns the agent's port: from `listen`, or else from the stored `--advertise`, or the default.
fn agent_port(config: &Config) -> u16 {
    if let Some(listen) = config.listen {
        return listen.port();
    }
    match AdvertiseOption::load(&config.state_dir) {
        Ok(Some(AdvertiseOption { port: Some(port), .. })) => port,
        _ => AGENT_PORT,
    }
}

/// Records a step for each firewall that filters the host's traffic. If one blocks a cluster port,
/// the step's remedy is the shell command that opens the port.
pub(super) fn check(steps: &mut Steps, config: &Config, ports: &ClusterPorts) {
    let Firewalls { filters, other_overlay } = match ports.firewalls(config) {
        Ok(firewalls) => firewalls,
        Err(error) => {
            return steps.unknown("firewall", format!("cannot read the firewall rules: {error:#}"));
        }
    };

    let mut ports = ports.clone();
    if let Some(overlay) = other_overlay {
        let port = config.vxlan_port;
        ports.used.remove(&port);
        let evidence = format!(
            "UDP port {port} may be closed to other hosts, and {overlay} uses it too; admit only \
             the cluster's hosts, with the rules that `weft up --open-firewall` prints"
        );
        steps.unknown("firewall", evidence);
    } else if filters.is_empty() {
        steps.passed("firewall", "no firewall on this host blocks the cluster's UDP ports");
    }

    for (filter, denial) in filters {
        check_filter(steps, &ports, &filter, denial);
    }
}

/// Records the step for one firewall in one direction. `denial` is set if an explicit rule, rather
/// than the firewall's default policy, closes the ports.
fn check_filter(
    steps: &mut Steps,
    ports: &ClusterPorts,
    filter: &PortFilter,
    denial: Option<PortDenial>,
) {
    let firewall = &filter.firewall;
    let direction = if filter.outbound { "outbound" } else { "inbound" };
    let closed = ports.closed(filter);
    if closed.is_empty() {
        let used = list(&ports.used);
        steps.passed("firewall", format!("{firewall} allows {direction} UDP ports {used}"));
        return;
    }

    // Fail only if the agent's port is certainly blocked. Each of the other ports serves either
    // plain or encrypted networks, so blocking it is harmless if the cluster has no network of that
    // kind.
    let blocks_agent = closed.contains(&ports.agent) && !filter.uncertain.contains(&ports.agent);
    let outcome = if blocks_agent { Outcome::Failed } else { Outcome::Unknown };

    let is_uncertain = closed.is_subset(&filter.uncertain);
    let verb = if is_uncertain { "may block" } else { "blocks" };
    let Remedy { advice, command } = Remedy::choose(filter, denial, is_uncertain);
    let save = if filter.persistent { "" } else { ", then save the rules" };

    let evidence =
        format!("{firewall} {verb} {direction} UDP ports {}; {advice}{save}", list(&closed));
    steps.note("firewall", outcome, evidence, command);
}

/// The instructions for opening blocked ports.
struct Remedy {
    advice: &'static str,
    /// The shell command that `advice` refers to.
    command: Option<String>,
}

impl Remedy {
    /// Chooses how to open the ports. The usual commands are not enough if a rule denies the ports,
    /// because that rule would match first.
    fn choose(filter: &PortFilter, denial: Option<PortDenial>, is_uncertain: bool) -> Self {
        let commands: Vec<_> = filter.commands.iter().map(|(open, _)| open.as_str()).collect();
        let open_command = commands.join(" && ");

        let Some(denial) = denial else {
            let advice = "run `weft up --open-firewall` or the command below";
            return Self { advice, command: Some(open_command) };
        };
        if is_uncertain {
            // The rule may apply only to some sources, so do not offer to override it for all.
            let advice = "accept all other hosts before the rule that denies them";
            return Self { advice, command: None };
        }

        match denial.command {
            Some(override_command) => Self {
                advice: "to override the rule that denies them for any source, run the command \
                         below",
                command: Some(override_command),
            },
            None => Self {
                advice: "remove the rule that denies them, and run the command below",
                command: Some(open_command),
            },
        }
    }
}

/// Returns the firewall on this host that certainly blocks the cluster's UDP `port`.
pub async fn blocking(config: Config, port: u16) -> Option<Cause> {
    let evaluation =
        spawn_blocking(move || evaluate(&config, &ClusterPorts::of(&config).reserved, None));
    let Ok(Ok(filters)) = evaluation.await else { return None };
    let (PortFilter { firewall, outbound, .. }, _) = filters
        .into_iter()
        .find(|(filter, _)| filter.closed.contains(&port) && !filter.uncertain.contains(&port))?;

    let direction = if outbound { "outbound" } else { "inbound" };
    Some(Cause {
        evidence: format!("{firewall} blocks {direction} UDP port {port}"),
        remedy:
            "remove the rule that denies the port, or run `weft up --open-firewall` if there is \
                 none"
                .into(),
    })
}

pub fn list(ports: &BTreeSet<u16>) -> String {
    ports.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
