//! Checks that the host's firewalls admit the cluster's UDP ports.

use std::collections::BTreeSet;

use tokio::task::spawn_blocking;
use weft_api::types::Outcome;
use weft_model::CollectTree as _;
use weft_vxlan::{Namespace, PortDenial, PortFilter, Underlay};

use super::{Cause, Steps};
use crate::{
    advertise::AdvertiseOption,
    config::{AGENT_PORT, AgentConfig},
    underlay_address,
};

/// The UDP ports on which this host exchanges packets with other hosts.
pub struct ClusterPorts {
    agent: u16,
    pub(super) used: BTreeSet<u16>,
    /// The ports to open. These include the encryption ports that a host with more CPUs would use.
    reserved: BTreeSet<u16>,
}

/// The largest default number of queues for encrypted traffic.
const MAX_DEFAULT_QUEUES: u8 = 4;

impl ClusterPorts {
    pub fn of(config: &AgentConfig) -> Self {
        let listen = config.listen.map(|listen| listen.port());
        let advertised = || AdvertiseOption::load(&config.state_dir).ok()??.port;
        let agent = listen.or_else(advertised).unwrap_or(AGENT_PORT);
        let with_queues = |queues: u8| {
            let sealed = (config.sealed_port..=u16::MAX).take(queues.into());
            sealed.filter(|_| config.encryption).chain([agent, config.vxlan_port]).collect_tree()
        };
        let reserved = with_queues(config.sealed_queues.unwrap_or(MAX_DEFAULT_QUEUES));
        Self { agent, used: with_queues(config.queues()), reserved }
    }

    /// Evaluates the host's firewalls for these ports on the underlay interface.
    pub fn filters(&self, config: &AgentConfig) -> anyhow::Result<Vec<PortFilter>> {
        Ok(self.filters_with_denials(config)?.into_iter().map(|(filter, _)| filter).collect())
    }

    fn filters_with_denials(
        &self,
        config: &AgentConfig,
    ) -> anyhow::Result<Vec<(PortFilter, Option<PortDenial>)>> {
        let host = Namespace::current()?;
        let vtep = underlay_address::current(config, &host)?.into();
        let ifname = Underlay::of(vtep, &[], &host)?.ifname;
        Ok(PortFilter::find_with_denials(&host, vtep, &ifname, &self.reserved)?)
    }

    /// Returns the ports in use that `filter` does not admit.
    pub fn closed(&self, filter: &PortFilter) -> BTreeSet<u16> {
        &filter.closed & &self.used
    }
}

/// Names each firewall that filters the host's traffic. If it blocks a cluster port, the remedy is
/// the shell command that opens it.
pub(super) fn check(steps: &mut Steps, config: &AgentConfig, ports: &ClusterPorts) {
    let filters = match ports.filters_with_denials(config) {
        Ok(filters) => filters,
        Err(error) => {
            return steps.unknown("firewall", format!("cannot read the firewall rules: {error:#}"));
        }
    };
    if filters.is_empty() {
        steps.passed("firewall", "no firewall on this host blocks the cluster's UDP ports");
    }

    for (filter, denial) in filters {
        let firewall = &filter.firewall;
        let closed = ports.closed(&filter);
        let direction = if filter.outbound { "outbound" } else { "inbound" };
        if closed.is_empty() {
            let used = list(&ports.used);
            steps.passed("firewall", format!("{firewall} allows {direction} UDP ports {used}"));
            continue;
        }

        // Fail only for the agent's port, because a cluster can do without plain or encrypted
        // networks.
        let is_fatal = closed.contains(&ports.agent) && !filter.uncertain.contains(&ports.agent);
        let outcome = if is_fatal { Outcome::Failed } else { Outcome::Unknown };
        let is_uncertain = closed.is_subset(&filter.uncertain);
        let verb = if is_uncertain { "may block" } else { "blocks" };

        let save = if filter.persistent { "" } else { ", then save the rules" };
        let commands: Vec<_> = filter.commands.iter().map(|(open, _)| open.as_str()).collect();
        let open_command = Some(commands.join(" && "));
        let (advice, command) = match denial.map(|denial| denial.command) {
            None => ("run `weft up --open-firewall` or the command below", open_command),
            Some(_) if is_uncertain => {
                ("accept all other hosts before the rule that denies them", None)
            }
            Some(None) => {
                ("remove the rule that denies them, and run the command below", open_command)
            }
            Some(command) => (
                "to override the rule that denies them for any source, run the command below",
                command,
            ),
        };

        let evidence =
            format!("{firewall} {verb} {direction} UDP ports {}; {advice}{save}", list(&closed));
        steps.note("firewall", outcome, evidence, command);
    }
}

/// Returns the firewall on this host that certainly blocks the cluster's UDP `port`.
pub async fn blocking(config: AgentConfig, port: u16) -> Option<Cause> {
    let filters = spawn_blocking(move || ClusterPorts::of(&config).filters(&config));
    let mut filters = filters.await.ok()?.ok()?.into_iter();
    let PortFilter { firewall, outbound, .. } = filters
        .find(|filter| filter.closed.contains(&port) && !filter.uncertain.contains(&port))?;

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
