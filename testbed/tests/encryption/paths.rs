//! Encrypted networks over difficult paths: NAT, relays and MTU black holes.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Capture, Flow, Host, Lab, Marker, Pair, SealingView, Wire, eventually, transfer,
};

const SEALED_PORT: u16 = 6791;

/// `idle_nat_mapping_is_kept_alive` in weft-tunnel covers idle periods, in virtual time.
#[test]
fn host_behind_nat_is_reachable() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).behind_nat(2, Duration::from_secs(25)).build()?;
    lab.form_cluster()?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    let pair = Pair::attach(&lab, "secret", "walrus")?;
    path_is(lab.host(1), "h2", "observed")?;
    transfer(&pair.one, &pair.two, pair.far, 3_000_000)?;
    transfer(&pair.two, &pair.one, pair.near, 3_000_000)?;

    lab.finish();
    Ok(())
}

#[test]
fn relay_forwards_without_seeing_plaintext() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    let pair = Pair::attach(&lab, "secret", "walrus")?;
    path_is(lab.host(1), "h2", "direct")?;

    let there = Flow::start(&pair.one, &pair.two, pair.far, Duration::from_millis(2))?;
    let file = lab.dir().join("relay.pcap");
    let capture = Capture::start(&lab.underlay_namespace(), "p3", "", file)?;
    lab.partition(&[1], &[2])?;
    for (host, peer) in [(1, "h2"), (2, "h1")] {
        path_is(lab.host(host), peer, "relay")?;
        let via = SealingView::read(lab.host(host))?.peer(peer)?.via;
        ensure!(via.as_deref() == Some("h3"), "unexpected relay {via:?}");
    }
    pair.reach_each_other()?;
    transfer(&pair.one, &pair.two, pair.far, 1_000_000)?;
    let there = there.stop()?;
    ensure!(there.sent_blocks == there.received_blocks, "{there:?}");
    report("TCP pause on failover to a relay", there.longest_gap);

    let recording = capture.record()?;
    let relayed = recording.datagrams(SEALED_PORT).len();
    ensure!(relayed > 100, "only {relayed} encrypted packets crossed the relay");
    for marker in Marker::between(&pair.one.on("secret")?, &pair.two.on("secret")?)? {
        marker.absent_from(&recording)?;
    }

    lab.heal()?;
    path_is(lab.host(1), "h2", "direct")?;
    pair.reach_each_other()?;
    lab.finish();
    Ok(())
}

#[test]
fn keys_are_exchanged_without_direct_path() -> anyhow::Result<()> {
    // The post-quantum handshake needs several full QUIC datagrams. A relayed one does not fit the
    // MTU of h3 whole, which h2 cannot see from its own path.
    let lab = Lab::builder().hosts(3).mtu(3, 1280).build()?;
    lab.partition(&[2], &[3])?;
    lab.form_cluster()?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    let two = lab.host(2).container("walrus-two")?;
    let three = lab.host(3).container("walrus-three")?;
    let far = three.attach("secret", "")?.ip4.context("no IPv4 address")?;
    two.attach("secret", "")?;
    two.reaches(&far.to_string(), Duration::from_mins(1))?;
    transfer(&two, &three, far.into(), 1_000_000)?;
    lab.finish();
    Ok(())
}

#[test]
fn full_size_packets_survive_a_path_mtu_drop() -> anyhow::Result<()> {
    // Use a segmenting link, because a size limit cannot be applied to unsplit GSO packets.
    let lab = Lab::builder().hosts(2).wire(Wire::Segmenting).build()?;
    lab.form_cluster()?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24 --subnet fd5e:a1ed::/64")?;
    let pair = Pair::attach(&lab, "secret", "walrus")?;
    let far = pair.far.to_string();
    let far6 = pair.two.on("secret")?.ip6.context("no IPv6 address")?.to_string();
    // A 1390-byte payload and 28 bytes of headers fill the network's MTU.
    let large = |target: &str, payload: &str| {
        pair.one.exec(&["ping", "-n", "-c1", "-W1", "-M", "do", "-s", payload, target])
    };
    eventually(Duration::from_mins(1), "a full-size ping is answered", || {
        large(&far, "1390")?.ok()
    })?;

    let flow = Flow::start(&pair.one, &pair.two, pair.far, Duration::from_millis(2))?;
    lab.narrow(2, Some(1400))?;
    eventually(Duration::from_mins(1), "h1 has detected the smaller path MTU", || {
        let mtu = SealingView::read(lab.host(1))?.peer("h2")?.path_mtu;
        ensure!(mtu.is_some_and(|mtu| (1280..=1400).contains(&mtu)), "the path MTU is {mtu:?}");
        Ok(())
    })?;

    for (target, payload) in [(&far, "1390"), (&far6, "1370")] {
        eventually(Duration::from_mins(1), "a full-size ping is answered again", || {
            large(target, payload)?.ok()
        })?;
    }
    transfer(&pair.one, &pair.two, pair.far, 3_000_000)?;
    transfer(&pair.two, &pair.one, pair.near, 3_000_000)?;
    transfer(&pair.one, &pair.two, far6.parse()?, 1_000_000)?;
    let flow = flow.stop()?;
    ensure!(flow.sent_blocks == flow.received_blocks, "{flow:?}");
    report("TCP pause after the path MTU drops", flow.longest_gap);
    lab.finish();
    Ok(())
}

pub(crate) fn path_is(host: &Host, peer: &str, kind: &str) -> anyhow::Result<()> {
    let what = format!("{} has a confirmed {kind} path to {peer}", host.name());
    eventually(Duration::from_mins(1), &what, || {
        let view = SealingView::read(host)?.peer(peer)?;
        ensure!(view.path == kind && view.confirmed, "{view:?}");
        Ok(())
    })
}

#[expect(clippy::print_stdout, reason = "prints a measurement for --nocapture")]
fn report(what: &str, took: Duration) {
    println!("FIGURE {what}: {:.3} s", took.as_secs_f64());
}
