//! Tests of conflicts between published ports and other processes.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::MaybeUninit,
    net::{IpAddr, TcpListener, UdpSocket},
    thread::{self, JoinHandle},
};

use nix::mount::{MsFlags, mount};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use weft_desired::HostPort;
use weft_model::{Family, Protocol};
use weft_vxlan::Namespace;

use crate::services::{
    pair::{eventually, run},
    site::{PublishedPort, Site, addresses, on_site},
    traffic::{Failed, RequestError, TcpClient, UdpClient, request},
};

const PORT: u16 = 8080;

fn host_port(protocol: Protocol, family: Family) -> HostPort {
    HostPort { ip: None, family, protocol, port: PORT }
}

fn listen(namespace: &Namespace, at: &str) -> Result<TcpListener, Failed> {
    namespace.run(|| Ok::<_, Failed>(TcpListener::bind((at, PORT))?))
}

fn receive(namespace: &Namespace, at: &str) -> Result<UdpSocket, Failed> {
    namespace.run(|| Ok::<_, Failed>(UdpSocket::bind((at, PORT))?))
}

#[test]
fn published_port_is_reserved() {
    on_site(async |site| {
        site.open(&[PublishedPort::new(PORT, &[1])]).await;
        let gate = &site.hosts[&1];
        for at in ["0.0.0.0", "127.0.0.1", "192.0.2.1", "::", "::1", "2001:db8::1"] {
            assert!(listen(&gate.namespace, at).is_err(), "{at} tcp");
            assert!(receive(&gate.namespace, at).is_err(), "{at} udp");
        }
        // A scan does not report weft's own reservation as a conflict.
        let own = BTreeSet::from([host_port(Protocol::Tcp, Family::V4)]);
        assert_eq!(gate.plane.host_ports().scan(&own).unwrap(), BTreeMap::new());
        gate.open(&[]);
        gate.is_open().await;
        listen(&gate.namespace, "::").unwrap();
        receive(&gate.namespace, "::").unwrap();
    });
}

#[test]
fn busy_port_is_reported_then_published() {
    on_site(async |site| {
        let gate = &site.hosts[&1];
        let listener = listen(&gate.namespace, "127.0.0.1").unwrap();
        let socket = receive(&gate.namespace, "0.0.0.0").unwrap();
        let own = std::process::id().to_string();
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let port = host_port(protocol, Family::V4);
            let both = BTreeSet::from([port, host_port(protocol, Family::V6)]);
            let mut refused = gate.plane.host_ports().scan(&both).unwrap();
            let taken = refused.remove(&port).unwrap();
            assert_eq!(refused, BTreeMap::new());
            assert_eq!(
                taken.owner.as_ref().map(|owner| owner.pid.to_string()),
                Some(own.clone()),
                "{taken:?}"
            );
            let text = taken.to_string();
            let named = format!("0.0.0.0:{PORT}/{protocol} is in use by kernel-");
            assert!(text.contains(&named), "{text}");
        }

        // Publishing skips the busy IPv4 ports and opens the IPv6 ports.
        site.open(&[PublishedPort::new(PORT, &[2])]).await;
        let status = gate.status();
        assert_eq!(status.taken.len(), 2, "{status:?}");
        assert!(status.taken.values().all(|owner| owner.contains(&own)), "{status:?}");
        let [v4, v6]: [IpAddr; 2] = addresses(1);
        assert!(request(&site.client, Protocol::Tcp, (v4, PORT)).is_err());
        assert_eq!(request(&site.client, Protocol::Tcp, (v6, PORT)).unwrap().container, 2);

        drop((listener, socket));
        eventually("the freed port is published", async || match gate.status() {
            status if status.taken.is_empty() && status.open.len() == 4 => Ok(()),
            status => Err(format!("{status:?}")),
        })
        .await;
        assert_eq!(request(&site.client, Protocol::Tcp, (v4, PORT)).unwrap().container, 2);
        assert_eq!(request(&site.client, Protocol::Udp, (v4, PORT)).unwrap().container, 2);
    });
}

