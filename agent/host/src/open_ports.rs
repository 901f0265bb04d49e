//! Opens the cluster ports for `--open-firewall`, and opens them again after a reboot.
//!
//! ufw and firewalld store their rules, but plain nftables and iptables lose them at a reboot. The
//! option therefore leaves a marker file, which lets a starting agent repeat its work.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write as _},
    net::IpAddr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, ensure};
use weft_storage::write_atomic;
use weft_vxlan::{PortDenial, PortFilter};

use crate::{
    checks::firewall::{ClusterPorts, evaluate, other_overlay},
    config::Config,
};

/// The commands that close the ports again, one per line. A purge runs them.
const UNDO: &str = "/etc/weft/firewall-undo";

/// Runs a `command` that opens ports, and records the command that reverts it.
pub fn run(command: &str, undo: &str) -> anyhow::Result<()> {
    let output = Command::new("sh").args(["-c", command]).output().context("cannot run sh")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{command}` failed: {}", stderr.trim());
    record(undo).with_context(|| format!("cannot write {UNDO}"))
}

/// Returns the file that lets the agent open the ports. If another overlay shares the VXLAN port,
/// the file names it, because that overlay may start after the agent.
pub fn marker(state_dir: &Path) -> PathBuf {
    state_dir.join("open-firewall")
}

/// Writes the [`marker`].
pub fn keep_open(config: &Config) -> anyhow::Result<()> {
    let overlay = other_overlay(config)?.unwrap_or_default();
    Ok(write_atomic(&marker(&config.state_dir), overlay.as_bytes())?)
}

/// If the [`marker`] exists, opens each port that is closed to all `members` by default. Leaves a
/// port alone if a rule denies it or admits some of them, or if another overlay shares it.
pub fn reopen(config: &Config, members: &[IpAddr]) -> anyhow::Result<()> {
    let marker = marker(&config.state_dir);
    let shares_vxlan_port = match fs::read(&marker) {
        Ok(overlay) => !overlay.is_empty(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error).context(format!("cannot read {}", marker.display())),
    };

    for (filter, _) in ClusterPorts::of(config).firewalls(config)?.filters {
        // A firewall that stores its rules has lost them only if the operator removed them.
        if filter.persistent {
            continue;
        }

        let mut ports = BTreeSet::new();
        for &port in &filter.closed {
            let is_shared = shares_vxlan_port && port == config.vxlan_port && !filter.outbound;
            if !is_shared && is_closed_by_default(config, &filter, port, members)? {
                ports.insert(port);
            }
        }

        let Some((narrowed, _)) = evaluate_chain(config, &filter, &ports, None)? else { continue };
        for (command, undo) in &narrowed.commands {
            run(command, undo)?;
            tracing::info!(command, "opened the cluster ports again");
        }
    }
    Ok(())
}

/// Returns whether only the default verdict of `chain` keeps all `members` from `port`.
fn is_closed_by_default(
    config: &Config,
    chain: &PortFilter,
    port: u16,
    members: &[IpAddr],
) -> anyhow::Result<bool> {
    let ports = BTreeSet::from([port]);
    let Some((_, None)) = evaluate_chain(config, chain, &ports, None)? else { return Ok(false) };
    if !chain.uncertain.contains(&port) {
        return Ok(true);
    }

    // A rule admits some sources. It may be meant for the cluster, unless it misses every member.
    for &member in members {
        let found = evaluate_chain(config, chain, &ports, Some(member))?;
        let is_closed =
            found.is_some_and(|(filter, _)| filter.closed == ports && filter.uncertain.is_empty());
        if !is_closed {
            return Ok(false);
        }
    }
    Ok(!members.is_empty())
}

/// Evaluates the firewall chain of an earlier result again, for `ports` from `peer`.
fn evaluate_chain(
    config: &Config,
    chain: &PortFilter,
    ports: &BTreeSet<u16>,
    peer: Option<IpAddr>,
) -> anyhow::Result<Option<(PortFilter, Option<PortDenial>)>> {
    let filters = evaluate(config, ports, peer)?;
    Ok(filters.into_iter().find(|(filter, _)| filter.firewall == chain.firewall))
}

/// Adds `undo` to the commands of a purge, unless an earlier boot has done so.
fn record(undo: &str) -> io::Result<()> {
    Path::new(UNDO).parent().map_or(Ok(()), fs::create_dir_all)?;
    let mut file = fs::OpenOptions::new().create(true).read(true).append(true).open(UNDO)?;
    if io::read_to_string(&file)?.lines().any(|line| line == undo) {
        return Ok(());
    }
    writeln!(file, "{undo}")
}
