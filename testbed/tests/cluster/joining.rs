//! The address and port from which a host joins, and the errors of a join that cannot work.

use std::time::Duration;

use anyhow::ensure;
use weft_testbed::{Host, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn host_advertises_its_link_to_the_issuer_unless_told_otherwise() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let issuer = lab.host(1);
    let host = lab.host(2);
    lab.underlay_sh(&format!(
        "ip link add eth1 netns {} type veth peer eth1 netns {}",
        issuer.namespace()?.display(),
        host.namespace()?.display()
    ))?;
    issuer.sh("ip link set eth1 up; ip addr add 10.8.0.1/24 dev eth1")?;
    host.sh("ip link set eth1 up; ip addr add 10.8.0.2/24 dev eth1")?;
    issuer.weft("init --name h1 --advertise eth1")?.ok()?;
    issuer.start_agent()?;

    let explicit = format!("join {} --name spare --state-dir /run/spare", token(issuer)?);
    host.sh("ip addr add 10.8.0.9/24 dev eth1")?;
    host.weft(&format!("{explicit} --advertise 10.8.0.9"))?.ok()?;
    host.sh("grep -F 10.8.0.9 /run/spare/advertise.json")?;

    // The public default route must not count in the check for plain networks.
    issuer.weft("network create app")?.ok()?;
    host.sh("ip addr add 203.0.113.2/24 dev eth0
        ip route replace default via 203.0.113.254 src 203.0.113.2")?;
    let output = host.weft(&format!("join {} --name h2", token(issuer)?))?.ok()?;
    host.start_agent()?;

    ensure!(output.contains("Advertising 10.8.0.2"), "{output}");
    ensure!(host.status()?["node"]["vtep"] == "10.8.0.2");
    lab.wait_all_alive(TIMEOUT)?;
    lab.finish();
    Ok(())
}

#[test]
fn dual_stack_host_takes_the_issuers_family() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).underlay_v6().build()?;
    lab.form_cluster_of(1)?;
    let host = lab.host(2);
    host.sh("ip addr add 10.8.0.2/24 dev eth0; ip route add default via 10.8.0.1")?;
    let join = format!("join {} --name h2", token(lab.host(1))?);

    host.weft(&format!("{join} --advertise 10.8.0.2"))?.refused(1, &["one address family"])?;
    host.weft(&join)?.ok()?;
    host.start_agent()?;

    ensure!(host.status()?["node"]["vtep"] == host.address().to_string());
    lab.wait_all_alive(TIMEOUT)?;
    lab.finish();
    Ok(())
}

#[test]
fn impossible_join_names_its_cause_and_keeps_the_token() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    lab.form_cluster_of(1)?;
    let host = lab.host(2);
    let join = format!("join {} --name h2", token(lab.host(1))?);

    host.weft(&format!("{join} --advertise 10.99.0.77"))?.refused(1, &["no interface"])?;
    host.weft(&format!("{join} --advertise eth0:4789"))?.refused(1, &["vxlan_port"])?;

    host.sh("ip addr flush dev eth0; sysctl -qw net.ipv6.conf.eth0.disable_ipv6=0
        ip addr add 2001:db8::2/64 dev eth0 nodad")?;
    host.weft(&join)?.refused(1, &["has no IPv4 address", "one address family"])?;

    host.sh("ip addr add 203.0.113.2/24 dev eth0")?;
    host.weft(&join)?.refused(1, &["no route to the issuer"])?;

    host.sh("ip route add default via 203.0.113.254")?;
    let error = host.weft(&join)?.refused(1, &["behind NAT", "firewall", "`weft node add "])?;
    ensure!(error.find("behind NAT") < error.find("firewall"), "{error}");

    host.sh(&format!("ip addr flush dev eth0; ip addr add {}/24 dev eth0", host.address()))?;
    host.weft(&join)?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn join_passes_a_stateless_firewall() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    lab.underlay_sh(
        "nft add table bridge provider
         nft add chain bridge provider through '{ type filter hook forward priority 0; }'
         nft add rule bridge provider through udp dport != 6790-6794 drop",
    )?;

    lab.form_cluster()?;
    lab.finish();
    Ok(())
}

#[test]
fn private_host_never_moves_to_a_public_default_route() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    host.weft("init --name h1")?.ok()?;
    host.start_agent()?;
    eventually(TIMEOUT, "the address is stored", || host.sh("ls /var/lib/weft/underlay.json"))?;
    let restart = || {
        host.stop_agent(Stop::Gracefully)?;
        host.start_agent()?;
        ensure!(host.status()?["node"]["vtep"] == host.address().to_string());
        Ok(())
    };

    host.sh("ip link add eth1 up type veth peer world; ip link set world up
        ip addr add 203.0.113.1/24 dev eth1; ip route replace default via 203.0.113.254")?;
    restart()?;

    host.sh("ip addr flush dev eth0")?;
    eventually(TIMEOUT, "the agent waits", || host.finding("underlay-missing", &["`advertise`"]))?;
    restart()?;

    host.sh("ip addr add 10.77.0.1/24 dev eth0")?;
    eventually(TIMEOUT, "the agent takes the new private address", || {
        ensure!(host.status()?["node"]["vtep"] == "10.77.0.1");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn host_that_never_met_a_member_is_not_told_to_restore() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    lab.form_cluster_of(1)?;
    let host = lab.host(2);
    host.weft(&format!("join {} --name h2", token(lab.host(1))?))?.ok()?;
    lab.partition(&[1], &[2])?;
    host.start_agent()?;

    let finding = eventually(TIMEOUT, "h2 reports it", || host.finding("no-issuer", &["joined"]))?;
    let refusal = host.weft("token create")?.refused(1, &["joined"])?;

    ensure!(!format!("{finding} {refusal}").contains("--restore"), "{finding} {refusal}");
    lab.finish();
    Ok(())
}

fn token(issuer: &Host) -> anyhow::Result<String> {
    issuer.weft("token create")?.ok()
}
