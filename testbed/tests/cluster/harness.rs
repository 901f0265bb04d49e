//! Tests of the lab itself, without any weft agent.

use std::{
    fs::File,
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream, UdpSocket},
    os::unix::process::ExitStatusExt as _,
    process::Command,
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Capture, Datagram, Flow, Forger, Lab, PingStream, Pinger, Sequence, Wire, baseline::Baseline,
    bulk, eventually, sweep, throughput, transfer,
};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn injected_faults_interrupt_connectivity() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let ping = |from: u8, to: u8| {
        let target = lab.host(to).address().to_string();
        lab.host(from).exec(&["ping", "-n", "-c1", "-W1", &target])?.ok()
    };
    // A new bridge port forwards only after the kernel has handled its carrier event.
    eventually(TIMEOUT, "h1 reaches h2", || ping(1, 2))?;
    eventually(TIMEOUT, "h2 reaches h3", || ping(2, 3))?;

    lab.cut(3)?;
    ensure!(ping(1, 3).is_err() && ping(1, 2).is_ok(), "the link failure should affect only h3");
    lab.mend(3)?;
    eventually(TIMEOUT, "h3 is reachable again", || ping(1, 3))?;

    lab.partition(&[1], &[2, 3])?;
    ensure!(
        ping(1, 2).is_err() && ping(3, 1).is_err() && ping(2, 3).is_ok(),
        "the partition should isolate only h1"
    );
    lab.heal()?;
    ping(1, 2)?;

    lab.lose(1, 100)?;
    ensure!(ping(1, 2).is_err(), "a ping succeeded at 100 % loss");
    lab.heal()?;

    lab.host(2).sh("echo kept >/var/lib/weft/file; echo gone >/run/file")?;
    let boot_id = || lab.host(2).sh("cat /proc/sys/kernel/random/boot_id");
    let first_boot = boot_id()?;
    // Hold the namespace open, to imitate a busy kernel that is slow to delete it.
    let _lingers = File::open(lab.host(2).namespace()?)?;
    lab.host(2).power_off()?;
    ensure!(ping(1, 2).is_err(), "h2 replies while powered off");
    ensure!(lab.host(2).namespace().is_err(), "h2 still has a namespace while powered off");
    lab.power_on(2)?;
    eventually(TIMEOUT, "h2 is reachable again", || ping(1, 2))?;
    ensure!(
        lab.host(2).sh("cat /var/lib/weft/file")? == "kept",
        "/var/lib did not survive the power-off"
    );
    lab.host(2).sh("test ! -e /run/file")?;
    ensure!(boot_id()? != first_boot, "the boot ID survived the power-off");
    lab.finish();
    Ok(())
}

