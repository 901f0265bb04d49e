//! Tests of source addresses and connection resets for external clients of published ports.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use weft_model::{Protocol, Source};

use crate::services::{
    pair::{GATEWAYS, eventually, ips, mac, run},
    site::{CLIENT, PublishedPort, addresses, on_site},
    traffic::{RequestError, TcpClient, UdpClient, request, request_many},
};

const PORT: u16 = 8080;
const BOTH: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

#[test]
fn source_port_is_shared_across_ingress_hosts() {
    on_site(async |site| {
        site.open(&[PublishedPort::new(PORT, &[1])]).await;
        for (index, client) in addresses(CLIENT).into_iter().enumerate() {
            let at = |host| (addresses(host)[index], PORT);
            let open = |host| TcpClient::start_from(&site.client, 4000, at(host));
            let mut all = [2, 3, 1].map(|host| open(host).unwrap());
            for _ in 0..3 {
                for connection in &mut all {
                    assert_eq!(connection.answer.client, client);
                    connection.check_alive().unwrap();
                }
            }
            // Each connected socket accepts replies only from the host that it sent to.
            let senders = [2, 3, 1].map(|host| UdpClient::start_from(&site.client, 4000, at(host)));
            for _ in 0..3 {
                for sender in &senders {
                    assert_eq!(sender.request(8).map(|answer| answer.client), Ok(client));
                }
            }
        }
    });
}

#[test]
fn source_mode_is_per_port() {
    on_site(async |site| {
        let masked = PublishedPort { source: Source::Snat, ..PublishedPort::new(PORT, &[1, 2]) };
        site.open(&[masked, PublishedPort::new(PORT + 1, &[1, 2])]).await;
        for host in [1, 3] {
            for (index, ip) in addresses(host).into_iter().enumerate() {
                for (port, client) in
                    [(PORT, GATEWAYS[index]), (PORT + 1, addresses(CLIENT)[index])]
                {
                    for protocol in BOTH {
                        let answers = request_many(&site.client, protocol, (ip, port), 12);
                        let seen = answers.iter().map(|answer| answer.unwrap().client);
                        assert!(seen.clone().all(|ip| ip == client), "{port}: {answers:?}");
                    }
                }
            }
        }
        // Long-lived connections keep working in both modes.
        for port in [PORT, PORT + 1] {
            let mut all = [1, 2, 3].map(|host| {
                TcpClient::start_from(&site.client, 5000, (addresses(host)[0], port)).unwrap()
            });
            for _ in 0..3 {
                all.iter_mut().for_each(|connection| connection.check_alive().unwrap());
            }
        }
    });
}

#[test]
fn client_in_overlay_subnet_is_served() {
    on_site(async |site| {
        let masked =
            PublishedPort { source: Source::Snat, ..PublishedPort::new(PORT + 1, &[1, 2]) };
        site.open(&[PublishedPort::new(PORT, &[1, 2]), masked]).await;
        // Test an unused overlay address and one that belongs to a container.
        for client in ["10.1.0.77", "10.1.0.3"] {
            let host = addresses(1)[0];
            run(&site.client, &format!("ip address add {client}/32 dev lo"));
            run(&site.client, &format!("ip route replace {host} dev eth0 src {client}"));
            run(
                &site.hosts[&1].namespace,
                &format!("ip route add {client} via {}", addresses(CLIENT)[0]),
            );
            for (port, seen) in [(PORT, host), (PORT + 1, GATEWAYS[0])] {
                for protocol in BOTH {
                    let answers = request_many(&site.client, protocol, (host, port), 12);
                    let answers: Vec<_> = answers.into_iter().map(Result::unwrap).collect();
                    assert!(answers.iter().all(|answer| answer.client == seen), "{answers:?}");
                }
            }
        }
    });
}

#[test]
fn removed_endpoint_resets_connections() {
    on_site(async |site| {
        site.open(&[PublishedPort::new(PORT, &[2])]).await;
        let targets = addresses(1).map(|ip| (ip, PORT));
        let mut old = targets.map(|to| TcpClient::start(&site.client, to).unwrap());
        site.open(&[PublishedPort::new(PORT, &[3])]).await;
        old.iter_mut().for_each(|connection| connection.check_alive().unwrap());
        run(&site.sandboxes[&2], "ip link set eth0 down");
        site.hosts[&1].change(|network, _| drop(network.remotes.remove(&mac(2))));
        for connection in &mut old {
            assert_eq!(connection.check_alive(), Err(RequestError::Refused));
        }

        for to in targets {
            assert_eq!(request(&site.client, Protocol::Tcp, to).unwrap().container, 3);
        }
    });
}

#[test]
fn unreachable_host_resets_unanswered_connections() {
    on_site(async |site| {
        site.open(&[PublishedPort::new(PORT, &[2])]).await;
        let to = (addresses(1)[0], PORT);
        let mut connection = TcpClient::start(&site.client, to).unwrap();
        let silent = ips(2).map(|ip: IpAddr| (ip, Duration::from_secs(1)));
        // The host is considered unreachable, but its containers still reply.
        site.hosts[&1].change(|_, balance| {
            balance.silent = silent.into();
            balance.frontends.values_mut().for_each(|pool| {
                std::sync::Arc::make_mut(pool).backends.clear();
            });
        });
        eventually("new connections are refused", async || {
            match request(&site.client, Protocol::Tcp, to) {
                Err(RequestError::Refused) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        let since = Instant::now();
        while since.elapsed() < Duration::from_secs(4) {
            connection.check_alive().unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        run(&site.hosts[&2].namespace, "ip link set eth0 down");
        assert_eq!(connection.check_alive(), Err(RequestError::Refused));
    });
}
