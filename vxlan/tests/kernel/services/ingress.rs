//! Tests of clients that connect through published ports.

use std::{
    collections::BTreeSet,
    io::{Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpStream},
    thread,
    time::Duration,
};

use tokio_util::task::TaskTracker;
use weft_model::{Protocol, Source};
use weft_vxlan::{Namespace, Table};

use crate::services::{
    pair::{GATEWAYS, attempt, eventually, run},
    site::{CLIENT, PublishedPort, addresses, on_site},
    traffic::{Answer, Failed, RequestError, TcpClient, probe, request, request_many},
};

const PORT: u16 = 8080;
const BOTH: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];
const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

#[test]
fn every_host_reaches_all_backends() {
    on_site(async |site| {
        site.open(&[PublishedPort::new(PORT, &[1, 2, 3])]).await;
        for host in [1, 2, 3] {
            for (ip, client) in addresses(host).into_iter().zip(addresses(CLIENT)) {
                for protocol in BOTH {
                    let answers = request_many(&site.client, protocol, (ip, PORT), 40);
                    let answers: Vec<_> = answers.into_iter().map(Result::unwrap).collect();
                    assert!(answers.iter().all(|answer| answer.client == client), "{answers:?}");
                    let containers: BTreeSet<_> = answers.iter().map(|a| a.container).collect();
                    assert_eq!(containers, [1, 2, 3].into(), "{ip} {protocol}");
                }
            }
        }
    });
}

#[test]
fn host_and_containers_reach_published_ports() {
    on_site(async |site| {
        let (far, near) = (PublishedPort::new(PORT, &[2]), PublishedPort::new(PORT + 1, &[1]));
        site.open(&[far, near]).await;
        let host = &site.hosts[&1].namespace;
        let cases: [(&Namespace, [IpAddr; 2], u8); 5] = [
            (host, addresses(1), 1),
            (host, LOOPBACK, 1),
            (&site.sandboxes[&1], addresses(1), 1),
            (&site.sandboxes[&1], addresses(2), 1),
            (&site.sandboxes[&3], addresses(1), 3),
        ];
        for (from, to, as_host) in cases {
            for (index, ip) in to.into_iter().enumerate() {
                for (port, container) in [(PORT, 2), (PORT + 1, 1)] {
                    for protocol in BOTH {
                        let answer = request(from, protocol, (ip, port));
                        let client = addresses(as_host)[index];
                        let expected = Ok(Answer { container, client });
                        // Containers appear with their own host's address, whichever host they
                        // connect to.
                        assert_eq!(answer, expected, "{protocol} {ip} {port}");
                    }
                }
            }
        }
    });
}

#[test]
fn address_bound_port_is_not_open_elsewhere() {
    on_site(async |site| {
        let local = |ip| PublishedPort { ip: Some(ip), ..PublishedPort::new(PORT, &[1, 2]) };
        let own =
            PublishedPort { ip: Some(addresses(1)[0]), ..PublishedPort::new(PORT + 1, &[1, 2]) };
        let ports = [local(LOOPBACK[0]), local(LOOPBACK[1]), own];
        let gate = &site.hosts[&1];
        gate.open(&ports);
        gate.is_open().await;
        for protocol in BOTH {
            for ip in LOOPBACK {
                request(&gate.namespace, protocol, (ip, PORT)).unwrap();
            }
            request(&site.client, protocol, (addresses(1)[0], PORT + 1)).unwrap();
            for ip in addresses(1) {
                for from in [&site.client, &site.sandboxes[&1]] {
                    let answer = probe(from, protocol, (ip, PORT));
                    assert!(answer.is_err(), "{protocol} {ip} {answer:?}");
                }
            }
            assert!(probe(&gate.namespace, protocol, (LOOPBACK[0], PORT + 1)).is_err());
        }
        // A remote client that routes 127.0.0.1 to the host cannot reach the port either.
        run(&site.client, "ip link set lo down; ip route flush table local type local 127.0.0.0/8");
        run(&site.client, "ip route flush table local type local 127.0.0.1");
        run(&site.client, "sysctl -qw net.ipv4.conf.all.route_localnet=1");
        run(&site.client, "ip route add 127.0.0.1 via 192.0.2.1 src 192.0.2.9");
        let answer = probe(&site.client, Protocol::Udp, (LOOPBACK[0], PORT));
        assert_eq!(answer, Err(RequestError::TimedOut));
    });
}

