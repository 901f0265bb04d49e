//! Tests that the agent does not take its own sockets for those of another process.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::fd::OwnedFd,
    process::{Child, Command, Stdio},
};

use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use socket2::Socket;
use weft_desired::HostPort;
use weft_model::{Family, Protocol};

use crate::services::{
    pair::{eventually, run},
    site::{PublishedPort, Site, addresses, on_site},
    traffic::request,
};

/// Starts processes that hold this process's sockets on `port`, as a child does before `exec`. They
/// exit when their standard input is closed.
fn hold(port: u16) -> Vec<Child> {
    let process = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
    let holders = fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| {
        let fd = entry.ok()?.file_name().to_str()?.parse().ok()?;
        let socket = Socket::from(pidfd_getfd(&process, fd, PidfdGetfdFlags::empty()).ok()?);
        (socket.local_addr().ok()?.as_socket()?.port() == port).then_some(())?;
        Command::new("cat").stdin(Stdio::piped()).stdout(OwnedFd::from(socket)).spawn().ok()
    });
    holders.collect()
}

/// Checks that host 1 forwards `port` and reports no conflict.
fn assert_open(site: &Site, port: u16) {
    assert_eq!(site.hosts[&1].status().taken, BTreeMap::new());
    for (ip, protocol) in addresses(1).into_iter().flat_map(|ip| PROTOCOLS.map(|it| (ip, it))) {
        assert_eq!(request(&site.client, protocol, (ip, port)).unwrap().container, 1);
    }
}

const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

#[test]
fn port_reopens_while_child_holds_its_socket() {
    // No other test uses this port, because `hold` sees their sockets too.
    const PORT: u16 = 7931;
    on_site(async |site| {
        let (gate, published) = (&site.hosts[&1], [PublishedPort::new(PORT, &[1])]);
        site.open(&published).await;
        let children = hold(PORT);
        assert!(children.len() >= 4, "{children:?}");
        gate.open(&[]);
        gate.is_open().await;

        let ports = PROTOCOLS.map(|protocol| HostPort {
            ip: None,
            family: Family::V4,
            protocol,
            port: PORT,
        });
        assert_eq!(gate.plane.host_ports().scan(&BTreeSet::from(ports)).unwrap(), BTreeMap::new());
        site.open(&published).await;
        assert_open(&site, PORT);

        let sockets = || run(&gate.namespace, &format!("ss -Hune4a sport = {PORT}"));
        let held = sockets();
        for mut child in children {
            child.wait().unwrap();
        }
        eventually("the port is reserved again", async || match sockets() {
            now if now.is_empty() || now == held => Err(now),
            _ => Ok(()),
        })
        .await;
        assert_open(&site, PORT);
    });
}

#[test]
fn proxied_port_becomes_forwarded_without_conflict() {
    on_site(async |site| {
        let port = PublishedPort::new(8080, &[1]);
        site.open(&[PublishedPort { proxied: true, ..port.clone() }]).await;
        site.open(&[port]).await;
        assert_open(&site, 8080);
    });
}

#[test]
fn executed_program_inherits_no_kernel_object() {
    on_site(async |site| {
        site.open(&[PublishedPort { proxied: true, ..PublishedPort::new(8080, &[1]) }]).await;
        let open = run(&site.client, "ls -l /proc/self/fd/");
        let inherited = ["socket:", "anon_inode:", "net:"].map(|kind| open.contains(kind));
        assert_eq!(inherited, [false; 3], "{open}");
    });
}
