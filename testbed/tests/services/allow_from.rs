//! Published ports that admit only the clients in their `--allow-from` ranges.

use std::{
    io::Read as _,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{By, Echo, Lab, Stop, eventually, holds_for, in_network_namespace};

const TIMEOUT: Duration = Duration::from_mins(1);
/// The time after which a connection counts as dropped.
const SILENCE: Duration = Duration::from_millis(250);
const PORT: u16 = 8080;
const PROXIED: u16 = 8443;

/// Creates two hosts and the dual-stack network `app`. Clients run in the underlay's namespace.
fn lab() -> anyhow::Result<Lab> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24 --subnet fd00:40::/64")?;
    lab.underlay_sh("ip address add fd98::1/64 dev br0 nodad")?;
    for (index, host) in (1..).zip(lab.hosts()) {
        host.sh(&format!("ip address add fd98::1{index}/64 dev eth0 nodad"))?;
    }
    Ok(lab)
}

fn connect(lab: &Lab, ip: IpAddr, port: u16) -> anyhow::Result<TcpStream> {
    let connect = || Ok(TcpStream::connect_timeout(&SocketAddr::new(ip, port), SILENCE)?);
    in_network_namespace(&lab.underlay_namespace(), connect)
}

#[test]
fn every_entry_host_admits_only_listed_clients() -> anyhow::Result<()> {
    let lab = lab()?;
    let web = lab.host(2).container("web")?;
    web.attach("app", "")?;
    let _echo = Echo::start(&web, 80)?;
    let publish = |ranges: &str| {
        for port in [format!("{PORT}"), format!("{PROXIED} --proxy-protocol v2")] {
            let line = format!("publish web 80 --network app --port {port} --allow-from {ranges}");
            lab.host(1).weft(&line)?.ok()?;
        }
        anyhow::Ok(())
    };
    let v4 = [lab.host(1).address(), lab.host(2).address()];
    let v6: [IpAddr; 2] = ["fd98::11".parse()?, "fd98::12".parse()?];
    let expect = |open: &[IpAddr], closed: &[IpAddr]| {
        for (ip, port) in open.iter().flat_map(|ip| [(*ip, PORT), (*ip, PROXIED)]) {
            eventually(TIMEOUT, &format!("{ip} admits the client to {port}"), || {
                By::Tcp.ask(&lab.underlay_namespace(), SocketAddr::new(ip, port))
            })?;
        }
        for (ip, port) in closed.iter().flat_map(|ip| [(*ip, PORT), (*ip, PROXIED)]) {
            // A relay listens before its rule exists, and resets such a client in the meantime.
            if port == PROXIED && connect(&lab, ip, port).is_ok() {
                let answer = By::Tcp.ask(&lab.underlay_namespace(), SocketAddr::new(ip, port));
                ensure!(answer.is_err(), "the relay on {ip} serves the client");
                eventually(TIMEOUT, "the kernel drops the client", || {
                    connect(&lab, ip, port).err().ok_or("the handshake completes")
                })?;
            }
            ensure!(connect(&lab, ip, port).is_err(), "{ip} admits the client to {port}");
        }
        Ok(())
    };

    // A family without a range admits no client.
    publish(&lab.router().to_string())?;
    expect(&v4, &v6)?;

    // A container has its host's address, on that host as on the others. Its NAT address admits
    // nothing.
    let inside = web.namespace()?;
    let from_container = |ip, port| By::Tcp.ask(&inside, SocketAddr::new(ip, port));
    publish(&v4[1].to_string())?;
    for (ip, port) in v4.iter().flat_map(|ip| [(*ip, PORT), (*ip, PROXIED)]) {
        eventually(TIMEOUT, &format!("{ip} admits the container"), || from_container(ip, port))?;
    }
    publish("10.119.0.0/16")?;
    eventually(TIMEOUT, "h2 refuses its container", || {
        let to = SocketAddr::new(v4[1], PORT);
        ensure!(web.inside(|| Ok(TcpStream::connect_timeout(&to, SILENCE)?)).is_err());
        Ok(())
    })?;

    publish("198.51.100.0/24 --allow-from 198.51.100.0/25,fd98::/64")?;
    expect(&v6, &v4)?;

    // Neither a plain publish nor an unrelated update lifts the restriction.
    let plain = lab.host(2).weft(&format!("publish web 80 --port {PORT}"))?;
    ensure!(plain.code != 0, "{plain}");
    lab.host(2)
        .weft("service update web --publish-add published=81,target=80,allow-from=::1")?
        .ok()?;
    let shown = lab.host(2).weft("service inspect web")?.ok()?;
    ensure!(shown.contains("198.51.100.0/24,198.51.100.0/25,fd98::/64"), "{shown}");

    lab.host(1).stop_agent(Stop::Gracefully)?;
    ensure!(connect(&lab, v4[0], PORT).is_err(), "the port opened while the agent was stopped");
    lab.host(1).start_agent()?;
    expect(&v6[..1], &v4[..1])?;
    lab.finish();
    Ok(())
}

#[test]
fn busy_udp_flow_ends_when_its_client_is_removed() -> anyhow::Result<()> {
    let lab = lab()?;
    let web = lab.host(2).container("web")?;
    web.attach("app", "")?;
    let server = web.inside(|| Ok(UdpSocket::bind("0.0.0.0:80")?))?;
    let publish = |range: &str| {
        let line = format!("publish web 80 --network app --protocol udp --allow-from {range}");
        lab.host(1).weft(&line)?.ok()
    };
    let socket =
        in_network_namespace(&lab.underlay_namespace(), || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.set_read_timeout(Some(SILENCE))?;
    socket.connect((lab.host(1).address(), 80))?;
    server.set_read_timeout(Some(SILENCE))?;
    let client = SocketAddr::new(lab.router(), socket.local_addr()?.port());
    let arrives = || socket.send(b"?").and_then(|_| server.recv(&mut [0; 64]));
    let ask = || {
        arrives()?;
        server.send_to(b"!", client)?;
        socket.recv(&mut [0; 64])
    };
    // The backend's packets must not open the flow again.
    let is_silent = || {
        server.send_to(b"!", client)?;
        arrives().err().map(drop).context("the backend received a packet")
    };

    publish(&lab.router().to_string())?;
    // Enough packets to enter the flow cache.
    eventually(TIMEOUT, "the backend replies", || (0..200).try_for_each(|_| ask().map(drop)))?;
    publish("198.51.100.0/24")?;
    eventually(TIMEOUT, "the flow ends", is_silent)?;
    holds_for(SILENCE * 3, "the flow stays closed", is_silent)?;
    lab.finish();
    Ok(())
}

#[test]
fn port_of_another_process_is_not_filtered() -> anyhow::Result<()> {
    let lab = lab()?;
    let other = lab.host(2);
    for (port, proxy) in [(PORT, ""), (PROXIED, "--proxy-protocol v2")] {
        let listener = other.inside(|| Ok(TcpListener::bind(("0.0.0.0", port))?))?;
        let line = format!("publish web {port} --network app {proxy} --allow-from 198.51.100.0/24");
        lab.host(1).weft(&line)?.ok()?;
        eventually(TIMEOUT, "the port is reported as taken", || {
            other.finding("port-taken", &[&port.to_string()])
        })?;
        let mut client = eventually(TIMEOUT, "the process is reachable", || {
            connect(&lab, other.address(), port)
        })?;
        drop(listener.accept()?);
        ensure!(client.read(&mut [0])? == 0);
    }
    lab.finish();
    Ok(())
}