#[test]
fn snat_port_works_without_default_route() {
    on_site(async |site| {
        let port = PublishedPort { source: Source::Snat, ..PublishedPort::new(PORT, &[1, 2]) };
        site.open(&[port]).await;
        for container in [1, 2] {
            let sandbox = &site.sandboxes[&container];
            run(sandbox, "ip route del default; ip -6 route del default");
        }
        for (ip, gateway) in addresses(1).into_iter().zip(GATEWAYS) {
            for protocol in BOTH {
                let answers = request_many(&site.client, protocol, (ip, PORT), 20);
                let answers: Vec<_> = answers.into_iter().map(Result::unwrap).collect();
                assert!(answers.iter().all(|answer| answer.client == gateway), "{answers:?}");
                let containers: BTreeSet<_> = answers.iter().map(|a| a.container).collect();
                assert_eq!(containers, [1, 2].into(), "{ip} {protocol}");
            }
        }
    });
}

#[test]
fn empty_service_refuses_until_backend_exists() {
    on_site(async |site| {
        site.open(&[PublishedPort::new(PORT, &[])]).await;
        for ip in addresses(1) {
            let refused = request(&site.client, Protocol::Tcp, (ip, PORT));
            assert_eq!(refused, Err(RequestError::Refused), "{ip}");
        }
        site.open(&[PublishedPort::new(PORT, &[3])]).await;
        for ip in addresses(1) {
            for protocol in BOTH {
                assert_eq!(request(&site.client, protocol, (ip, PORT)).unwrap().container, 3);
            }
        }
    });
}

#[test]
fn host_failure_spares_other_hosts() {
    on_site(async |mut site| {
        site.open(&[PublishedPort::new(PORT, &[3])]).await;
        let [v4, v6] = addresses(2);
        let mut stays = [v4, v6].map(|ip| TcpClient::start(&site.client, (ip, PORT)).unwrap());
        let dead = site.hosts.remove(&1).unwrap();
        run(&dead.namespace, "ip link set eth0 down");
        drop(dead);
        for connection in &mut stays {
            connection.check_alive().unwrap();
        }
        let answers = request_many(&site.client, Protocol::Tcp, (v4, PORT), 10);
        assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    });
}

#[test]
fn published_connections_survive_restart() {
    on_site(async |mut site| {
        site.open(&[PublishedPort::new(PORT, &[2])]).await;
        let (client, to) = (&site.client, (addresses(1)[0], PORT));
        let mut connection = TcpClient::start(client, to).unwrap();
        for n in [1, 2] {
            let gate = site.hosts.remove(&n).unwrap();
            let host = gate.namespace.clone();
            let list = || run(&host, "nft -a list table inet weft-publish");
            let before = list();
            let gate = gate
                .restart(async || {
                    connection.check_alive().unwrap();
                    assert_eq!(request(client, Protocol::Tcp, to).unwrap().container, 2);
                })
                .await;
            gate.is_open().await;
            // Rule handles would change if the table had been reloaded.
            assert_eq!(list(), before);
            connection.check_alive().unwrap();
            site.hosts.insert(n, gate);
        }
    });
}

#[test]
fn published_port_rules_are_repaired() {
    on_site(async |site| {
        site.open(&[PublishedPort::new(PORT, &[2])]).await;
        let gate = &site.hosts[&1];
        let to = (addresses(1)[0], PORT);
        let mut connection = TcpClient::start(&site.client, to).unwrap();
        for harm in [
            "nft flush ruleset",
            "nft delete table inet weft-publish",
            "nft flush chain inet weft-publish published",
            "nft flush map inet weft-publish any4",
            "nft add element inet weft-publish any4 '{ tcp . 9 : 169.254.192.1 . 9 }'",
            "nft insert rule inet weft-publish prerouting accept",
        ] {
            let repairs = gate.status().repairs;
            let list = || attempt(&gate.namespace, "nft -s list table inet weft-publish");
            let before = Ok(list().unwrap());
            run(&gate.namespace, harm);

            eventually(harm, async || {
                if gate.status().repairs > repairs && list() == before {
                    Ok(())
                } else {
                    Err(format!("{:?} {:?}", gate.status(), list()))
                }
            })
            .await;

            // The host's other tables are repaired separately, so retry.
            eventually("clients are served", async || {
                request(&site.client, Protocol::Tcp, to)
                    .map(drop)
                    .map_err(|error| format!("{error:?}"))
            })
            .await;
        }
        connection.check_alive().unwrap();
    });
}

