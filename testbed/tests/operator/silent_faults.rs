//! Faults of the network card, the host's firewall and its routing, with the suggested remedies.

use std::{
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{By, Echo, Host, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn checksum_offload_fault_is_found_and_remedied() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    lab.create_network("app")?;
    let (client, web) = (one.container("client")?, two.container("web")?);
    client.attach("app", "")?;
    web.attach("app", "")?;
    eventually(TIMEOUT, "the path works", || step(one, "ping h2", "vxlan", "has worked"))?;

    // The switch stands in for a card that never completes the checksum, which then still holds
    // the sum of the pseudo-header. Only the resets of h2 are affected.
    let words = [probe_address(one)?, probe_address(two)?].map(|ip| ip.segments());
    let (protocol, length) = (6, 20);
    let sum = words.as_flattened().iter().map(|word| u32::from(*word)).sum::<u32>();
    let partial = (sum + protocol + length - 1) % 0xffff + 1;
    lab.underlay_sh(&format!(
        "nft 'table bridge card {{ chain forward {{ type filter hook forward priority 0; \
         ip saddr {} udp dport 4789 @th,288,8 6 @th,688,16 {partial} drop; }}; }}'",
        two.address()
    ))?;
    let found = step(one, "ping h2", "vxlan", "TCP packets are lost")?;
    ensure!(found["outcome"] == "failed", "{found}");

    // Probes need no agent on the other host.
    two.stop_agent(Stop::Killed)?;
    step(two, "check", "ports", "are free")?;
    let agent = step(one, "ping h2", "agent", "")?.to_string();
    ensure!(agent.contains("port 6790") && !agent.contains("was stopped"), "{agent}");
    let finding = eventually(TIMEOUT, "the fault is reported", || {
        one.finding("vxlan-offload", &["node h2", "ethtool -K eth0"])
    })?;
    let series = r#"weft_vxlan_path_works{peer="h2"} 0"#;
    ensure!(one.metrics()?.text().contains(series), "the metrics lack {series}");
    two.sh(command(&finding)?)?;
    eventually(TIMEOUT, "the finding clears", || has_none(one, "vxlan-offload"))?;
    lab.finish();
    Ok(())
}

#[test]
fn host_rules_are_named_and_remedied() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    lab.create_network("app")?;
    let (client, web) = (one.container("client")?, two.container("web")?);
    client.attach("app", "")?;
    web.attach("app", "")?;
    let _server = Echo::start(&web, 80)?;
    two.weft("publish web 80 --port 8080")?.ok()?;
    let (inside, published) = (client.namespace()?, SocketAddr::new(two.address(), 8080));
    let works = || eventually(TIMEOUT, "the port responds", || By::Tcp.ask(&inside, published));
    works()?;
    let trace = format!("trace client {published}");

    let chain = "nft 'table inet fw { chain c { type filter hook forward priority 0; }; }'";
    for (host, rule, subject) in [
        (one, "iifname 'wfu*' ct state new reject", "egress"),
        (two, "ct status dnat reject", "port 8080/tcp"),
    ] {
        host.sh(&format!("{chain}; nft add rule inet fw c {rule}"))?;
        let finding = eventually(TIMEOUT, "the rule is reported", || {
            host.finding("host-firewall", &["chain c in nftables table inet fw"])
        })?;
        ensure!(finding["subject"] == subject, "{finding}");
        step(one, &trace, "firewall", "inet fw")?;
        host.sh(command(&finding)?)?;
        eventually(TIMEOUT, "the finding clears", || has_none(host, "host-firewall"))?;
        works()?;
    }

    // A ban is deliberate. It raises no finding, and the trace shows how far the packet gets.
    one.sh(&format!("nft add rule inet fw c ip daddr {} drop", two.address()))?;
    step(one, &trace, "probe", "request was last seen entering the host on wfu")?;
    has_none(one, "host-firewall")?;
    one.sh("nft delete table inet fw")?;

    let vpn = "ip link add vpn0 up type veth peer name vpn1; ip link set vpn1 up
               ip route add default dev vpn0 table 52";
    two.sh(&format!("{vpn}; ip rule add priority 5270 from 10.119.0.0/16 lookup 52"))?;
    two.sh(command(&step(one, &trace, "routing", "replies of published port 8080/tcp")?)?)?;
    works()?;

    one.sh(&format!("{vpn}; ip rule add priority 5270 ipproto udp dport 4789 lookup 52"))?;
    let finding = eventually(TIMEOUT, "the routing rule is reported", || {
        one.finding("vxlan-unreachable", &["through vpn0 (table 52) instead of eth0"])
    })?;
    step(one, "ping h2", "vxlan", "through vpn0")?;
    one.sh(command(&finding)?)?;
    eventually(TIMEOUT, "the finding clears", || has_none(one, "vxlan-unreachable"))?;
    lab.finish();
    Ok(())
}

/// Runs a diagnostic command, and returns its step `part` whose evidence contains `text`.
fn step(host: &Host, command: &str, part: &str, text: &str) -> anyhow::Result<Value> {
    let ran = host.weft(&format!("{command} --format json"))?;
    let steps: Vec<Value> = serde_json::from_str(&ran.stdout).context(ran.to_string())?;
    let wanted = |step: &Value| step["part"] == part && step["evidence"].to_string().contains(text);
    steps.into_iter().find(wanted).with_context(|| format!("no {part} step has `{text}`: {ran}"))
}

/// Returns the first command in the remedy of a finding or a step.
fn command(found: &Value) -> anyhow::Result<&str> {
    let command = found["remedy"].as_str().and_then(|remedy| remedy.split('`').nth(1));
    command.with_context(|| format!("the remedy has no command: {found}"))
}

fn has_none(host: &Host, id: &str) -> anyhow::Result<()> {
    let findings = host.findings(id)?;
    ensure!(findings.is_empty(), "{findings:?}");
    Ok(())
}

fn probe_address(host: &Host) -> anyhow::Result<Ipv6Addr> {
    let listed = host.sh("ip -n weft-776566742d70 -6 -brief address show br0 scope global")?;
    let address = listed.split([' ', '/']).find_map(|word| word.parse().ok());
    address.with_context(|| format!("the probe network has no address: {listed}"))
}
