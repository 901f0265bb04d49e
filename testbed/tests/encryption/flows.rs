//! The effect of rekeying and agent restarts on established flows.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use anyhow::ensure;
use weft_testbed::{
    Bulk, Capture, Flow, Host, Lab, Pair, PingStream, Sequence, Stop, bulk, eventually,
};

use crate::drops;

/// The data port of queue 0.
const PORT: u16 = 6791;
const MILLISECOND: Duration = Duration::from_millis(1);

/// The size of the TCP transfer, enough for four rekeys. `WEFT_SEALED_BYTES` overrides it.
const BYTES: u64 = 45_000_000;
const REKEY_BYTES: u64 = 10_000_000;

#[test]
fn tcp_stream_survives_rekeys_without_drops() -> anyhow::Result<()> {
    let bytes = match std::env::var("WEFT_SEALED_BYTES") {
        Ok(text) => text.parse()?,
        Err(_) => BYTES,
    };
    let lab = Lab::builder().hosts(2).build()?;
    lab.hosts().iter().try_for_each(|host| configure(host, REKEY_BYTES))?;
    lab.form_cluster()?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    let pair = Pair::attach(&lab, "secret", "walrus")?;

    let (run, keys) = measured(&lab, &pair, bytes)?;
    ensure!(keys >= bytes / REKEY_BYTES - 1, "only {keys} rekeys in {bytes} bytes");
    let (rate, retransmits) = (run.gigabits_per_second(bytes), run.retransmits);
    report(&format!(
        "{bytes} bytes with {keys} rekeys: {rate:.2} Gbit/s, {retransmits} retransmits"
    ));
    lab.finish();
    Ok(())
}

