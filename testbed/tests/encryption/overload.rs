//! Encrypted networks under more traffic than the uplink or the agent can take.

use std::{net::UdpSocket, thread, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Host, Lab, Load, Pair, PingStream, Place, eventually, pace};

#[test]
fn overload_is_dropped_early_and_counted() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    // Each queue has its own limit, and their default number depends on the machine.
    lab.host(1).configure("sealed_queues = 2\n")?;
    lab.form_cluster()?;
    lab.create_network("secret --encrypted")?;
    let pair = Pair::attach(&lab, "secret", "walrus")?;
    pair.reach_each_other()?;

    burst_at_a_stalled_agent_is_counted(lab.host(1), &pair)?;
    upload_leaves_the_uplinks_queue_short(lab.host(1), pair)?;
    lab.finish();
    Ok(())
}

fn burst_at_a_stalled_agent_is_counted(host: &Host, pair: &Pair) -> anyhow::Result<()> {
    const SENT: u32 = 5000;
    let socket = pair.one.inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;

    host.freeze_agent(true)?;
    let sent = (0..SENT).try_for_each(|_| socket.send_to(&[0; 100], (pair.far, 9)).map(drop));
    host.freeze_agent(false)?;
    sent?;

    eventually(Duration::from_secs(30), "every datagram is counted as sent or dropped", || {
        let metrics = host.metrics()?;
        let network = r#"network="secret""#;
        let sealed = metrics.sum("weft_sealed_packets_total", &[network, r#"direction="sent""#]);
        let dropped = metrics.sum("weft_sealed_drops_total", &[network, r#"reason="queue""#]);
        ensure!(dropped > 0.0 && sealed + dropped >= f64::from(SENT), "{sealed} and {dropped}");
        Ok(())
    })
}

fn upload_leaves_the_uplinks_queue_short(host: &Host, pair: Pair) -> anyhow::Result<()> {
    host.sh("tc qdisc add dev eth0 root tbf rate 40mbit burst 100kb limit 20mb")?;
    let quiet = PingStream::start(&pair.one, pair.far, Duration::from_millis(20))?;
    let address = pair.far;
    let [from, to] = [pair.one, pair.two].map(Place::Container);

    let mut queued = thread::scope(|scope| {
        let samples = scope.spawn(|| sample_queue(host, 50));
        Load::Tcp { flows: 4 }.run(&from, &to, address, 4, 0.0)?;
        samples.join().expect("sampling does not panic")
    })?;

    // Leave out the samples from before and after the upload.
    queued.retain(|&bytes| bytes > 0);
    queued.sort_unstable();
    let median = *queued.get(queued.len() / 2).context("the upload never filled the link")?;
    ensure!(median < 700_000, "the uplink's queue had {queued:?} bytes");
    let quiet = quiet.stop()?;
    ensure!(quiet.lost() * 50 <= quiet.sent, "{quiet:?}");
    Ok(())
}

/// Reads the length in bytes of the uplink's queue `count` times, a tenth of a second apart.
fn sample_queue(host: &Host, count: usize) -> anyhow::Result<Vec<u64>> {
    let sample = |_| {
        pace(Duration::from_millis(100));
        queued_bytes(host)
    };
    (0..count).map(sample).collect()
}

fn queued_bytes(host: &Host) -> anyhow::Result<u64> {
    let qdiscs: serde_json::Value =
        serde_json::from_str(&host.sh("tc -json -statistics qdisc show dev eth0")?)?;
    qdiscs[0]["backlog"].as_u64().with_context(|| format!("tc reports no backlog: {qdiscs}"))
}
