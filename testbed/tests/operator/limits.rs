//! Usage metrics and warnings for the host's limited resources.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{Lab, eventually};

const TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn usage_is_exported_and_reported_before_the_limit() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    // The range has 8 addresses, of which 5 are assignable.
    let range = "--subnet 10.40.0.0/24 --ip-range 10.40.0.0/29 --aux-address nas=10.40.0.5";
    lab.create_network(&format!("app {range}"))?;
    host.weft("service create shop --network app --port 80 --vip auto")?.ok()?;
    let run = |name: &str| host.weft(&format!("run --network app --name {name} -d -- sleep 600"));
    for name in ["outside --ip 10.40.0.99", "a", "b", "c"] {
        run(name)?.ok()?;
    }
    let metrics = host.metrics()?;
    let subnet = ["weft_ipam_subnet_used_addresses", "weft_ipam_subnet_addresses"];
    ensure!(subnet.map(|name| metrics.sum(name, &[])) == [4.0, 5.0], "{}", metrics.text());
    ensure!(host.findings("addresses-low")?.is_empty());
    run("d")?.ok()?;
    host.finding("addresses-low", &["app", "5 of its 5 IPv4"])?;

    // Interfaces that are down stand in for containers.
    host.sh("namespace=$(ip netns list | grep -o '^weft-[0-9a-f]*')
        free=$((1023 - $(ip -n $namespace -o link show master br0 | wc -l)))
        seq $((free / 2)) | sed 's/.*/link add a& master br0 type veth peer name b&\\n\
                                      link set b& master br0/' | ip -n $namespace -batch -
        [ $((free % 2)) = 0 ] || ip -n $namespace link add last master br0 type veth")?;
    run("more --ip 10.40.0.100")?.refused(1, &["1023 ports"])?;

    let agent = format!("$(cat {}/agent.pid)", host.dir().display());
    let open: u64 = host.sh(&format!("ls /proc/{agent}/fd | wc -l"))?.parse()?;
    host.sh(&format!("prlimit --pid {agent} --nofile={}:", open * 6 / 5))?;
    let files = eventually(TIMEOUT, "both limits are reported", || {
        host.finding("limit-near", &["network app", "1023 of 1023 ports"])?;
        host.finding("limit-near", &["open_files"])
    })?;
    host.sh(files["remedy"]
        .as_str()
        .and_then(|text| text.split('`').nth(1))
        .context("no command")?)?;
    let raised = host.sh(&format!("prlimit --pid {agent} --nofile -o SOFT --noheadings"))?;
    ensure!(raised.trim().parse::<u64>()? > open * 2, "the remedy set the limit to {raised}");

    let metrics = host.metrics()?;
    for (network, resource) in [
        ("", "neighbours_ipv4"),
        ("", "neighbours_ipv6"),
        ("", "open_files"),
        ("", "conntrack"),
        ("app", "conntrack"),
        ("app", "bridge_ports"),
    ] {
        let labels = format!("network=\"{network}\",resource=\"{resource}\"");
        ensure!(metrics.sum("weft_resource_limit", &[&labels]) > 0.0, "no limit for {labels}");
    }
    ensure!(metrics.sum("weft_resource_used", &["bridge_ports"]) == 1023.0);
    ensure!(metrics.sum("weft_resource_used", &["neighbours_ipv4"]) > 0.0);
    lab.finish();
    Ok(())
}