#[test]
fn port_scan_reads_processes_once() {
    on_site(async |site| {
        let gate = &site.hosts[&1];
        let bind = |port| {
            let bound = gate.namespace.run(|| Ok::<_, Failed>(TcpListener::bind(("::", port))?));
            bound.unwrap()
        };
        let first = 20_000;
        let listeners: Vec<_> = (first..first + 400).map(bind).collect();
        let ports = |count: u16| -> BTreeSet<HostPort> {
            let numbers = first..first + count;
            let (ip, family, protocol) = (None, Family::V6, Protocol::Tcp);
            numbers.map(|port| HostPort { ip, family, protocol, port }).collect()
        };
        // Only this test uses a new instance of procfs, so its events come from the scan.
        mount(Some("proc"), "/proc", Some("proc"), MsFlags::empty(), None::<&str>).unwrap();
        let watcher = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap();
        // Watch closes too, because inotify merges identical consecutive events.
        inotify::add_watch(&watcher, "/proc", WatchFlags::OPEN | WatchFlags::CLOSE_NOWRITE)
            .unwrap();

        let taken = gate.plane.host_ports().scan(&ports(400)).unwrap();
        let own = std::process::id();
        let is_own = |taken: &weft_desired::Taken| {
            taken.owner.as_ref().is_some_and(|owner| owner.pid == own)
        };
        assert!(taken.len() == 400 && taken.values().all(is_own), "{taken:?}");
        let (mut buffer, mut listings) = ([MaybeUninit::uninit(); 4096], 0);
        let mut events = inotify::Reader::new(&watcher, &mut buffer);
        while let Ok(event) = events.next() {
            let is_listing =
                event.file_name().is_none() && event.events().contains(ReadFlags::OPEN);
            listings += usize::from(is_listing);
        }
        assert_eq!(listings, 1);
        drop(listeners);
    });
}

#[test]
fn udp_flow_follows_published_port_changes() {
    on_site(async |site| {
        let [v4, v6]: [IpAddr; 2] = addresses(1);
        let senders = [v4, v6].map(|ip| UdpClient::start(&site.client, (ip, PORT)));
        // Create conntrack entries that point to the host itself, before the port is published.
        for sender in &senders {
            assert!(sender.probe(8).is_err());
        }
        let led_to = async |container: u8| {
            eventually(&format!("container {container} answers"), async || {
                let answers = senders.each_ref().map(|sender| sender.probe(8).map(|a| a.container));
                if answers.iter().all(|answer| *answer == Ok(container)) {
                    Ok(())
                } else {
                    Err(format!("{answers:?}"))
                }
            })
            .await;
        };
        site.open(&[PublishedPort::new(PORT, &[1])]).await;
        led_to(1).await;
        // Move the port to another service with another frontend.
        let other = PublishedPort::new(PORT + 1, &[1]);
        site.open(&[other, PublishedPort::new(PORT, &[2])]).await;
        led_to(2).await;
        site.open(&[]).await;
        eventually("the port stops replying", async || {
            if senders.iter().all(|sender| sender.probe(8).is_err()) {
                Ok(())
            } else {
                Err("a sender still gets replies".into())
            }
        })
        .await;
    });
}

#[test]
fn restart_flushes_misdirected_udp_flow() {
    on_site(async |mut site| {
        site.open(&[PublishedPort::new(PORT, &[1])]).await;
        let [own, _] = addresses(1);
        let sender = UdpClient::start(&site.client, (own, PORT));
        let gate = site.hosts.remove(&1).unwrap();
        let host = gate.namespace.clone();
        // Leaves the entry that remains if the agent exits just after it has changed the table.
        let misdirect = async || {
            let hook = "type nat hook prerouting priority -190";
            let rule = format!("udp dport {PORT} dnat to {own}:9");
            run(&host, &format!("nft 'add table ip early; add chain ip early in {{ {hook}; }}'"));
            run(&host, &format!("nft add rule ip early in {rule}"));
            assert!(sender.probe(8).is_err());
            run(&host, "nft delete table ip early");
            assert!(sender.probe(8).is_err());
        };

        let _gate = gate.restart(misdirect).await;

        eventually("the flow reaches the container", async || {
            sender.probe(8).map(drop).map_err(|error| format!("{error:?}"))
        })
        .await;
    });
}

#[test]
fn restart_ends_udp_flows_of_a_closed_port() {
    on_site(async |mut site| {
        site.open(&[PublishedPort::new(PORT, &[1])]).await;
        let senders = addresses(1).map(|ip| UdpClient::start(&site.client, (ip, PORT)));
        assert!(senders.iter().all(|sender| sender.request(8).is_ok()));

        let gate = site.hosts.remove(&1).unwrap().restart_without_ports().await;

        eventually("no flow is translated", async || {
            let has_reply = senders.each_ref().map(|it| it.probe(8).is_ok()).contains(&true);
            let list = "conntrack -L -p udp --dst-nat 2>/dev/null";
            let left = run(&gate.namespace, list) + &run(&gate.network_namespace(), list);
            if has_reply || !left.is_empty() { Err(left) } else { Ok(()) }
        })
        .await;
    });
}