#[test]
fn udp_stays_ordered_across_rekeys() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    for host in lab.hosts() {
        configure(host, 1_000_000)?;
    }
    lab.form_cluster()?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    let pair = Pair::attach(&lab, "secret", "walrus")?;
    let before = rekeys(lab.host(1))?;
    let there = Sequence::start(&pair.one, &pair.two, pair.far, 1200, MILLISECOND / 4)?;
    let back = Sequence::start(&pair.two, &pair.one, pair.near, 100, MILLISECOND)?;
    eventually(Duration::from_mins(1), "ten rekeys have happened", || {
        let taken = rekeys(lab.host(1))? - before;
        ensure!(taken >= 10, "only {taken} rekeys");
        Ok(())
    })?;
    for (direction, numbers) in [("h1 to h2", there.stop()?), ("h2 to h1", back.stop()?)] {
        let arrived = numbers.arrived;
        ensure!(numbers.lost() == 0, "{direction}: {numbers:?}");
        ensure!(arrived.twice == 0 && arrived.late == 0, "{direction}: {numbers:?}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn flows_stay_ordered_with_unequal_queue_counts() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    for (index, queues) in [(1, 4), (2, 3)] {
        lab.host(index).configure(&format!("sealed_queues = {queues}\n"))?;
    }
    lab.form_cluster()?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    let pair = Pair::attach(&lab, "secret", "walrus")?;
    let file = lab.dir().join("queues.pcap");
    let capture = Capture::start(&lab.underlay_namespace(), "p1", "udp", file)?;
    let flows: Vec<Sequence> = (0..8)
        .map(|_| Sequence::start(&pair.one, &pair.two, pair.far, 200, MILLISECOND))
        .chain((0..8).map(|_| Sequence::start(&pair.two, &pair.one, pair.near, 200, MILLISECOND)))
        .collect::<anyhow::Result<_>>()?;
    let before = rekeys(lab.host(1))?;
    bulk(&pair.one, &pair.two, pair.far, 10_000_000)?;
    bulk(&pair.two, &pair.one, pair.near, 10_000_000)?;
    let taken = rekeys(lab.host(1))? - before;
    ensure!(taken <= 1, "{taken} rekeys far below the byte limit");
    for flow in flows {
        let numbers = flow.stop()?;
        ensure!(numbers.sent > 0 && numbers.lost() == 0, "{numbers:?}");
        ensure!(numbers.arrived.twice == 0 && numbers.arrived.late == 0, "{numbers:?}");
    }
    let recording = capture.record()?;
    for (host, queues) in [(1, 4), (2, 3)] {
        let address = lab.host(host).address();
        let ports: BTreeSet<u16> = (PORT..PORT + 8)
            .filter(|&port| {
                let datagrams = recording.datagrams(port);
                datagrams.iter().any(|d| d.source == SocketAddr::new(address, port))
            })
            .collect();
        let own = PORT..PORT + queues;
        ensure!(ports.len() > 1 && ports.iter().all(|port| own.contains(port)), "{ports:?}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn tcp_stream_survives_agent_restart() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    let pair = Pair::attach(&lab, "secret", "walrus")?;
    for how in [Stop::Gracefully, Stop::Killed] {
        let there = Flow::start(&pair.one, &pair.two, pair.far, MILLISECOND * 2)?;
        let back = Flow::start(&pair.two, &pair.one, pair.near, MILLISECOND * 2)?;
        let echoes = PingStream::start(&pair.two, pair.near, MILLISECOND * 5)?;
        pair.one.pings(&pair.far.to_string())?;
        lab.host(1).stop_agent(how)?;
        lab.host(1).start_agent()?;
        pair.reach_each_other()?;
        let (there, back, echoes) = (there.stop()?, back.stop()?, echoes.stop()?);
        for flow in [there, back] {
            ensure!(flow.sent_blocks == flow.received_blocks, "{how:?}: {flow:?}");
        }
        let seconds = |span: Duration| span.as_secs_f64();
        report(&format!(
            "restart ({how:?}): the TCP streams paused for {:.3} s and {:.3} s, pings for {:.3} s",
            seconds(there.longest_gap),
            seconds(back.longest_gap),
            seconds(echoes.longest_gap),
        ));
    }
    lab.finish();
    Ok(())
}

/// Transfers `bytes` and checks that no packet fails to decrypt. Returns the transfer's result and
/// the number of rekeys.
fn measured(lab: &Lab, pair: &Pair, bytes: u64) -> anyhow::Result<(Bulk, u64)> {
    let refused = drops::settled(|| refused(lab))?;
    let keys = rekeys(lab.host(1))?;
    let run = bulk(&pair.one, &pair.two, pair.far, bytes)?;
    // A packet lost to rekeying would show up as a decryption failure.
    let after = self::refused(lab)?;
    ensure!(
        after == refused,
        "packets failed to decrypt: the drop counters went from {refused:?} to {after:?}"
    );
    Ok((run, rekeys(lab.host(1))? - keys))
}

/// Returns the counters of key-related drops, for each host and reason.
fn refused(lab: &Lab) -> anyhow::Result<Vec<f64>> {
    let drops = |host: &Host, reason: &str| {
        let label = format!("reason=\"{reason}\"");
        Ok::<_, anyhow::Error>(host.metrics()?.sum("weft_sealed_drops_total", &[&label]))
    };
    let mut all = Vec::new();
    for host in lab.hosts() {
        for reason in ["auth", "epoch", "no-key", "replay", "unknown-peer"] {
            all.push(drops(host, reason)?);
        }
    }
    Ok(all)
}

/// Returns the number of times that `host` has replaced a sending key.
fn rekeys(host: &Host) -> anyhow::Result<u64> {
    Ok(host.metrics()?.sum("weft_sealed_rekeys_total", &[]) as u64)
}

fn configure(host: &std::sync::Arc<Host>, rekey_bytes: u64) -> anyhow::Result<()> {
    host.configure(&format!("sealed_rekey_bytes = {rekey_bytes}\n"))
}

#[expect(clippy::print_stdout, reason = "prints a measurement for --nocapture")]
fn report(figure: &str) {
    println!("FIGURE {figure}");
}
