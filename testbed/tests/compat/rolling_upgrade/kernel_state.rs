//! Replaces the agent of one host in both directions, while clients open new connections.

use std::{
    fs,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{By, Echo, Lab, eventually, pace, previous_release};

use super::{TIMEOUT, install, replace_agent};

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn kernel_state_is_adopted_without_refusing_connections() -> anyhow::Result<()> {
    let previous = previous_release()?;
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    let current = fs::read_link(host.dir().join("bin/weft"))?;
    install(host, &previous)?;
    lab.form_cluster()?;
    lab.create_network("app --ipv6")?;
    host.weft("service create shop --network app --port 80 -p 8080:80")?.ok()?;
    host.weft(&format!("publish shop 80 --port 8081 --host-ip {}", host.address()))?.ok()?;
    host.weft("policy deny app --to client")?.ok()?;
    let (web, client) = (host.container("web")?, host.container("client")?);
    let ipv6 = |mut ips: Vec<IpAddr>| ips.pop().filter(IpAddr::is_ipv6).context("no IPv6 address");
    let web_ip = ipv6(web.attach("app", "--service shop")?.ips().collect())?;
    let client_ip = ipv6(client.attach("app", "")?.ips().collect())?;
    let _echo = Echo::start(&web, 80)?;

    let mut targets = Vec::new();
    for vip in eventually(TIMEOUT, "the VIP resolves", || client.resolve("shop"))? {
        targets.push((client.namespace()?, SocketAddr::new(vip, 80)));
    }
    for port in [8080, 8081] {
        targets.push((lab.underlay_namespace(), SocketAddr::new(host.address(), port)));
    }
    let connect = || {
        targets.iter().try_for_each(|(from, to)| {
            By::Tcp.ask(from, *to).map(drop).with_context(|| format!("cannot connect to {to}"))
        })
    };
    eventually(TIMEOUT, "the service is reachable", connect)?;

    // The protected client sends one datagram, and then only receives.
    let sender = web.inside(|| Ok(UdpSocket::bind((web_ip, 5000))?))?;
    let receiver = client.inside(|| Ok(UdpSocket::bind((client_ip, 5000))?))?;
    receiver.set_read_timeout(Some(Duration::from_secs(2)))?;
    let stream = || {
        sender.send_to(b"x", (client_ip, 5000))?;
        receiver.recv(&mut [0]).map(drop).context("the UDP stream is blocked")
    };
    ensure!(stream().is_err(), "the policy does not protect the client");
    receiver.send_to(b"x", (web_ip, 5000))?;
    stream()?;

    for (step, binary) in [("upgrade", &current), ("rollback", &previous)] {
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            let clients = scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    connect()?;
                    pace(Duration::from_millis(1));
                    stream()?;
                }
                anyhow::Ok(())
            });
            let replaced =
                replace_agent(host, binary).and_then(|()| host.weft("status --wait 30s")?.ok());
            // The agent removes nothing from the kernel in its first 2 s.
            pace(Duration::from_secs(3));
            is_done.store(true, Ordering::Relaxed);
            clients.join().expect("the client thread does not panic").and(replaced)
        })
        .with_context(|| format!("during the {step}"))?;
    }
    lab.finish();
    Ok(())
}
