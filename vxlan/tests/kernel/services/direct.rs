//! Tests of clients that connect to a service's backends directly as well as through its VIP.

use weft_model::Protocol;

use crate::services::{
    pair::{Service, VIPS, eventually, ips, mac, on_pair, run},
    traffic::{Answer, TcpClient, UdpClient, request, request_many, serve},
};

#[test]
fn direct_connections_to_backends_work() {
    on_pair(&[1, 2, 3, 11], async |pair| {
        for container in [2, 3, 11] {
            serve(container, pair.sandbox(container), 8080);
        }
        pair.serve(&Service::new(80, 8080, &[2, 3, 11]).balance(1)).await;
        // Some of the clients are backends themselves.
        for (client, container) in [(1, 2), (1, 11), (2, 3), (2, 11), (11, 2)] {
            for (family, ip) in ips(container).into_iter().enumerate() {
                for protocol in [Protocol::Tcp, Protocol::Udp] {
                    for answer in request_many(pair.sandbox(client), protocol, (ip, 8080), 5) {
                        let client = ips(client)[family];
                        assert_eq!(answer, Ok(Answer { container, client }), "{client} to {ip}");
                    }
                }
            }
        }
        // Only the client's host redirects the connection through its gateway.
        let tracked = run(&pair.one.network_namespace(), "conntrack -L -s 10.1.0.11 2>&1");
        assert!(!tracked.contains("dst=10.1.0.2 "), "{tracked}");
        let tracked = run(&pair.two.network_namespace(), "conntrack -L -s 10.1.0.11 2>&1");
        assert!(tracked.contains("dst=10.1.0.2 "), "{tracked}");
    });
}

#[test]
fn source_port_is_shared_by_vip_and_backends() {
    on_pair(&[1, 2, 3, 11], async |pair| {
        for container in [2, 3, 11] {
            serve(container, pair.sandbox(container), 8080);
        }
        let client = pair.sandbox(1);
        for (port, target, first) in [(Some(80), Some(8080), 20_000), (None, None, 22_000)] {
            let service = Service { port, target, ..Service::new(80, 8080, &[2, 3, 11]) };
            pair.serve(&service.balance(1)).await;
            let port = port.unwrap_or(8080);
            for (family, vip) in VIPS.into_iter().enumerate() {
                let mut open = Vec::new();
                for source in first..first + 20 {
                    let found = TcpClient::start_from(client, source, (vip, port));
                    open.push(found.unwrap_or_else(|error| panic!("{vip} {error:?}")));
                    let sender = UdpClient::start_from(client, source, (vip, port));
                    sender.request(8).unwrap_or_else(|error| panic!("{vip} {error:?}"));
                }
                for source in first..first + 20 {
                    for container in [2, 3, 11] {
                        let to = (ips(container)[family], 8080);
                        let found = TcpClient::start_from(client, source, to);
                        let found =
                            found.unwrap_or_else(|error| panic!("{source} {to:?} {error:?}"));
                        assert_eq!(found.answer.container, container);
                        open.push(found);
                        let sender = UdpClient::start_from(client, source, to);
                        let found = sender.request(8);
                        assert_eq!(found.map(|answer| answer.container), Ok(container), "{to:?}");
                    }
                }
                // Repeat in the opposite order, with the VIP connections last.
                for source in first + 1000..first + 1020 {
                    for container in [2, 3, 11] {
                        let to = (ips(container)[family], 8080);
                        open.push(TcpClient::start_from(client, source, to).unwrap());
                    }
                    let found = TcpClient::start_from(client, source, (vip, port));
                    open.push(found.unwrap_or_else(|error| panic!("{source} {error:?}")));
                }
                for connection in &mut open {
                    connection.check_alive().unwrap();
                }
            }
            run(&pair.one.network_namespace(), "conntrack -F 2>&1");
        }
    });
}

#[test]
fn existing_connections_survive_service_changes() {
    on_pair(&[1, 2, 11], async |pair| {
        let to: Vec<_> = [2, 11]
            .into_iter()
            .flat_map(|container| ips(container).map(|ip| (container, ip)))
            .collect();
        for container in [2, 11] {
            serve(container, pair.sandbox(container), 8080);
        }
        let client = pair.sandbox(1);
        let mut open: Vec<_> =
            to.iter().map(|(_, ip)| TcpClient::start(client, (*ip, 8080)).unwrap()).collect();
        let senders: Vec<_> = to
            .iter()
            .map(|(container, ip)| (container, UdpClient::start(client, (*ip, 8080))))
            .collect();
        let mut go_on = |when: &str| {
            for connection in &mut open {
                connection.check_alive().unwrap_or_else(|error| panic!("{when}: {error:?}"));
            }
            for (container, sender) in &senders {
                assert_eq!(
                    sender.request(8).map(|answer| answer.container),
                    Ok(**container),
                    "{when}"
                );
            }
        };
        go_on("before");
        pair.serve(&Service::new(80, 8080, &[2, 11]).balance(1)).await;
        go_on("as backends");
        pair.serve(&Service::new(80, 8080, &[2]).balance(1)).await;
        go_on("after removing a backend");
        pair.one.withdraw();
        go_on("after removing the service");
    });
}

#[test]
fn direct_fragments_are_delivered() {
    on_pair(&[1, 2, 11], async |pair| {
        for container in [2, 11] {
            serve(container, pair.sandbox(container), 8080);
            serve(container, pair.sandbox(container), 9090);
        }
        pair.serve(&Service::new(80, 8080, &[2, 11]).balance(1)).await;
        for ip in [2, 11].into_iter().flat_map(ips) {
            // Test the service's target port and a port that is not part of the service.
            for port in [8080, 9090] {
                let sender = UdpClient::start(pair.sandbox(1), (ip, port));
                for length in [8, 5_000, 20_000] {
                    let answer = sender.request(length);
                    answer.unwrap_or_else(|error| panic!("{length} to {ip} {port} {error:?}"));
                }
            }
        }
    });
}

#[test]
fn client_mac_timeout_is_refreshed() {
    on_pair(&[1, 2], async |pair| {
        serve(2, pair.sandbox(2), 8080);
        pair.serve(&Service::new(80, 8080, &[2]).balance(1)).await;
        let inside = pair.one.network_namespace();
        // Returns the remaining lifetime of the client's set element in milliseconds.
        let left = || -> u64 {
            let listing = run(&inside, "nft list set bridge weft-services clients");
            let mine = listing.split(mac(1).to_string().as_str()).nth(1);
            let expires = mine.and_then(|rest| rest.split("expires ").nth(1));
            let expires = expires.unwrap_or_else(|| panic!("{listing}"));
            let text = expires.split([',', ' ', '}']).next().unwrap();
            let mut sum = 0;
            let mut rest = text;
            for (unit, factor) in
                [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)]
            {
                let at = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
                let (number, tail) = rest.split_at(at);
                let whole = tail.find(|c: char| c.is_ascii_digit()).unwrap_or(tail.len());
                if &tail[..whole] == unit {
                    sum += number.parse::<u64>().unwrap() * factor;
                    rest = &tail[whole..];
                }
            }
            assert!(rest.is_empty(), "{text}");
            sum
        };
        let send = || request(pair.sandbox(1), Protocol::Tcp, (VIPS[0], 80)).unwrap();
        send();
        let first = left();
        assert!(first > 5 * 86_400_000, "{first}");
        eventually("the element's lifetime has decreased", async || match left() {
            now if now + 200 < first => Ok(()),
            now => Err(now.to_string()),
        })
        .await;
        send();
        assert!(left() + 200 > first, "{} {first}", left());
    });
}
