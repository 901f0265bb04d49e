//! Encrypted networks over difficult paths: NAT, relays and MTU black holes.

use std::{fs, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Capture, Flow, Host, Lab, Marker, Pair, SealingView, Wire, eventually, transfer,
};

const SEALED_PORT: u16 = 6791;

/// `idle_nat_mapping_is_kept_alive` in weft-seal covers idle periods, in virtual time.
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

    let there = flow_without_frto(&pair)?;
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
    report("TCP pause without F-RTO on failover to a relay", there.longest_gap);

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
    // A relayed QUIC datagram does not fit the MTU of h3 whole, which h2 cannot see from its own path.
    let lab = Lab::builder().hosts(3).mtu(3, 1280).build()?;
    lab.partition(&[2], &[3])?;
    lab.form_cluster()?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    let two = lab.host(2).container("walrus-two")?;
    let three = lab.host(3).container("walrus-three")?;
    let far = three.attach("secret", "")?.ip4.context("no IPv4 address")?;
    two.attach("secret", "")?;
    two.reaches(&far.to_string(), Duration::from_secs(60))?;
    transfer(&two, &three, far.into(), 1_000_000)?;
    lab.finish();
    Ok(())
}

#[test]
fn path_mtu_drop_is_reported_to_senders() -> anyhow::Result<()> {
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
    eventually(Duration::from_secs(60), "a full-size ping is answered", || {
        large(&far, "1390")?.ok()
    })?;

    let flow = flow_without_frto(&pair)?;
    lab.narrow(2, Some(1400))?;
    eventually(Duration::from_secs(60), "h1 has detected the smaller path MTU", || {
        let mtu = SealingView::read(lab.host(1))?.peer("h2")?.path_mtu;
        ensure!(mtu.is_some_and(|mtu| (1280..=1400).contains(&mtu)), "the path MTU is {mtu:?}");
        Ok(())
    })?;
    // An oversized packet triggers an ICMP error that carries the usable MTU.
    for (target, payload) in [(&far, "1390"), (&far6, "1370")] {
        let what = format!("{} gets an MTU error for a {payload}-byte payload", pair.one.name());
        eventually(Duration::from_secs(60), &what, || {
            let ran = large(target, payload)?;
            let mtu_errors = ["Frag needed", "Packet too big", "essage too long"];
            let output = format!("{}{}", ran.stdout, ran.stderr);
            ensure!(mtu_errors.iter().any(|word| output.contains(word)), "{ran}");
            Ok(())
        })?;
    }
    transfer(&pair.one, &pair.two, pair.far, 3_000_000)?;
    transfer(&pair.two, &pair.one, pair.near, 3_000_000)?;
    transfer(&pair.one, &pair.two, far6.parse()?, 1_000_000)?;
    let flow = flow.stop()?;
    ensure!(flow.sent_blocks == flow.received_blocks, "{flow:?}");
    report("TCP pause without F-RTO after the path MTU drops", flow.longest_gap);
    lab.finish();
    Ok(())
}

/// Turns off F-RTO in the sender, and starts a flow that will meet an outage and a smaller MTU.
///
/// With F-RTO (RFC 5682), Linux can take the retransmissions for the new MTU as spurious. It then
/// counts them as in flight, and repairs only one lost segment per timeout, behind any router.
fn flow_without_frto(pair: &Pair) -> anyhow::Result<Flow> {
    pair.one.inside(|| Ok(fs::write("/proc/sys/net/ipv4/tcp_frto", "0")?))?;
    Flow::start(&pair.one, &pair.two, pair.far, Duration::from_millis(2))
}

fn path_is(host: &Host, peer: &str, kind: &str) -> anyhow::Result<()> {
    let what = format!("{} has a confirmed {kind} path to {peer}", host.name());
    eventually(Duration::from_secs(60), &what, || {
        let view = SealingView::read(host)?.peer(peer)?;
        ensure!(view.path == kind && view.confirmed, "{view:?}");
        Ok(())
    })
}

#[expect(clippy::print_stdout, reason = "prints a measurement for --nocapture")]
fn report(what: &str, took: Duration) {
    println!("FIGURE {what}: {:.3} s", took.as_secs_f64());
}
