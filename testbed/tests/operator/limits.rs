//! Usage metrics and warnings for the host's limited resources.

use std::{
    net::{SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Container, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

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
    let (open, files) = eventually(TIMEOUT, "both limits are reported", || {
        // A count can include files that are about to close, so each attempt counts again.
        let open: u64 = host.sh(&format!("ls /proc/{agent}/fd | wc -l"))?.parse()?;
        host.sh(&format!("prlimit --pid {agent} --nofile={}:", open * 6 / 5))?;
        host.finding("limit-near", &["network app", "1023 of 1023 ports"])?;
        anyhow::Ok((open, host.finding("limit-near", &["open_files"])?))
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

#[test]
fn connection_limit_confines_one_container_and_is_reported() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let (host, outside) = (lab.host(1), lab.host(2));
    host.configure("connection_limit = 1024")?;
    lab.form_cluster_of(1)?;
    host.weft("network create app --subnet 10.40.0.0/24")?.ok()?;
    let (busy, calm) = (host.container("busy")?, host.container("calm")?);
    busy.attach("app", "--ip 10.40.0.7")?;
    calm.attach("app", "")?;
    // By default, the counted flows would expire after 30 s.
    let keep = "sysctl -qw net.netfilter.nf_conntrack_udp_timeout=600";
    host.sh(&format!("{keep}; ip netns exec $(ls /run/netns | grep ^weft-) {keep}"))?;
    // Opens UDP flows to consecutive ports, and returns how many the host tracks.
    let open = |from: &Container, count: u16| -> anyhow::Result<usize> {
        let tracked = || anyhow::Ok(host.sh("conntrack -L -p udp 2>/dev/null")?.lines().count());
        let before = tracked()?;
        from.inside(|| {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            let send = |port| socket.send_to(b"x", SocketAddr::new(outside.address(), port));
            Ok((20_000..20_000 + count).try_for_each(|port| send(port).map(drop))?)
        })?;
        Ok(tracked()? - before)
    };
    for container in [&busy, &calm] {
        container.reaches(&outside.address().to_string(), TIMEOUT)?;
    }

    ensure!(open(&busy, 400)? == 400);
    ensure!(host.findings("connection-limit")?.is_empty());
    let more = open(&busy, 3000)?;
    ensure!((500..=700).contains(&more), "{more} further flows passed");
    ensure!(open(&calm, 400)? == 400);
    eventually(TIMEOUT, "the limit is reported", || {
        host.finding("connection-limit", &["container busy", "1024", "connection_limit = 2048"])
    })?;

    // The next owner of the address does not inherit the count.
    busy.detach("app")?;
    let next = host.container("next")?;
    next.attach("app", "--ip 10.40.0.7")?;
    next.reaches(&outside.address().to_string(), TIMEOUT)?;
    ensure!(open(&next, 400)? == 400);

    // The limit also applies when no further container can be recorded for the finding.
    let others: Vec<_> = (0..1024).map(|n| format!("10.99.{}.{}", n / 256, n % 256)).collect();
    host.sh(&format!(
        "ip netns exec $(ls /run/netns | grep ^weft-) nft \
         'flush set inet weft limited4; add element inet weft limited4 {{ {} }}'",
        others.join(",")
    ))?;
    let more = open(&calm, 3000)?;
    ensure!((500..=700).contains(&more), "{more} further flows passed");

    host.stop_agent(Stop::Gracefully)?;
    host.configure("connection_limit = 16384")?;
    host.start_agent()?;
    eventually(TIMEOUT, "the raised limit applies", || {
        ensure!(open(&next, 1500)? == 1500);
        Ok(())
    })?;
    lab.finish();
    Ok(())
}
