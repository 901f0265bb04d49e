//! Checks that an encrypted network reveals no payload, address or name on the underlay.

use std::{
    io::{Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Capture, Container, Lab, Marker, Pair, Question, Recording, Stop, bulk, eventually, query,
    transfer,
};

const TIMEOUT: Duration = Duration::from_mins(1);
/// The data port of queue 0, the only queue in these tests.
const SEALED_PORT: u16 = 6791;

#[test]
fn no_plaintext_across_rekeys_and_restarts() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    for host in lab.hosts() {
        host.configure("sealed_rekey_bytes = 2000000\nsealed_queues = 1\n")?;
    }
    // Start capturing before the first agent starts.
    let capture = capture_all(&lab, "first")?;
    lab.form_cluster()?;
    lab.create_network("secret --encrypted --subnet 10.213.77.0/24 --subnet fd5e:a1ed::/64")?;
    let pair = Pair::attach(&lab, "secret", "walrus")?;
    let Pair { one, two, far, .. } = &pair;
    send_markers(one, two, "secret")?;
    send_markers(two, one, "secret")?;

    // Force several rekeys during a transfer.
    let rekeys = || anyhow::Ok(lab.host(1).metrics()?.sum("weft_sealed_rekeys_total", &[]));
    let before = rekeys()?;
    bulk(one, two, *far, 12_000_000)?;
    eventually(TIMEOUT, "the rekeys are counted", || {
        let taken = rekeys()? - before;
        ensure!(taken >= 3.0, "only {taken} rekeys in 12 MB");
        Ok(())
    })?;
    send_markers(one, two, "secret")?;

    for how in [Stop::Gracefully, Stop::Killed] {
        lab.host(1).stop_agent(how)?;
        for (from, to) in [(one, two), (two, one)] {
            let delivered = send_markers_within(Duration::from_millis(500), from, to, "secret");
            ensure!(delivered.is_err(), "{how:?}: traffic passed while the agent was down");
        }
        lab.host(1).start_agent()?;
        pair.reach_each_other()?;
        send_markers(one, two, "secret")?;
    }
    for host in lab.hosts() {
        host.sh("nft flush ruleset")?;
    }
    send_markers(one, two, "secret")?;
    send_markers(two, one, "secret")?;

    let recording = capture.record()?;
    let sealed = recording.datagrams(SEALED_PORT).len();
    ensure!(
        sealed > 100,
        "only {sealed} encrypted packets were captured, so the traffic took another path"
    );
    check_no_markers(&recording, one, two, "secret")?;
    check_markers_visible_on_plain_network(&lab)?;
    lab.finish();
    Ok(())
}

#[test]
fn no_plaintext_on_ipv6_underlay() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).underlay_v6().build()?;
    for host in lab.hosts() {
        host.configure("sealed_queues = 1\n")?;
    }
    let capture = capture_all(&lab, "v6")?;
    lab.form_cluster()?;
    let secret =
        lab.create_network("secret --encrypted --subnet 10.213.77.0/24 --subnet fd5e:a1ed::/64")?;
    ensure!(secret.mtu_bytes == 1398, "expected 1500 minus 102 bytes of IPv6 overhead: {secret:?}");
    let pair = Pair::attach(&lab, "secret", "walrus")?;
    let Pair { one, two, far, .. } = &pair;
    send_markers(one, two, "secret")?;
    send_markers(two, one, "secret")?;
    bulk(one, two, *far, 5_000_000)?;

    let recording = capture.record()?;
    let sealed = recording.datagrams(SEALED_PORT).len();
    ensure!(
        sealed > 50,
        "only {sealed} encrypted packets were captured, so the traffic took another path"
    );
    check_no_markers(&recording, one, two, "secret")?;
    lab.finish();
    Ok(())
}

