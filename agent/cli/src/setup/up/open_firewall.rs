//! Opens the cluster ports in the host's firewall.

use std::{io::Write, time::Duration};

use anyhow::Context as _;
use tokio::time::{self, Instant};
use weft_api::types::{MemberState, NodeStatus};
use weft_host::{
    checks::firewall::{ClusterPorts, blocking_vxlan_from, list, other_overlay},
    config::Config,
    open_ports,
};
use weft_vxlan::{PortDenial, PortFilter};

use crate::Client;

/// The maximum time for a new agent to receive the records of the other hosts.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens the cluster ports with the commands that `weft check` prints.
/// Fails if a port is still closed afterwards. Leaves out a VXLAN port that another
/// overlay shares, for which [`print_member_rules`] gives advice.
pub(super) fn open(config: &Config, out: &mut impl Write) -> anyhow::Result<()> {
    let ports = ClusterPorts::of(config);
    let blocking = || -> anyhow::Result<Vec<PortFilter>> {
        let firewalls = ports.firewalls(config).context("cannot check the host's firewall")?;
        let filters = firewalls.filters.into_iter().map(|(filter, _)| filter);
        Ok(filters.filter(|filter| !ports.closed(filter).is_empty()).collect())
    };

    for filter in blocking()? {
        for (command, undo) in &filter.commands {
            writeln!(out, "Running: {command}")?;
            open_ports::run(command, undo)?;
        }
        if !filter.persistent {
            writeln!(
                out,
                "Save the rules of {} to keep them after a reload. The agent adds them again whenever it starts.",
                filter.firewall
            )?;
        }
    }

    match blocking()?.first() {
        None => Ok(()),
        Some(filter) => anyhow::bail!(
            "cannot open UDP ports {}: a rule in {} denies them; remove that rule, or run \
             `weft check` for advice",
            list(&ports.closed(filter)),
            filter.firewall
        ),
    }
}

/// If another overlay shares the VXLAN port, prints the rules that this host still needs to admit
/// the other members there. The operator runs them, because weft does not maintain them as hosts
/// join and leave.
pub(crate) async fn print_member_rules(
    config: &Config,
    agent: &Client,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut blocked_peers = Vec::new();
    for peer in peers(agent).await? {
        for blocking in blocking_vxlan_from(config, peer.vtep.ip())? {
            blocked_peers.push((peer.name.clone(), blocking));
        }
    }

    // Once a rule admits one member, the port counts as open, although it may block another.
    let overlay = if blocked_peers.is_empty() {
        ClusterPorts::of(config).firewalls(config)?.other_overlay
    } else {
        other_overlay(config)?
    };
    let Some(overlay) = overlay else { return Ok(()) };

    let port = config.vxlan_port;
    writeln!(
        out,
        "Not opening UDP port {port} to every source, because that would expose {overlay}. Run \
         `weft up --open-firewall` on this host whenever another joins, to get a rule for it."
    )?;
    for (peer, (filter, denial)) in blocked_peers {
        let save = if filter.persistent { "" } else { ", then save the rules" };
        writeln!(out, "To admit plain networks from {peer}, run this{save}:")?;
        for command in admitting_commands(filter, denial) {
            writeln!(out, "  {command}")?;
        }
    }
    Ok(())
}

/// Returns the shell lines that open the ports of `filter`, even if an explicit rule denies them.
fn admitting_commands(filter: PortFilter, denial: Option<PortDenial>) -> Vec<String> {
    let mut commands: Vec<String> = filter.commands.into_iter().map(|(open, _)| open).collect();
    match denial {
        Some(PortDenial { command: Some(overriding) }) => commands = vec![overriding],
        Some(PortDenial { command: None }) => {
            commands.push(format!("# Also narrow the rule in {} that denies it.", filter.firewall));
        }
        None => {}
    }
    commands
}

/// Returns the other nodes. Waits a moment for their records, which a host that has just joined
/// lacks.
async fn peers(agent: &Client) -> anyhow::Result<Vec<NodeStatus>> {
    let deadline = Instant::now() + RECORDS_TIMEOUT;
    while Instant::now() < deadline
        && agent.members().await?.iter().any(|member| member.state == MemberState::Absent)
    {
        time::sleep(super::POLL_INTERVAL).await;
    }

    let mut nodes = agent.nodes().await?;
    nodes.retain(|node| !node.this);
    Ok(nodes)
}
