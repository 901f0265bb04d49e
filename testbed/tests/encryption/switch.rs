//! Checks the default on hosts with public addresses, and follows weft's advice until no traffic is
//! readable.

use std::{fs, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Flow, Host, Lab, Pair, Stop, eventually, transfer};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn new_network_is_encrypted_and_never_falls_back() -> anyhow::Result<()> {
    let lab = Lab::public_cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    let file = lab.dir().join("weft.toml");
    fs::write(&file, "[network.file]\n")?;
    let apply = format!("apply -f {}", file.display());

    two.sh("nft 'add table inet provider
        add chain inet provider in { type filter hook input priority 0; }
        add rule inet provider in udp dport 6791-6794 drop'")?;
    one.weft("network create app")?.refused(1, &["6791", "--encrypted=false"])?;
    one.weft(&apply)?.refused(1, &["6791", "`encrypted = false`", "nothing was changed"])?;
    one.weft("network create open --encrypted=false")?.ok()?;
    ensure!(one.weft("export")?.ok()?.contains("encrypted = false"));

    two.sh("nft delete table inet provider")?;
    one.weft(&apply)?.ok()?;
    // This MTU fits a plain network, and must keep working with the overhead of encryption.
    one.weft("network create app -o mtu=1450")?.ok()?;
    ensure!(is_encrypted(one, "app")? && is_encrypted(one, "file")? && !is_encrypted(one, "open")?);
    let pair = Pair::attach(&lab, "app", "web")?;
    transfer(&pair.two, &pair.one, pair.near, 1_000_000)?;
    one.weft("network update app --encrypted=false")?.refused(1, &["cannot be turned off"])?;
    lab.finish();
    Ok(())
}

#[test]
fn first_public_member_joins_only_after_a_choice() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let (one, two) = (lab.host(1), lab.host(2));
    one.weft(&format!("init --name h1 --advertise {}", one.address()))?.ok()?;
    one.start_agent()?;
    one.weft("network create app")?.ok()?;
    ensure!(!is_encrypted(one, "app")?);

    // h2 reaches h1 from its private address, but would advertise that of its default route.
    one.sh("ip route add 203.0.113.0/24 dev eth0")?;
    two.sh("ip address add 203.0.113.2/24 dev eth0
        ip route replace default via 203.0.113.254 src 203.0.113.2")?;
    let join = format!("join {} --name h2", one.weft("token create")?.ok()?);
    let refusal = two.weft(&join)?.refused(1, &["203.0.113.2", "update app --encrypted`"])?;

    one.sh(refusal.split('`').nth(3).context("the refusal has no second remedy")?)?;
    eventually(TIMEOUT, "h2 joins", || two.weft(&join)?.ok())?;
    ensure!(!is_encrypted(one, "app")?);
    lab.finish();
    Ok(())
}

#[test]
fn warning_leads_to_encryption_that_keeps_connections() -> anyhow::Result<()> {
    // A private cluster creates plain networks, and later moves to public addresses.
    let lab = Lab::cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    lab.create_network("app --ipv6")?;
    lab.create_network("trusted")?;
    one.sh("ip address add 203.0.113.1/24 dev eth0")?;
    two.sh("ip address add 203.0.113.2/24 dev eth0")?;
    for (host, other, address) in [(one, two, "203.0.113.1"), (two, one, "203.0.113.2")] {
        host.stop_agent(Stop::Gracefully)?;
        host.configure(&format!("advertise = \"{address}\"\n"))?;
        host.start_agent()?;
        eventually(TIMEOUT, "the other host has the new address", || {
            ensure!(other.weft("nodes")?.ok()?.contains(address));
            Ok(())
        })?;
    }
    lab.wait_all_alive(TIMEOUT)?;

    let _trusted = Pair::attach(&lab, "trusted", "db")?;
    two.sh(&remedy(two, "trusted", 3)?)?;
    let pair = Pair::attach(&lab, "app", "web")?;
    let flow = Flow::start(&pair.one, &pair.two, pair.far, Duration::from_millis(20))?;
    let links = || one.sh("ip -o link show type veth | wc -l")?.parse::<u32>().context("no count");
    let links_before = links()?;

    let declined = one.weft_on_terminal("network update app --encrypted", "n")?.to_string();
    ensure!(declined.contains("was not encrypted"), "{declined}");
    let file = lab.dir().join("weft.toml");
    fs::write(&file, "[network.app]\nencrypted = true\n")?;
    one.weft(&format!("apply -f {}", file.display()))?.refused(1, &["update app --encrypted"])?;
    two.sh(&remedy(two, "app", 1)?)?;

    transfer(&pair.two, &pair.one, pair.near, 1_000_000)?;
    let summary = flow.stop()?;
    ensure!(summary.received_blocks == summary.sent_blocks, "{summary:?}");
    ensure!(links()? == links_before - 1, "the transit link is left");
    for host in [one, two] {
        let status = host.weft_json("status --wait 60s")?;
        ensure!(status["findings"].as_array().is_some_and(Vec::is_empty), "{status}");
        ensure!(status["encryption"]["networks"][0]["opened_packets"].as_u64() > Some(0));
    }
    lab.finish();
    Ok(())
}

fn is_encrypted(host: &Host, network: &str) -> anyhow::Result<bool> {
    Ok(host.weft_json(&format!("network inspect {network}"))?[0]["Weft"]["encrypted"] == true)
}

/// Waits for the warning about `network`, and returns the part of its remedy with this `index`,
/// when split at the backticks.
fn remedy(host: &Host, network: &str, index: usize) -> anyhow::Result<String> {
    eventually(TIMEOUT, "the status warns of clear text", || {
        let findings = host.findings("clear-text")?;
        let subject = format!("network {network}");
        let finding = findings.iter().find(|finding| finding["subject"] == subject);
        let remedy =
            finding.and_then(|finding| finding["remedy"].as_str()).context("no warning")?;
        remedy.split('`').nth(index).map(str::to_owned).context("the remedy has no such command")
    })
}
