use std::collections::BTreeMap;

use weft_model::{Protocol, Spread};

use crate::services::{
    pair::{Service, VIPS, ips, on_pair, run},
    traffic::{Answer, RequestError, UdpClient, request, request_many, serve},
};

const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

#[test]
fn connections_spread_evenly_and_preserve_source() {
    on_pair(&[1, 2, 3, 11], async |pair| {
        for container in [2, 3, 11] {
            serve(container, pair.sandbox(container), 8080);
        }
        for spread in [Spread::Hash, Spread::Random] {
            let service = Service { spread, ..Service::new(80, 8080, &[2, 3, 11]) };
            pair.one.serve(&service.balance(1)).await;
            for (family, vip) in VIPS.into_iter().enumerate() {
                for protocol in PROTOCOLS {
                    let answers = request_many(pair.sandbox(1), protocol, (vip, 80), 300);
                    let mut shares = BTreeMap::<u8, f64>::new();
                    for answer in answers {
                        let Answer { container, client } = answer.unwrap_or_else(|error| {
                            panic!("{spread:?} {vip} {protocol} {error:?}")
                        });
                        assert_eq!(client, ips(1)[family]);
                        *shares.entry(container).or_default() += 1.0;
                    }
                    // Chi-squared test with two degrees of freedom, at the 99.99% level.
                    let chi: f64 = shares.values().map(|n| (n - 100.0).powi(2) / 100.0).sum();
                    assert!(
                        shares.len() == 3 && chi < 18.4,
                        "{spread:?} {vip} {protocol} {shares:?}"
                    );
                }
            }
        }
        let counters = pair.one.plane.counters(crate::services::pair::net()).await.unwrap();
        assert_eq!(counters.len(), VIPS.len() * PROTOCOLS.len(), "{counters:?}");
        for (frontend, counters) in &counters {
            // A UDP client that soon reuses a source port does not create a new flow.
            let least = if frontend.protocol == Protocol::Tcp { 600 } else { 500 };
            assert!((least..=600).contains(&counters.connections), "{frontend}: {counters:?}");
            assert!(counters.requests.bytes > 0 && counters.answers.bytes > 0, "{counters:?}");
        }
    });
}

#[test]
fn hairpin_connections_work() {
    on_pair(&[1, 11], async |pair| {
        serve(1, pair.sandbox(1), 8080);
        serve(11, pair.sandbox(11), 8080);
        for containers in [&[1][..], &[1, 11]] {
            pair.serve(&Service::new(80, 8080, containers).balance(1)).await;
            for vip in VIPS {
                for protocol in PROTOCOLS {
                    for answer in request_many(pair.sandbox(1), protocol, (vip, 80), 30) {
                        answer.unwrap_or_else(|error| panic!("{vip} {protocol} {error:?}"));
                    }
                }
            }
        }
    });
}

#[test]
fn all_ports_service_keeps_port() {
    on_pair(&[1, 2, 11], async |pair| {
        for port in [81, 9090] {
            serve(2, pair.sandbox(2), port);
            serve(11, pair.sandbox(11), port);
        }
        let service = Service { port: None, target: None, ..Service::new(0, 0, &[2, 11]) };
        pair.serve(&service.balance(1)).await;
        for (family, vip) in VIPS.into_iter().enumerate() {
            for (protocol, port) in [(Protocol::Tcp, 81), (Protocol::Udp, 9090)] {
                for client in [1, 2, 11] {
                    for answer in request_many(pair.sandbox(client), protocol, (vip, port), 20) {
                        let answer = answer.unwrap_or_else(|error| {
                            panic!("{client} to {vip} {protocol} {port} {error:?}")
                        });
                        assert!(
                            answer.container == client || answer.client == ips(client)[family],
                            "{answer:?}"
                        );
                    }
                }
            }
            assert_eq!(
                request(pair.sandbox(1), Protocol::Tcp, (vip, 82)),
                Err(RequestError::Refused)
            );
        }
    });
}

#[test]
fn fragmented_packets_reach_vip() {
    on_pair(&[1, 2, 11], async |pair| {
        for container in [2, 11] {
            serve(container, pair.sandbox(container), 8080);
            pair.serve(&Service::new(80, 8080, &[container]).balance(1)).await;
            for vip in VIPS {
                let sender = UdpClient::start(pair.sandbox(1), (vip, 80));
                for length in [8, 5_000, 20_000] {
                    let answer = sender.request(length).unwrap_or_else(|error| {
                        panic!("{length} bytes to {vip} at {container}: {error:?}")
                    });
                    assert_eq!(answer.container, container);
                }
            }
        }
    });
}

#[test]
fn vip_answers_pings_but_is_never_source() {
    on_pair(&[1, 11], async |pair| {
        pair.serve(&Service::new(80, 8080, &[11]).balance(1)).await;
        for vip in VIPS {
            run(pair.sandbox(1), &format!("ping -n -c 1 -W 10 {vip}"));
        }
        let inside = pair.one.network_namespace();
        for (family, vip) in VIPS.into_iter().enumerate() {
            // Source address selection would prefer the VIP for adjacent addresses (longest prefix
            // match).
            for container in [1, 11, 199, 201] {
                let route = run(&inside, &format!("ip route get {}", ips(container)[family]));
                assert!(!route.contains(&vip.to_string()), "{route}");
            }
        }
    });
}
