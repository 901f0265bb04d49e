//! Tests of the lab's emulated links, without any weft agent.

use std::{
    net::{TcpListener, TcpStream},
    time::{Duration, Instant},
};

use anyhow::ensure;
use socket2::SockRef;
use weft_testbed::{Lab, Link, Oversize, baseline::Baseline, bulk, eventually, use_cubic};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn link_affects_one_direction_of_one_pair_and_survives_a_reboot() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let delay = Duration::from_millis(300);
    let link = Link::default().delay(delay);

    lab.set_one_way_link(1, 2, link.down())?;
    eventually(TIMEOUT, "h1 reaches h3", || ping(&lab, 1, 3, ""))?;
    eventually(TIMEOUT, "h2's request arrives, and h1's reply is lost", || {
        ensure!(ping(&lab, 2, 1, "").is_err() && lab.link_counters(1, 2).lost > 0);
        Ok(())
    })?;

    lab.set_one_way_link(1, 2, link)?;
    lab.host(2).power_off()?;
    lab.power_on(2)?;
    let took = eventually(TIMEOUT, "h1 reaches h2", || ping(&lab, 1, 2, ""))?;
    ensure!(took >= delay, "the ping took only {took:?}");

    lab.partition(&[1], &[2])?;
    ensure!(ping(&lab, 1, 2, "").is_err(), "the link bypasses the partition");
    lab.finish();
    Ok(())
}

#[test]
fn narrow_link_drops_or_reports_large_packets() -> anyhow::Result<()> {
    for builder in [Lab::builder(), Lab::builder().underlay_v6()] {
        let lab = builder.hosts(2).build()?;
        let fitting = if lab.router().is_ipv4() { 1300 - 28 } else { 1300 - 48 };
        let ping_unfragmented = |bytes: u16| ping(&lab, 1, 2, &format!("-M do -s {bytes}"));
        let route = format!("ip route get {}", lab.host(2).address());

        lab.set_link(1, 2, Link::default().mtu(1300, Oversize::Dropped))?;
        eventually(TIMEOUT, "a packet of the MTU arrives", || ping_unfragmented(fitting))?;
        ensure!(ping_unfragmented(fitting + 1).is_err(), "a larger packet arrived");
        ensure!(!lab.host(1).sh(&route)?.contains("mtu"), "a black hole sent an error");

        lab.set_link(1, 2, Link::default().mtu(1300, Oversize::Reported))?;
        eventually(TIMEOUT, "fragments arrive", || ping(&lab, 1, 2, "-M dont -s 4000"))?;
        eventually(TIMEOUT, "h1 learns the path's MTU", || {
            ensure!(ping_unfragmented(fitting + 1).is_err());
            ensure!(lab.host(1).sh(&route)?.contains("mtu 1300"));
            Ok(())
        })?;
        lab.finish();
    }
    Ok(())
}

#[test]
fn offloaded_tunnel_traffic_crosses_a_slow_lossy_link_intact() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).link_seed(1).build()?;
    let overlay = Baseline::build(&lab, 1450)?;
    let link = Link::default().rate(16.0, Duration::from_millis(50)).loss_percent(1.0);
    lab.set_link(1, 2, link.mtu(1500, Oversize::Dropped))?;

    let sent = bulk(&overlay.one, &overlay.other, overlay.address_of_other, 1_000_000)?;

    let counters = lab.link_counters(1, 2);
    ensure!(sent.took >= Duration::from_millis(500), "{sent:?}");
    ensure!(counters.lost > 0 && counters.oversized == 0, "{counters:?}");
    lab.finish();
    Ok(())
}

#[test]
fn both_ends_of_a_connection_can_use_cubic() -> anyhow::Result<()> {
    for builder in [Lab::builder(), Lab::builder().underlay_v6()] {
        let lab = builder.hosts(2).build()?;
        lab.hosts().iter().try_for_each(|host| host.inside(use_cubic))?;

        let listener = lab.host(2).inside(|| Ok(TcpListener::bind((lab.host(2).address(), 0))?))?;
        let client = eventually(TIMEOUT, "h1 connects to h2", || {
            lab.host(1).inside(|| Ok(TcpStream::connect(listener.local_addr()?)?))
        })?;
        let (server, _) = listener.accept()?;

        for stream in [client, server] {
            ensure!(SockRef::from(&stream).tcp_congestion()?.starts_with(b"cubic"));
        }
        lab.finish();
    }
    Ok(())
}

/// Sends one ping, and returns the time that the command took.
fn ping(lab: &Lab, from: u8, to: u8, options: &str) -> anyhow::Result<Duration> {
    let start = Instant::now();
    lab.host(from).sh(&format!("ping -n -c1 -W1 {options} {}", lab.host(to).address()))?;
    Ok(start.elapsed())
}