#[test]
fn host_is_isolated_and_reaps_orphans() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).mtu(1, 1400).build()?;
    let host = lab.host(1);
    ensure!(host.sh("hostname")? == "h1", "wrong hostname");
    ensure!(
        host.sh("ls /sys/class/net | sort | xargs")? == "eth0 lo",
        "unexpected links on the host"
    );
    ensure!(host.sh("cat /sys/class/net/eth0/mtu")? == "1400", "wrong underlay MTU");
    host.sh("sh -c '(exit 3) & exit 0'")?;
    eventually(TIMEOUT, "all zombies are reaped", || {
        let states = host.sh("ps -e -o stat=")?;
        ensure!(!states.contains('Z'), "{states}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn ipv6_underlay_has_no_ipv4_address() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).underlay_v6().build()?;
    let other = lab.host(2).address().to_string();
    lab.host(1).exec(&["ping", "-n", "-c1", "-W30", &other])?.ok()?;
    ensure!(lab.host(1).sh("ip -4 -o address show eth0")?.is_empty(), "eth0 has an IPv4 address");
    lab.finish();
    Ok(())
}

#[test]
fn baseline_overlay_carries_traffic_inside_vxlan() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let file = lab.dir().join("underlay.pcap");
    let capture =
        Capture::start(&lab.underlay_namespace(), "p1", "ip and not udp port 4789", file)?;
    let made = Baseline::build(&lab, 1450)?;

    let round = Pinger::open(&made.one, made.address_of_other)?.echo(1, TIMEOUT)?;
    ensure!(round.is_some(), "no echo reply");
    transfer(&made.one, &made.other, made.address_of_other, 1 << 20)?;
    let pings = PingStream::start(&made.one, made.address_of_other, Duration::from_millis(1))?;
    let flow =
        Flow::start(&made.one, &made.other, made.address_of_other, Duration::from_millis(2))?;
    let measured = throughput(&made.one, &made.other, made.address_of_other, 1)?;
    let (pings, flow) = (pings.stop()?, flow.stop()?);
    ensure!(measured.gigabits_per_second > 0.0, "{measured:?}");
    ensure!(pings.sent > 0 && pings.lost() == 0, "{pings:?}");
    ensure!(flow.sent_blocks > 0 && flow.sent_blocks == flow.received_blocks, "{flow:?}");

    let numbers = Sequence::start(
        &made.one,
        &made.other,
        made.address_of_other,
        100,
        Duration::from_millis(1),
    )?;
    bulk(&made.one, &made.other, made.address_of_other, 10_000_001)?;
    let numbers = numbers.stop()?;
    ensure!(numbers.sent > 0 && numbers.lost() == 0, "{numbers:?}");
    ensure!(numbers.arrived.twice == 0 && numbers.arrived.late == 0, "{numbers:?}");

    let clear = capture.stop("")?;
    ensure!(clear.is_empty(), "{clear:?}");
    lab.finish();
    Ok(())
}

#[test]
fn forged_datagram_keeps_source_address() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let receiver = lab.host(1).inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    receiver.set_read_timeout(Some(TIMEOUT))?;
    let file = lab.dir().join("forged.pcap");
    let capture = Capture::start(&lab.underlay_namespace(), "p1", "udp", file)?;
    let destination = (lab.host(1).address(), receiver.local_addr()?.port()).into();
    let source = (lab.host(2).address(), 4711).into();
    let forged = Datagram { source, destination, payload: b"forged payload".to_vec() };
    Forger::open(&lab)?.send(&forged)?;
    let mut buffer = [0; 32];
    let (length, from) = receiver.recv_from(&mut buffer)?;
    ensure!(
        from == source && buffer[..length] == forged.payload,
        "received {length} bytes from {from}"
    );
    ensure!(capture.record()?.datagrams(4711) == [forged], "the captured datagram differs");
    lab.finish();
    Ok(())
}

#[test]
fn gso_packets_cross_only_plain_links() -> anyhow::Result<()> {
    for (wire, direct) in [(Wire::Plain, true), (Wire::Segmenting, true), (Wire::Segmenting, false)]
    {
        let lab = Lab::builder().hosts(2).wire(wire);
        let lab = if direct { lab.direct() } else { lab }.build()?;
        let (here, there) = (lab.host(1), lab.host(2));
        let file = lab.dir().join("large.pcap");
        let sent = "ether src 02:99:00:00:00:01 and greater 1515";
        let capture = Capture::start(&here.namespace()?, "eth0", sent, file)?;
        let listener = there.inside(|| Ok(TcpListener::bind("0.0.0.0:0")?))?;
        let target = (there.address(), listener.local_addr()?.port());
        let mut client = here.inside(|| Ok(TcpStream::connect(target)?))?;
        let (mut server, _) = listener.accept()?;
        let sender = thread::spawn(move || client.write_all(&vec![7; 4 << 20]));
        server.read_to_end(&mut Vec::new())?;
        sender.join().map_err(|_| anyhow::anyhow!("the sender panicked"))??;
        let large = capture.stop("")?.len();
        ensure!((large > 0) == (wire == Wire::Plain), "{wire:?}: {large} packets exceeded the MTU");
        lab.finish();
    }
    Ok(())
}

