//! Forged, corrupted and replayed packets sent to the encrypted data port.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::ensure;
use weft_testbed::{Capture, Datagram, Forger, Host, Lab, Pair, Wire, eventually, pace, transfer};

use crate::drops;

const PORT: u16 = 6791;

#[test]
fn invalid_packets_are_dropped_and_counted() -> anyhow::Result<()> {
    // Use a segmenting link, because captured GSO packets would be too large to replay.
    let lab = Lab::builder().hosts(3).wire(Wire::Segmenting).build()?;
    // Use one queue, so that all traffic is on a single port.
    for host in lab.hosts() {
        host.configure("sealed_queues = 1\n")?;
    }
    lab.form_cluster()?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    let pair = Pair::attach(&lab, "secret", "walrus")?;
    drops::settled(|| Ok([refused(lab.host(1))?, refused(lab.host(3))?]))?;

    let file = lab.dir().join("real.pcap");
    let real = Capture::start(&lab.underlay_namespace(), "p1", "udp", file)?;
    transfer(&pair.one, &pair.two, pair.far, 100_000)?;
    transfer(&pair.two, &pair.one, pair.near, 100_000)?;
    let real = real.record()?.datagrams(PORT);
    let of = |host: &Host| {
        let from = host.address();
        real.iter().filter(|d| d.source.ip() == from).cloned().collect::<Vec<_>>()
    };
    let (sent, received) = (of(lab.host(1)), of(lab.host(2)));
    ensure!(
        sent.len() > 60 && received.len() > 60,
        "too few packets captured: {} sent and {} received",
        sent.len(),
        received.len()
    );

    let file = lab.dir().join("answers.pcap");
    let answers = Capture::start(&lab.underlay_namespace(), "p1", "", file)?;
    let forger = Forger::open(&lab)?;
    let [first, second, third] = [1, 2, 3].map(|index| data_port(lab.host(index)));
    let router = SocketAddr::new(lab.router(), PORT);
    let mut sent_in_all = 0;
    for (what, datagrams) in [
        ("random bytes", random(router, first)),
        ("random bytes with the source address of h2", random(second, first)),
        ("truncated packets", cut(&received)),
        ("packets with a flipped bit", flipped(&received)),
        ("replayed packets", received.clone()),
        ("replayed packets with the source address of h3", readdressed(&received, third, first)),
        ("reflected packets", readdressed(&sent, second, first)),
        ("packets for another host", readdressed(&sent, first, third)),
    ] {
        let victim = if datagrams[0].destination == third { lab.host(3) } else { lab.host(1) };
        dropped_and_counted(&forger, victim, what, &datagrams)?;
        sent_in_all += datagrams.len();
    }

    // Unknown sources get no reply, and forged packets cause no traffic amplification.
    let answers = answers.record()?;
    let all = answers.datagrams(PORT);
    let to_router: Vec<_> = all.iter().filter(|d| d.destination.ip() == router.ip()).collect();
    ensure!(to_router.is_empty(), "h1 replied to an unknown source: {to_router:?}");
    let outgoing = all.iter().filter(|d| d.source.ip() == first.ip()).count();
    ensure!(
        outgoing * 10 < sent_in_all,
        "h1 sent {outgoing} packets in response to {sent_in_all} forged packets"
    );

    for host in lab.hosts() {
        host.status()?;
    }
    transfer(&pair.one, &pair.two, pair.far, 1_000_000)?;
    transfer(&pair.two, &pair.one, pair.near, 1_000_000)?;
    lab.finish();
    Ok(())
}

/// Sends invalid datagrams and waits until the receiver has counted each as a drop.
fn dropped_and_counted(
    forger: &Forger,
    victim: &Host,
    what: &str,
    datagrams: &[Datagram],
) -> anyhow::Result<()> {
    let before = refused(victim)?;
    for datagram in datagrams {
        forger.send(datagram)?;
        // Pace the packets, because the agent cannot count those lost to a full receive buffer.
        pace(Duration::from_micros(200));
    }
    let sent = datagrams.len() as f64;
    eventually(Duration::from_mins(1), &format!("{what}: {sent} drops are counted"), || {
        let counted = refused(victim)? - before;
        ensure!(counted == sent, "{counted} of {sent} drops were counted");
        Ok(())
    })
}

/// Returns the number of packets that `host` dropped because it could not authenticate them.
fn refused(host: &Host) -> anyhow::Result<f64> {
    let metrics = host.metrics()?;
    let reasons = ["replay", "auth", "unknown-peer", "no-key", "malformed", "epoch", "expired"];
    let drops = |reason| metrics.sum("weft_sealed_drops_total", &[&format!("reason=\"{reason}\"")]);
    Ok(reasons.into_iter().map(drops).sum())
}

fn random(source: SocketAddr, destination: SocketAddr) -> Vec<Datagram> {
    let mut state = 0x2545_f491_4f6c_dd1d_u64;
    let mut byte = move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 32) as u8
    };
    let lengths = [1, 8, 15, 16, 17, 31, 32, 39, 40, 41, 64, 300, 1400, 1472];
    let all = lengths.iter().cycle().take(280);
    all.enumerate()
        .map(|(count, &length)| {
            let mut payload: Vec<u8> = (0..length).map(|_| byte()).collect();
            // Half of the payloads start with a valid first byte: version 1 and one of the cipher
            // suites.
            if count % 2 == 0 {
                payload[0] = 0x11 + (count / 2 % 3) as u8;
            }
            Datagram { source, destination, payload }
        })
        .collect()
}

/// Returns the longest packet truncated to every shorter length, including zero.
fn cut(packets: &[Datagram]) -> Vec<Datagram> {
    let longest = packets.iter().max_by_key(|d| d.payload.len()).into_iter();
    longest
        .flat_map(|d| (0..d.payload.len()).map(|length| with(d, d.payload[..length].to_vec())))
        .collect()
}

/// Returns packets with one flipped bit each: first every header bit, then bits throughout.
fn flipped(packets: &[Datagram]) -> Vec<Datagram> {
    let flip = |(count, datagram): (usize, &Datagram)| {
        let mut payload = datagram.payload.clone();
        let bits = payload.len() * 8;
        let bit = if count < 128 { count } else { count * 7919 } % bits;
        payload[bit / 8] ^= 1 << (bit % 8);
        with(datagram, payload)
    };
    packets.iter().cycle().take(400).enumerate().map(flip).collect()
}

fn readdressed(packets: &[Datagram], from: SocketAddr, to: SocketAddr) -> Vec<Datagram> {
    let packets = packets.iter().take(200);
    packets.map(|d| Datagram { source: from, destination: to, ..d.clone() }).collect()
}

fn with(datagram: &Datagram, payload: Vec<u8>) -> Datagram {
    Datagram { payload, ..datagram.clone() }
}

fn data_port(host: &Host) -> SocketAddr {
    let address: IpAddr = host.address();
    SocketAddr::new(address, PORT)
}