#[test]
fn unanswered_syn_follows_a_moved_port() {
    on_site(async |site| {
        site.open(&[tcp_port(PORT, &[1])]).await;
        let open = addresses(1).map(|ip| TcpClient::start(&site.client, (ip, PORT)).unwrap());
        let clients = connect_unanswered(&site).await;

        site.open(&[tcp_port(PORT + 1, &[1]), tcp_port(PORT, &[2])]).await;

        assert_eq!(results(clients).await, [Ok(2); 2]);
        assert_eq!(open.map(|mut it| it.check_alive()), [Ok(()); 2]);
    });
}

#[test]
fn unanswered_syn_is_refused_by_a_closed_port() {
    on_site(async |site| {
        site.open(&[tcp_port(PORT, &[1])]).await;
        let clients = connect_unanswered(&site).await;

        site.open(&[]).await;

        assert_eq!(results(clients).await, [Err(RequestError::Refused); 2]);
    });
}

#[test]
fn restart_refuses_unanswered_syn_of_a_closed_port() {
    on_site(async |mut site| {
        site.open(&[tcp_port(PORT, &[1])]).await;
        let clients = connect_unanswered(&site).await;

        let _gate = site.hosts.remove(&1).unwrap().restart_without_ports().await;

        assert_eq!(results(clients).await, [Err(RequestError::Refused); 2]);
    });
}

/// Returns a port without UDP, which would cause a flush by itself.
fn tcp_port(port: u16, containers: &[u8]) -> PublishedPort {
    PublishedPort { protocols: &[Protocol::Tcp], ..PublishedPort::new(port, containers) }
}

/// A client that is connecting. It returns the number of the container that answers.
type Connecting = JoinHandle<Result<u8, RequestError>>;

/// Makes container 1 drop SYNs, and starts a connection to each address of its host.
async fn connect_unanswered(site: &Site) -> [Connecting; 2] {
    let chain = "chain in { type filter hook input priority 0; tcp flags == syn drop; }";
    run(&site.sandboxes[&1], &format!("nft 'table inet test {{ {chain}; }}'"));
    let clients = addresses(1).map(|ip| {
        let client = site.client.clone();
        thread::spawn(move || TcpClient::start(&client, (ip, PORT)).map(|it| it.answer.container))
    });
    eventually("the host has translated both SYNs", async || {
        let list = "for f in ipv4 ipv6; do conntrack -L -f $f -p tcp 2>/dev/null; done";
        let entries = run(&site.hosts[&1].namespace, list);
        if entries.matches("SYN_SENT").count() == 2 { Ok(()) } else { Err(entries) }
    })
    .await;
    clients
}

async fn results(clients: [Connecting; 2]) -> [Result<u8, RequestError>; 2] {
    tokio::task::spawn_blocking(|| clients.map(|it| it.join().unwrap())).await.unwrap()
}

#[test]
fn remote_address_is_not_hijacked() {
    on_site(async |site| {
        let at = |host: u8| {
            addresses(host)
                .map(|ip| PublishedPort { ip: Some(ip), ..PublishedPort::new(PORT, &[1]) })
        };
        site.open(&[at(1), at(2)].concat()).await;
        let [first, second] = [1, 2].map(|host| &site.hosts[&host].namespace);
        for (own, others) in addresses(1).into_iter().zip(addresses(2)) {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                assert_eq!(request(&site.client, protocol, (own, PORT)).unwrap().container, 1);
                assert_eq!(request(first, protocol, (own, PORT)).unwrap().container, 1);
            }
            // Host 2 serves the connection, so the backend sees host 1 as an external client.
            let sees = request(first, Protocol::Tcp, (others, PORT)).unwrap().client;
            assert!(addresses(1).contains(&sees), "{sees}");
            run(
                second,
                "nft add table inet closed; nft add chain inet closed in '{ type filter hook prerouting priority -300; }'",
            );
            run(
                second,
                &format!(
                    "nft add rule inet closed in th dport {PORT} meta l4proto tcp reject with tcp reset"
                ),
            );
            assert_eq!(request(first, Protocol::Tcp, (others, PORT)), Err(RequestError::Refused));
            run(second, "nft delete table inet closed");
        }
    });
}
