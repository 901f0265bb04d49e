//! Hosts that find a member by its DNS name. The names come from each host's own `/etc/hosts`.

use std::{
    fs,
    net::UdpSocket,
    time::{Duration, Instant},
};

use anyhow::ensure;
use weft_testbed::{Host, Lab, Stop, eventually, holds_for};

const TIMEOUT: Duration = Duration::from_mins(2);
const FILE: &str = "/var/lib/weft/peer-names";

#[test]
fn host_behind_nat_follows_the_name_of_its_server() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).behind_nat(2, Duration::from_secs(30)).build()?;
    lab.form_cluster()?;
    let server = lab.host(1);
    let home = lab.host(2);

    lab.create_network("app --encrypted")?;
    let proxy = server.container("proxy")?;
    let web = home.container("web")?;
    for container in [&proxy, &web] {
        container.attach("app", "")?;
    }
    proxy.reaches("web", TIMEOUT)?;

    mount_hosts_file(home)?;
    set_records(home, "10.99.0.11 hub.example")?;
    let connected = home.weft("node connect hub.example")?.ok()?;
    ensure!(connected.trim() == "10.99.0.11:6790", "{connected}");

    // The server moves, and its record follows later.
    move_host(server, "10.99.0.61")?;
    eventually(TIMEOUT, "h2 misses h1", || home.finding("node-silent", &["h1"]))?;
    holds_for(Duration::from_secs(5), "h2 cannot find h1", || {
        home.finding("node-silent", &["h1"]).map(drop)
    })?;
    set_records(home, "10.99.0.61 hub.example")?;
    lab.wait_all_alive(TIMEOUT)?;
    proxy.reaches("web", TIMEOUT)?;

    // It moves again while the agent at home is down. That agent starts with a damaged line in its
    // file, and without a record for the name.
    home.stop_agent(Stop::Gracefully)?;
    move_host(server, "10.99.0.62")?;
    set_records(home, "")?;
    home.sh(&format!("sed -i '1i not a name' {FILE}"))?;
    home.start_agent()?;
    eventually(TIMEOUT, "h2 logs both faults", || {
        let log = home.log_tail(200);
        ensure!(log.contains("line 1 of") && log.contains("failed to resolve a peer"), "{log}");
        Ok(())
    })?;
    set_records(home, "10.99.0.62 hub.example")?;
    lab.wait_all_alive(TIMEOUT)?;
    web.reaches("proxy", TIMEOUT)?;

    lab.finish();
    Ok(())
}

#[test]
fn name_is_stored_only_if_it_leads_to_a_member() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    lab.form_cluster_of(2)?;
    let host = lab.host(2);
    let stranger = lab.host(3);
    stranger.weft("init --name stranger")?.ok()?;
    stranger.start_agent()?;

    mount_hosts_file(host)?;
    set_records(
        host,
        "10.99.0.11 hub.example
         10.99.0.12 own.example
         10.99.0.13 stranger.example
         127.0.1.1 loopback.example
         2001:db8::11 six.example",
    )?;

    host.weft("node connect 10.99.0")?.refused(2, &["ends in a number"])?;
    host.weft("node connect typo.example")?.refused(1, &["cannot resolve typo.example"])?;
    for name in ["own", "loopback", "six"] {
        let refusal = host.weft(&format!("node connect {name}.example"))?;
        refusal.refused(1, &["no IPv4 address of another host"])?;
    }
    host.weft("node connect hub.example:7000")?.refused(1, &["10.99.0.11", "UDP port 7000"])?;
    host.weft("node connect stranger.example")?.refused(1, &["cannot connect", "10.99.0.13"])?;
    host.sh(&format!("test ! -e {FILE}"))?;
    ensure!(!lab.node_states(2)?.contains_key("stranger"), "another cluster's node was accepted");

    host.sh(&format!("echo 'not a name' >{FILE}"))?;
    host.weft("node connect hub.example")?.refused(1, &["line 1", FILE, "delete that line"])?;
    host.sh(&format!("sed -i 1d {FILE}"))?;
    host.weft("node connect hub.example")?.ok()?;
    let stored = host.sh(&format!("cat {FILE}"))?;
    ensure!(stored == "hub.example", "{stored}");

    lab.finish();
    Ok(())
}

#[test]
fn name_is_refused_on_a_full_disk() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let host = lab.host(2);
    host.stop_agent(Stop::Gracefully)?;
    host.sh("cp -a /var/lib/weft /run/copy; mount -t tmpfs -o size=8m tmpfs /var/lib/weft
             cp -a /run/copy/. /var/lib/weft")?;
    host.start_agent()?;
    lab.wait_all_alive(TIMEOUT)?;

    mount_hosts_file(host)?;
    set_records(host, "10.99.0.11 hub.example spare.example")?;
    host.weft("node connect hub.example")?.ok()?;

    host.sh("cat /dev/zero >/var/lib/weft/ballast || true")?;
    host.weft("node connect spare.example")?.refused(1, &["cannot store", "free disk space"])?;
    host.weft("node connect hub.example")?.ok()?;

    host.sh("rm /var/lib/weft/ballast")?;
    host.weft("node connect spare.example")?.ok()?;
    let stored = host.sh(&format!("cat {FILE}"))?;
    ensure!(stored == "hub.example\nspare.example", "{stored}");

    lab.finish();
    Ok(())
}

#[test]
fn silent_dns_server_delays_no_start_or_stop() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let host = lab.host(2);
    host.stop_agent(Stop::Gracefully)?;

    // The C library waits 150 s for this server.
    let server = lab.host(1).inside(|| Ok(UdpSocket::bind("10.99.0.11:53")?))?;
    let resolv_conf = "nameserver 10.99.0.11\noptions timeout:30 attempts:5\n";
    fs::write(host.dir().join("resolv.conf"), resolv_conf)?;
    host.sh(&format!("echo hub.example >{FILE}"))?;
    lab.host(1).stop_agent(Stop::Gracefully)?;

    host.start_agent()?;
    server.set_read_timeout(Some(TIMEOUT))?;
    let mut query = [0; 512];
    server.recv(&mut query)?;
    ensure!(query[12..].starts_with(b"\x03hub\x07example"), "{query:?}");
    host.weft("node connect hub.example")?.refused(1, &["no DNS server responded"])?;

    let stopping = Instant::now();
    host.stop_agent(Stop::Gracefully)?;
    ensure!(stopping.elapsed() < Duration::from_secs(15), "systemd would have killed the agent");

    lab.finish();
    Ok(())
}

fn mount_hosts_file(host: &Host) -> anyhow::Result<()> {
    host.sh("touch /run/hosts; mount --bind /run/hosts /etc/hosts").map(drop)
}

fn set_records(host: &Host, records: &str) -> anyhow::Result<()> {
    host.sh(&format!("echo '{records}' >/run/hosts")).map(drop)
}

fn move_host(host: &Host, address: &str) -> anyhow::Result<()> {
    host.stop_agent(Stop::Gracefully)?;
    host.sh(&format!("ip addr flush dev eth0; ip addr add {address}/24 dev eth0"))?;
    host.start_agent()
}
