//! Changes to the underlay while the cluster is running.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{Lab, eventually};

/// Timeout for the hosts to detect a change.
const TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn address_change_and_blocked_port_are_detected() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    let (mut pairs, mut far) = (Vec::new(), Vec::new());
    for (network, options) in [("app", ""), ("secret", " --encrypted")] {
        lab.create_network(&format!("{network}{options}"))?;
        let container = two.container(&format!("{network}2"))?;
        let address =
            container.attach(network, "")?.ips().next().context("the container has no address")?;
        let client = one.container(&format!("{network}1"))?;
        client.attach(network, "")?;
        client.reaches(&address.to_string(), TIMEOUT)?;
        pairs.push((client, address.to_string()));
        far.push(container);
    }

    // Replace the address that h2 was configured to advertise.
    two.sh("ip addr flush dev eth0; ip addr add 10.99.0.62/24 dev eth0")?;
    for (client, address) in &pairs {
        client.reaches(address, TIMEOUT)?;
    }
    let nodes = one.weft_json("nodes")?.to_string();
    ensure!(nodes.contains("10.99.0.62") && !nodes.contains("10.99.0.12"), "{nodes}");

    // A firewall between the hosts blocks VXLAN but allows the control plane.
    lab.underlay_sh(
        "nft add table bridge fw
         nft add chain bridge fw through '{ type filter hook forward priority 0; }'
         nft add rule bridge fw through ether type ip udp dport 4789 drop",
    )?;
    for host in [one, two] {
        eventually(TIMEOUT, "a finding reports the blocked port", || {
            host.finding("vxlan-unreachable", &["network app", "4789"])
        })?;
    }
    lab.finish();
    Ok(())
}