#[test]
fn repair_during_interface_change_is_counted() {
    on_site(async |site| {
        site.open(&[PublishedPort::new(PORT, &[2])]).await;
        let gate = &site.hosts[&1];
        let drift = || gate.plane.status().borrow().host[&Table::Rules].drift;
        // The data plane handles simultaneous events in random order, so try several times.
        for round in 0..8 {
            let before = (gate.status().repairs, drift());
            run(&gate.namespace, &format!("ip link set eth0 alias round{round}"));
            tokio::time::sleep(Duration::from_millis(50)).await;
            // Block the only worker thread until the delayed pass for the interface is due.
            let host = gate.namespace.clone();
            let harm = async move { run(&host, "sleep 0.5; nft flush ruleset") };
            TaskTracker::new().spawn(harm).await.unwrap();
            eventually("both repairs are counted", async || {
                let now = (gate.status().repairs, drift());
                let is_counted = now.0 > before.0 && now.1 > before.1;
                is_counted.ok_or_else(|| format!("{before:?} became {now:?}"))
            })
            .await;
        }
    });
}

/// Echoes data through a proxied port. Returns the PROXY header that the backend received, and the
/// client's address.
fn proxied(from: &Namespace, to: (IpAddr, u16)) -> Result<(Vec<u8>, SocketAddr), Failed> {
    let mut stream = from.run(|| Ok::<_, Failed>(TcpStream::connect(to)?))?;
    stream.set_read_timeout(Some(crate::services::traffic::TIMEOUT))?;
    // Send more than the buffers hold, to exercise backpressure.
    let words = (0..1 << 16).map(|n: u32| n.to_le_bytes()[1]).collect::<Vec<_>>().repeat(64);
    let (mut sender, sent) = (stream.try_clone()?, words.clone());
    let saying = thread::spawn(move || {
        sender.write_all(&sent).and_then(|()| sender.shutdown(Shutdown::Write))
    });
    let mut received = Vec::new();
    stream.read_to_end(&mut received)?;
    saying.join().unwrap()?;
    let line = received.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    let header = if to.0.is_ipv4() { 28 } else { 52 };
    assert_eq!(received.len(), line + header + words.len());
    assert!(received.ends_with(&words), "the echo differs from the request");
    Ok((received[line..line + header].to_vec(), stream.local_addr()?))
}

#[test]
fn proxy_sends_client_address() {
    on_site(async |site| {
        let port = PublishedPort { proxied: true, ..PublishedPort::new(PORT, &[1, 2]) };
        site.open(std::slice::from_ref(&port)).await;
        let mut destinations = addresses(1).map(|ip| (&site.client, ip)).to_vec();
        destinations.extend(LOOPBACK.map(|ip| (&site.hosts[&1].namespace, ip)));
        for (from, ip) in destinations {
            let (header, client) =
                proxied(from, (ip, PORT)).unwrap_or_else(|error| panic!("{ip}: {error:?}"));
            let octets = |ip: IpAddr| match ip {
                IpAddr::V4(ip) => ip.octets().to_vec(),
                IpAddr::V6(ip) => ip.octets().to_vec(),
            };
            let ports = [client.port().to_be_bytes(), PORT.to_be_bytes()].concat();
            let expected = [octets(client.ip()), octets(ip), ports].concat();
            assert!(header.starts_with(b"\r\n\r\n\0\r\nQUIT\n\x21"), "{header:?}");
            assert!(header.ends_with(&expected), "{header:?} of {client}");
        }

        // Unpublishing the port keeps existing connections open.
        let gate = &site.hosts[&1];
        let to = (addresses(1)[0], PORT);
        let mut connection = TcpClient::start(&site.client, to).unwrap();
        connection.discard(28);
        gate.open(&[]);
        gate.is_open().await;
        assert_eq!(request(&site.client, Protocol::Tcp, to), Err(RequestError::Refused));
        connection.check_alive().unwrap();

        // Without a backend, the proxy accepts the connection and then resets it.
        gate.open(&[PublishedPort { containers: Vec::new(), ..port }]);
        gate.is_open().await;
        assert_eq!(request(&site.client, Protocol::Tcp, to), Err(RequestError::Refused));
    });
}
