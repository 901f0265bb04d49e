//! Status and diagnostics on links that are imperfect, but work.

use std::{net::TcpListener, time::Duration};

use anyhow::ensure;
use weft_testbed::{Lab, Link, Oversize, Pair, Upstream, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
#[ignore = "waits for many probes: run `make test-paths`"]
fn lasting_loss_is_shown() -> anyhow::Result<()> {
    for (options, step, metric) in [
        ("", "VXLAN to h2", "weft_vxlan_peer_loss_ratio"),
        ("--encrypted", "tunnel to h2", "weft_sealed_peer_loss_ratio"),
    ] {
        let lab = Lab::cluster(2)?;
        let host = lab.host(1);
        lab.create_network(&format!("app {options}"))?;
        let _pair = Pair::attach(&lab, "app", "web")?;

        lab.lose(2, 20)?;

        eventually(3 * TIMEOUT, "status has a note, and no finding", || {
            let status = host.weft("status")?.ok()?;
            ensure!(status.contains("packet loss") && status.contains("weft ping h2"), "{status}");
            Ok(())
        })?;
        eventually(TIMEOUT, "the commands and metrics show the loss", || {
            let ping = host.weft("ping h2")?.ok()?;
            let line = ping.lines().find(|line| line.contains(step)).unwrap_or_default();
            ensure!(line.contains("% loss") && !line.contains(" 0% loss"), "{ping}");

            let nodes = host.weft_on_terminal("node ls", "")?.ok()?;
            ensure!(nodes.contains("% loss"), "{nodes}");
            ensure!(host.metrics()?.sum(metric, &[r#"peer="h2""#]) > 0.0, "{metric} is zero");
            Ok(())
        })?;
        ensure!(!host.weft("node ls")?.ok()?.contains("loss"), "a script gets other columns");
        lab.finish();
    }
    Ok(())
}

#[test]
#[ignore = "waits for many slow round trips: run `make test-paths`"]
fn trace_passes_a_slow_path_from_either_host() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --ipv6")?;
    let _pair = Pair::attach(&lab, "app", "web")?;

    lab.set_link(1, 2, Link::default().delay(Duration::from_millis(850)))?;

    for host in lab.hosts() {
        eventually(2 * TIMEOUT, "the trace passes", || host.weft("trace web-one web-two")?.ok())?;
    }
    lab.finish();
    Ok(())
}

#[test]
fn trace_passes_a_narrow_encrypted_path() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --encrypted")?;
    let pair = Pair::attach(&lab, "app", "web")?;

    lab.set_link(1, 2, Link::default().mtu(1400, Oversize::Dropped))?;

    let command = format!("trace {} {}", pair.near, pair.far);
    let trace = eventually(TIMEOUT, "the trace passes", || lab.host(1).weft(&command)?.ok())?;
    ensure!(trace.contains("up to 1400 bytes"), "{trace}");
    lab.finish();
    Ok(())
}

#[test]
fn trace_needs_one_family_of_an_outside_name() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let host = lab.host(1);
    let outside = lab.host(2);
    let addresses = vec![outside.address(), "2001:db8::9".parse()?];
    let _upstream = Upstream::start(&lab, move |_| addresses.clone())?;
    let _server = outside.inside(|| Ok(TcpListener::bind("0.0.0.0:443")?))?;
    lab.form_cluster_of(1)?;
    host.weft("network create app")?.ok()?;
    let client = host.container("client")?;
    client.attach("app", "")?;

    let open = eventually(TIMEOUT, "the trace passes", || {
        host.weft("trace client both.example:443")?.ok()
    })?;
    ensure!(open.contains("fall back to IPv4"), "{open}");

    let closed = host.weft("trace client both.example:444")?;
    ensure!(closed.code == 5, "{closed}");
    lab.finish();
    Ok(())
}

#[test]
fn host_with_a_stalled_agent_stays_alive_behind_a_firewall() -> anyhow::Result<()> {
    // h1 has path probes to h2. h3 has no container, so it relies on pings.
    let lab = Lab::cluster(3)?;
    lab.create_network("app")?;
    let _pair = Pair::attach(&lab, "app", "web")?;
    lab.host(2)
        .sh("nft 'table inet firewall { chain input { type filter hook input priority 0; \
         tcp dport 6790 drop; }; }'")?;

    lab.host(2).freeze_agent(true)?;

    for observer in [1, 3] {
        eventually(TIMEOUT, "only the agent counts as down", || {
            lab.host(observer).finding("agent-unreachable", &["h2"])
        })?;
        let states = lab.node_states(observer)?;
        ensure!(states["h2"] == "alive", "h{observer}: {states:?}");
    }

    // Now only pings arrive, as if another machine had taken over the address.
    lab.host(2).sh("nft add rule inet firewall input meta l4proto udp drop")?;
    eventually(TIMEOUT, "the host that uses h2's container ignores pings", || {
        let states = lab.node_states(1)?;
        ensure!(states["h2"] == "suspect", "{states:?}");
        Ok(())
    })?;

    lab.host(2).sh("nft delete table inet firewall")?;
    lab.host(2).freeze_agent(false)?;
    lab.finish();
    Ok(())
}