#[test]
fn encrypted_network_is_separate_from_vxlan() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    let secret = lab.create_network("secret --encrypted --subnet 10.213.77.0/24")?;
    ensure!(secret.mtu_bytes == 1418, "expected 1500 minus 82 bytes of IPv4 overhead: {secret:?}");
    let Pair { one, two, .. } = &Pair::attach(&lab, "secret", "walrus")?;
    let three = lab.host(3).container("walrus-three")?;
    three.attach("secret", "")?;
    for (from, to) in [(one, two), (two, &three), (&three, one)] {
        from.reaches(to.name(), TIMEOUT)?;
    }
    for host in lab.hosts() {
        let links = secret.sh(host, "ip -d -o link show")?;
        ensure!(!links.contains("vxlan"), "{} has a VXLAN device: {links}", host.name());
        ensure!(links.contains("tap0"), "{} has no TAP device: {links}", host.name());
        let sockets = host.sh("ss -ulnH 'sport = 4789'")?;
        ensure!(sockets.is_empty(), "{} listens on the VXLAN port: {sockets}", host.name());
    }

    let open = lab.create_network("open --subnet 10.213.77.0/24")?;
    let Pair { one: four, two: five, .. } = &Pair::attach(&lab, "open", "otter")?;
    four.reaches(five.name(), TIMEOUT)?;
    ensure!(
        open.sh(lab.host(1), "ip -d -o link show")?.contains("vxlan"),
        "the plain network has no VXLAN device"
    );
    // The two networks share a subnet, but neither resolves the other's names.
    one.reaches(two.name(), TIMEOUT)?;
    ensure!(four.resolve(two.name()).is_err(), "{} resolves {}", four.name(), two.name());
    ensure!(one.resolve(five.name()).is_err(), "{} resolves {}", one.name(), five.name());
    lab.finish();
    Ok(())
}

