//! On a host that cannot encrypt, encrypted networks fail closed and the agent reports why.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{Capture, Lab, Marker, Pair, SealingView, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn missing_tun_device_disables_only_encryption() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    lab.host(2).sh("mount -t tmpfs tmpfs /dev/net")?;
    lab.form_cluster()?;
    lab.create_network("open --subnet 10.214.77.0/24")?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    Pair::attach(&lab, "open", "otter")?;

    let walrus = lab.host(2).container("walrus")?;
    walrus.try_attach("secret", "")?.refused(1, &["secret", "/dev/net/tun", "module `tun`"])?;
    let reason = SealingView::read(lab.host(2))?.reason().context("the status gives no reason")?;
    ensure!(reason.contains("/dev/net/tun"), "{reason}");
    ensure!(
        lab.host(2).log_tail(200).contains("/dev/net/tun"),
        "the log does not mention /dev/net/tun"
    );
    let available = lab.host(2).metrics()?.sum("weft_sealed_available", &[]);
    ensure!(available == 0.0, "weft_sealed_available is {available}");
    lab.finish();
    Ok(())
}

#[test]
fn peer_with_encryption_disabled_is_reported() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    lab.host(2).configure("encryption = false\n")?;
    let file = lab.dir().join("closed.pcap");
    let capture = Capture::start(&lab.underlay_namespace(), "p2", "", file)?;
    lab.form_cluster()?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;

    let one = lab.host(1).container("walrus-one")?;
    let three = lab.host(3).container("walrus-three")?;
    one.attach("secret", "")?;
    three.attach("secret", "")?;
    one.reaches("walrus-three", TIMEOUT)?;

    let two = lab.host(2).container("walrus-two")?;
    two.try_attach("secret", "")?.refused(1, &["secret", "encryption"])?;
    let reason = SealingView::read(lab.host(2))?.reason().context("the status gives no reason")?;
    ensure!(reason.contains("encryption"), "{reason}");
    eventually(TIMEOUT, "h1 reports why h2 is unreachable", || {
        let fault = SealingView::read(lab.host(1))?.peer("h2")?.fault.unwrap_or_default();
        ensure!(fault.contains("h2") && fault.contains("does not support"), "{fault:?}");
        Ok(())
    })?;
    let sealed = capture.record()?.datagrams(6791);
    ensure!(sealed.is_empty(), "h2 sent or received {} encrypted packets", sealed.len());
    let available = lab.host(2).metrics()?.sum("weft_sealed_available", &[]);
    ensure!(available == 0.0, "weft_sealed_available is {available}");
    lab.finish();
    Ok(())
}

#[test]
fn ping_fails_while_the_tunnel_is_down_under_a_default_deny() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    let pair = Pair::attach(&lab, "secret", "walrus")?;
    let host = lab.host(1);
    host.weft("policy deny secret")?.ok()?;
    host.weft("ping h2")?.ok()?;

    lab.host(2).sh("nft 'table inet cloud { chain in { type filter hook input priority 0; \
                    udp dport 6791-6794 drop; }; }'")?;
    eventually(TIMEOUT, "h1 notices that the tunnel is down", || {
        host.finding("encrypted-node-unreachable", &["secret", "h2"])
    })?;

    for target in ["h2", pair.two.name()] {
        let ping = host.weft(&format!("ping {target}"))?;
        ensure!(ping.code == 5 && ping.stdout.contains("tunnel to h2 is down"), "{ping}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn disabling_encryption_fails_closed() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    let pair = Pair::attach(&lab, "secret", "walrus")?;
    let file = lab.dir().join("closed.pcap");
    let capture = Capture::start(&lab.underlay_namespace(), "p2", "", file)?;

    lab.host(2).stop_agent(Stop::Gracefully)?;
    lab.host(2).configure("encryption = false\n")?;
    lab.host(2).start_agent()?;
    lab.wait_all_alive(TIMEOUT)?;
    eventually(TIMEOUT, "h2 reports the network as disconnected", || {
        let view = SealingView::read(lab.host(2))?;
        let fault = view.network("secret")?.err().context("the network has no fault")?;
        ensure!(fault.contains("encryption"), "{fault}");
        lab.host(2).finding("encrypted-network-closed", &["secret"])?;
        let carried = lab.host(2).metrics()?.sum("weft_sealed_network_carried", &[]);
        ensure!(carried == 0.0, "weft_sealed_network_carried is {carried}");
        Ok(())
    })?;
    let log = lab.host(2).log_tail(200);
    ensure!(
        log.lines().any(|line| line.contains("encrypt") && line.contains("disabled")),
        "h2 did not log that encryption is disabled:\n{log}"
    );
    eventually(TIMEOUT, "h1 reports that the network cannot reach h2", || {
        lab.host(1).finding("encrypted-node-unreachable", &["secret", "h2"])
    })?;

    let refused = |reason: &str| {
        let metrics = lab.host(1).metrics()?;
        anyhow::Ok(metrics.sum("weft_sealed_drops_total", &[&format!("reason=\"{reason}\"")]))
    };
    let before = refused("no-offer")?;
    for (from, to) in [(&pair.one, pair.far), (&pair.two, pair.near)] {
        ensure!(from.ping(&to.to_string()).is_err(), "{} still reaches {to}", from.name());
    }
    eventually(TIMEOUT, "h1 counts the dropped packets", || {
        let after = refused("no-offer")?;
        ensure!(after > before, "the no-offer drop counter went from {before} to {after}");
        Ok(())
    })?;
    let recording = capture.record()?;
    for marker in Marker::between(&pair.one.on("secret")?, &pair.two.on("secret")?)? {
        marker.absent_from(&recording)?;
    }

    // Enabling encryption again restores connectivity.
    lab.host(2).stop_agent(Stop::Gracefully)?;
    lab.host(2).configure("")?;
    lab.host(2).start_agent()?;
    pair.reach_each_other()?;
    lab.finish();
    Ok(())
}