#[test]
fn nat_rewrites_ports_and_admits_only_replies() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).behind_nat(2, Duration::from_secs(30)).build()?;
    let (open, hidden) = (lab.host(1), lab.host(2));
    ensure!(hidden.address().to_string() == "192.168.2.2", "{}", hidden.address());
    hidden.exec(&["ping", "-n", "-c1", "-W30", &open.address().to_string()])?.ok()?;

    let seen = open.inside(|| Ok(UdpSocket::bind("0.0.0.0:7000")?))?;
    let client = hidden.inside(|| Ok(UdpSocket::bind("0.0.0.0:7000")?))?;
    client.send_to(b"question", (open.address(), 7000))?;
    seen.set_read_timeout(Some(TIMEOUT))?;
    client.set_read_timeout(Some(TIMEOUT))?;
    let mut buffer = [0; 16];
    let (_, from) = seen.recv_from(&mut buffer)?;
    ensure!(
        from.ip().to_string() == "10.99.0.12" && from.port() >= 40000,
        "unexpected source address {from}"
    );
    seen.send_to(b"answer", from)?;
    ensure!(client.recv(&mut buffer)? == b"answer".len(), "the reply has the wrong length");

    // Unsolicited packets are dropped, whether from another port or to the host's untranslated
    // port.
    let stranger = open.inside(|| Ok(UdpSocket::bind("0.0.0.0:7001")?))?;
    stranger.send_to(b"stranger", from)?;
    seen.send_to(b"stranger", ("10.99.0.12", 7000))?;
    seen.send_to(b"last", from)?;
    let length = client.recv(&mut buffer)?;
    ensure!(&buffer[..length] == b"last", "the NAT admitted {:?}", &buffer[..length]);

    let _lingers = File::open(hidden.namespace()?)?;
    hidden.power_off()?;
    lab.power_on(2)?;
    eventually(TIMEOUT, "h2 is online behind its NAT again", || {
        hidden.exec(&["ping", "-n", "-c1", "-W1", &open.address().to_string()])?.ok()
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn mtu_black_hole_drops_large_packets() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let ping = |from: u8, to: u8, payload: &str| {
        let target = lab.host(to).address().to_string();
        let argv = ["ping", "-n", "-c1", "-W1", "-M", "do", "-s", payload, &target];
        lab.host(from).exec(&argv)?.ok()
    };
    for from in [1, 3] {
        eventually(TIMEOUT, &format!("h{from} reaches h2"), || ping(from, 2, "1400"))?;
    }
    lab.narrow(2, Some(1400))?;
    for (from, to) in [(1, 2), (2, 1), (3, 2)] {
        // The IP and ICMP headers add 28 bytes.
        ping(from, to, "1372")?;
        ensure!(
            ping(from, to, "1373").is_err(),
            "h{from} to h{to}: a 1401-byte packet was delivered"
        );
    }
    ping(1, 3, "1400")?;
    lab.narrow(2, None)?;
    ping(1, 2, "1400")?;
    lab.finish();
    Ok(())
}

#[test]
fn finished_lab_is_removed() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let container = lab.host(1).container("c")?;
    let dir = lab.dir().to_owned();
    let namespace = container.namespace()?;
    ensure!(dir.exists() && namespace.exists(), "the running lab lacks its directory or namespace");
    lab.finish();
    ensure!(
        !dir.exists() && !namespace.exists(),
        "the lab's directory or namespace was not removed"
    );
    drop(container);
    Ok(())
}

#[test]
fn sweep_removes_only_dead_labs() -> anyhow::Result<()> {
    // Use a private directory, so that the sweep cannot remove a lab that a developer left running.
    let outer = Lab::builder().hosts(1).build()?;
    let below = outer.dir().join("labs");
    std::fs::create_dir(&below)?;
    let living = Lab::builder().hosts(1).below(below.clone()).build()?;

    let mut owner = Command::new("true").spawn()?;
    owner.wait()?;
    let mut holder = Command::new("tail").args(["-f", "/dev/null"]).spawn()?;
    let mut stranger = Command::new("tail").args(["-f", "/dev/null"]).spawn()?;
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", holder.id()))?;
    let start = stat.split(' ').nth(21).context("no start time in the process's stat file")?;
    let dead = below.join(format!("weft-lab-{}-1", owner.id()));
    std::fs::create_dir(&dead)?;
    // `stranger` imitates PID reuse: its PID is listed as a holder, but with a different start
    // time.
    let holders = format!("{} {start}\n{} 1", holder.id(), stranger.id());
    std::fs::write(dead.join("holders"), holders)?;

    let swept = sweep(&below);
    let spared = stranger.try_wait()?.is_none();
    stranger.kill()?;
    stranger.wait()?;
    let taken = eventually(TIMEOUT, "the holder has exited", || {
        holder.try_wait()?.context("still running")
    });
    holder.kill()?;
    holder.wait()?;
    ensure!(
        swept? == [dead.clone()] && !dead.exists(),
        "the sweep should remove only the dead lab"
    );
    ensure!(taken?.signal() == Some(9) && spared, "the sweep should kill only the holder");
    living.host(1).sh("true").context("the sweep removed a running lab")?;
    living.finish();
    outer.finish();
    Ok(())
}