#[test]
fn all_packet_sizes_and_multicast_are_delivered() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).mtu(2, 1400).build()?;
    lab.form_cluster()?;
    let secret = lab.create_network(
        "secret --encrypted --subnet 10.213.77.0/24 --subnet fd5e:a1ed::/64 --opt multicast=true",
    )?;
    ensure!(secret.mtu_bytes == 1318, "expected 1400 minus 82 bytes of IPv4 overhead: {secret:?}");
    let Pair { one, two, .. } = &Pair::attach(&lab, "secret", "walrus")?;
    let file = lab.dir().join("fragments.pcap");
    let fragments = Capture::start(&lab.underlay_namespace(), "p1", "ip[6:2] & 0x3fff != 0", file)?;
    for (from, to) in [(one, two), (two, one)] {
        for ip in to.on("secret")?.ips() {
            transfer(from, to, ip, 3_000_000)?;
            let receiver = to.inside(|| Ok(UdpSocket::bind(SocketAddr::new(ip, 0))?))?;
            receiver.set_read_timeout(Some(TIMEOUT))?;
            let unspecified = if ip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
            let sender = from.inside(|| Ok(UdpSocket::bind(unspecified)?))?;
            sender.connect(receiver.local_addr()?)?;
            let mut buffer = vec![0; 65536];
            for length in [0, 1, 17, 1269, 1270, 1271, 1290, 1291, 4000, 60000] {
                let payload: Vec<u8> = (0..length).map(|at| (at * 7 + length) as u8).collect();
                sender.send(&payload)?;
                let received = receiver.recv(&mut buffer).with_context(|| {
                    format!("a {length}-byte datagram from {} did not arrive at {ip}", from.name())
                })?;
                ensure!(
                    buffer[..received] == payload,
                    "a {length}-byte datagram arrived corrupted, with {received} bytes"
                );
            }
        }
    }
    let cut = fragments.stop("")?;
    ensure!(cut.is_empty(), "{} encrypted packets were fragmented: {:?}", cut.len(), cut.first());

    let group: Ipv4Addr = "239.77.1.2".parse()?;
    let member = two.inside(|| Ok(UdpSocket::bind((group, 0))?))?;
    let own = two.on("secret")?.ip4.context("no IPv4 address")?;
    member.join_multicast_v4(&group, &own)?;
    member.set_read_timeout(Some(Duration::from_millis(200)))?;
    // Binding to the source address selects the outgoing interface for multicast.
    let from = one.on("secret")?.ip4.context("no IPv4 address")?;
    let multicast_sender = one.inside(|| Ok(UdpSocket::bind((from, 0))?))?;
    let target = SocketAddr::new(group.into(), member.local_addr()?.port());
    eventually(TIMEOUT, "the group member receives the multicast datagram", || {
        multicast_sender.send_to(DATAGRAM, target)?;
        let mut buffer = [0; 64];
        let length = member.recv(&mut buffer)?;
        ensure!(&buffer[..length] == DATAGRAM, "{:?}", &buffer[..length]);
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

/// Positive control: checks that every marker does appear in a capture of an unencrypted network.
fn check_markers_visible_on_plain_network(lab: &Lab) -> anyhow::Result<()> {
    lab.create_network("open --subnet 10.214.77.0/24 --subnet fd5e:c1ea::/64")?;
    let Pair { one, two, .. } = &Pair::attach(lab, "open", "otter")?;
    let capture = capture_all(lab, "control")?;
    send_markers(one, two, "open")?;
    send_markers(two, one, "open")?;
    let recording = capture.record()?;
    for marker in markers(one, two, "open")? {
        ensure!(
            marker.found_in(&recording) > 0,
            "the capture of the plain network does not contain {marker}"
        );
    }
    Ok(())
}

fn check_no_markers(
    recording: &Recording,
    one: &Container,
    two: &Container,
    network: &str,
) -> anyhow::Result<()> {
    markers(one, two, network)?.iter().try_for_each(|marker| marker.absent_from(recording))
}

fn markers(one: &Container, two: &Container, network: &str) -> anyhow::Result<Vec<Marker>> {
    let payloads = [("ICMP", ECHO), ("TCP", STREAM), ("UDP", DATAGRAM)];
    let payloads = payloads.map(|(of, bytes)| Marker::new(format!("the {of} payload"), bytes));
    let mut markers = Marker::between(&one.on(network)?, &two.on(network)?)?;
    markers.extend(payloads);
    Ok(markers)
}

/// Sends traffic that contains all [`markers`] to each address of `to`: pings, a TCP stream, UDP
/// datagrams and a DNS query.
///
/// # Errors
///
/// Fails if a ping or the TCP stream is not delivered.
fn send_markers(from: &Container, to: &Container, network: &str) -> anyhow::Result<()> {
    send_markers_within(TIMEOUT, from, to, network)
}

fn send_markers_within(
    timeout: Duration,
    from: &Container,
    to: &Container,
    network: &str,
) -> anyhow::Result<()> {
    let pattern: String = ECHO.iter().map(|byte| format!("{byte:02x}")).collect();
    let mut done = Ok(());
    for ip in to.on(network)?.ips() {
        let target = ip.to_string();
        let wait = format!("-W{}", timeout.as_secs_f64());
        let ping = ["ping", "-n", "-c1", &wait, "-s200", "-p", &pattern, &target];
        let (echoed, streamed) = (from.exec(&ping)?.ok().map(drop), stream(from, to, ip, timeout));
        done = done.and(echoed).and(streamed);
        let unspecified = if ip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = from.inside(|| Ok(UdpSocket::bind(unspecified)?))?;
        for _ in 0..5 {
            // The port is closed, so ignore the errors caused by ICMP port unreachable messages.
            let _ = socket.send_to(&DATAGRAM.repeat(4), SocketAddr::new(ip, 9));
        }
        let dns_client = from.inside(|| Ok(UdpSocket::bind(unspecified)?))?;
        dns_client.connect(SocketAddr::new(ip, 53))?;
        let name = format!("{}.{}.example", from.name(), to.name());
        let _ = query(&dns_client, &name, Question::A, Duration::from_millis(20));
    }
    done
}

fn stream(from: &Container, to: &Container, ip: IpAddr, timeout: Duration) -> anyhow::Result<()> {
    let listener = to.inside(|| Ok(TcpListener::bind(SocketAddr::new(ip, 0))?))?;
    let target = listener.local_addr()?;
    let mut client = from
        .inside(|| Ok(TcpStream::connect_timeout(&target, timeout)?))
        .with_context(|| format!("cannot connect to {target}"))?;
    let (mut server, _) = listener.accept()?;
    client.write_all(&STREAM.repeat(500))?;
    drop(client);
    server.set_read_timeout(Some(TIMEOUT))?;
    let mut received = Vec::new();
    server.read_to_end(&mut received)?;
    ensure!(received.len() == STREAM.len() * 500, "only {} bytes arrived", received.len());
    Ok(())
}

/// Starts capturing all underlay traffic of host 1.
fn capture_all(lab: &Lab, name: &str) -> anyhow::Result<Capture> {
    let file = lab.dir().join(format!("{name}.pcap"));
    Capture::start(&lab.underlay_namespace(), "p1", "", file)
}

const ECHO: &[u8] = b"walrus-echo-6c21";
const STREAM: &[u8] = b"walrus-stream-94ce1b07d3";
const DATAGRAM: &[u8] = b"walrus-datagram-e2770a5f";
