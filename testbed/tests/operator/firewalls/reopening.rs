//! `--open-firewall` with a firewall that loses its added rules at a reboot.

use std::time::Duration;

use anyhow::ensure;
use weft_testbed::{Host, Lab, Stop, eventually, holds_for};

use super::{products::NFTABLES, scene::TIMEOUT};

#[test]
fn starting_agent_opens_only_ports_that_are_closed_by_default() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let host = lab.host(2);
    NFTABLES.start(host)?;
    host.weft("up --open-firewall")?.ok()?;
    eventually(TIMEOUT, "h1 is stored", || host.sh("grep 10.99.0.11 /var/lib/weft/peers.json"))?;

    for (rule, expected) in [
        ("iif lo accept", "{ 4789, 6790-6794 }"),
        ("ip saddr 198.51.100.7 accept", "{ 4789, 6790-6794 }"),
        ("udp dport 4789 drop", "6790-6794"),
        ("ip saddr 10.99.0.11 udp dport 4789 accept", "6790-6794"),
        ("ip saddr 10.99.0.0/24 accept", ""),
    ] {
        restart_with(host, rule)?;
        opens(host, expected)?;
    }
    ensure!(host.sh("wc -l </etc/weft/firewall-undo")?.trim() == "1");

    host.sh("rm /var/lib/weft/open-firewall")?;
    restart_with(host, "iif lo accept")?;
    opens(host, "")?;
    lab.finish();
    Ok(())
}

#[test]
fn port_of_an_overlay_that_starts_later_stays_closed() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    NFTABLES.start(host)?;
    host.sh("ip link add other0 type vxlan id 5000 dstport 4789")?;
    host.weft("up --open-firewall")?.ok()?;

    host.sh("ip link del other0")?;
    restart_with(host, "iif lo accept")?;

    opens(host, "6790-6794")?;
    lab.finish();
    Ok(())
}

/// Restarts the agent with `rule` alone in the input chain.
fn restart_with(host: &Host, rule: &str) -> anyhow::Result<()> {
    host.stop_agent(Stop::Gracefully)?;
    host.sh(&format!("nft flush chain inet filter input; nft add rule inet filter input {rule}"))?;
    host.start_agent()
}

/// Checks that the agent adds a rule for these `ports`, or none if they are empty.
fn opens(host: &Host, ports: &str) -> anyhow::Result<()> {
    let check = || {
        let opened = host.sh(r#"nft list chain inet filter input |
               sed -n 's/.*udp dport \(.*\) accept comment "weft ports"/\1/p'"#)?;
        let braces = ['{', '}', ' ', '\n'];
        ensure!(opened.trim_matches(braces) == ports.trim_matches(braces), "it opened {opened}");
        Ok(())
    };
    eventually(TIMEOUT, "the agent opens the ports", check)?;
    holds_for(Duration::from_secs(2), "the agent opens no more", check)
}
