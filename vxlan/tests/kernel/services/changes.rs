use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use weft_model::{Protocol, Spread};

use crate::services::{
    pair::{Pair, Service, VIPS, eventually, net, on_pair, run},
    traffic::{RequestError, TcpClient, UdpClient, request, request_many, serve},
};

#[test]
fn udp_flow_follows_backend_changes() {
    on_pair(&[1, 2, 11], async |pair| {
        serve(2, pair.sandbox(2), 8080);
        serve(11, pair.sandbox(11), 8080);
        for vip in VIPS {
            pair.serve(&Service::new(80, 8080, &[2]).balance(1)).await;
            // Each datagram refreshes the conntrack entry, so only weft can move the flow.
            let sender = UdpClient::start(pair.sandbox(1), (vip, 80));
            let finds = async |container: u8| {
                eventually(
                    &format!("the UDP flow to {vip} reaches container {container}"),
                    async || match sender.probe(8) {
                        Ok(answer) if answer.container == container => Ok(()),
                        other => Err(format!("{other:?}")),
                    },
                )
                .await;
            };
            finds(2).await;
            pair.serve(&Service::new(80, 8080, &[11]).balance(1)).await;
            finds(11).await;
            pair.serve(&Service::new(80, 8080, &[]).balance(1)).await;
            eventually("the sender is refused", async || match sender.probe(8) {
                Err(RequestError::Refused) => Ok(()),
                other => Err(format!("{other:?}")),
            })
            .await;
            pair.serve(&Service::new(80, 8080, &[2]).balance(1)).await;
            finds(2).await;
            // The flow also recovers after the frontend itself was removed.
            pair.one.withdraw();
            eventually("the sender is refused", async || match sender.probe(8) {
                Err(RequestError::Refused) => Ok(()),
                other => Err(format!("{other:?}")),
            })
            .await;
            pair.serve(&Service::new(80, 8080, &[11]).balance(1)).await;
            finds(11).await;
        }
    });
}

#[test]
fn udp_flow_ends_if_its_frontend_was_removed_while_the_agent_was_down() {
    on_pair(&[1, 2], async |mut pair| {
        serve(2, pair.sandbox(2), 8080);
        pair.serve(&Service::new(80, 8080, &[2]).balance(1)).await;
        let senders = VIPS.map(|vip| UdpClient::start(pair.sandbox(1), (vip, 80)));
        assert!(senders.iter().all(|sender| sender.request(8).is_ok()));

        pair.one = pair.one.restart(&Service::new(81, 8080, &[2]).balance(1)).await;

        eventually("the senders are refused", async || {
            match senders.each_ref().map(|sender| sender.probe(8)) {
                [Err(RequestError::Refused), Err(RequestError::Refused)] => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    });
}

#[test]
fn backend_change_spares_udp_flows_of_a_custom_dnat_rule() {
    on_pair(&[1, 2, 11], async |pair| {
        serve(2, pair.sandbox(2), 8080);
        serve(11, pair.sandbox(11), 8080);
        let sender = UdpClient::start(pair.sandbox(1), (VIPS[0], 80));
        let reaches = async |port, container, expected: Option<u8>| {
            pair.serve(&Service::new(port, 8080, &[container]).balance(1)).await;
            eventually("the flow follows the change", async || match sender.probe(8) {
                Ok(answer) if Some(answer.container) == expected => Ok(()),
                Err(RequestError::Refused) if expected.is_none() => Ok(()),
                other => Err(format!("{other:?}")),
            })
            .await;
        };
        reaches(80, 2, Some(2)).await;
        // Only a sweep moves the flow.
        reaches(80, 11, Some(11)).await;
        let namespace = pair.one.network_namespace();
        let flow = "-p udp -s 192.0.2.1 -d 192.0.2.2 --sport 4000 --dport 53";
        run(&namespace, &format!("conntrack -I {flow} --dst-nat 192.0.2.3 -t 600"));

        reaches(80, 2, Some(2)).await;

        assert!(run(&namespace, &format!("conntrack -L {flow}")).contains("src=192.0.2.3"));
        reaches(81, 2, None).await;
    });
}

#[test]
fn connection_survives_backend_removal() {
    on_pair(&[1, 2, 11], async |pair| {
        serve(2, pair.sandbox(2), 8080);
        serve(11, pair.sandbox(11), 8080);
        for vip in VIPS {
            pair.serve(&Service::new(80, 8080, &[11]).balance(1)).await;
            let mut old = TcpClient::start(pair.sandbox(1), (vip, 80)).unwrap();
            assert_eq!(old.answer.container, 11);
            pair.serve(&Service::new(80, 8080, &[2]).balance(1)).await;
            let new = request(pair.sandbox(1), Protocol::Tcp, (vip, 80)).unwrap();
            assert_eq!(new.container, 2);
            old.check_alive().unwrap();
            pair.one.withdraw();
            eventually("new connections are refused", async || {
                match request(pair.sandbox(1), Protocol::Tcp, (vip, 80)) {
                    Err(RequestError::Refused) => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .await;
        }
    });
}

#[test]
fn backend_churn_loses_no_connections() {
    on_pair(&[1, 2, 3, 4, 5, 6, 11], async |pair| {
        for container in [2, 3, 4, 5, 6, 11] {
            serve(container, pair.sandbox(container), 8080);
        }
        let pools: [&[u8]; 6] = [&[2], &[2, 3], &[3, 11], &[2, 3, 4, 5, 6, 11], &[4, 5, 11], &[11]];
        for spread in [Spread::Hash, Spread::Random] {
            let service = |containers: &[u8]| {
                Service { spread, ..Service::new(80, 8080, containers) }.balance(1)
            };
            pair.serve(&service(pools[0])).await;
            let mut old = VIPS.map(|vip| TcpClient::start(pair.sandbox(1), (vip, 80)).unwrap());
            let done = Arc::new(AtomicBool::new(false));
            let asking = VIPS.map(|vip| {
                let (client, done) = (pair.sandbox(1).clone(), Arc::clone(&done));
                tokio::task::spawn_blocking(move || {
                    let mut asked = 0;
                    while asked < 100 || !done.load(Ordering::Relaxed) {
                        for answer in request_many(&client, Protocol::Tcp, (vip, 80), 20) {
                            answer.unwrap_or_else(|error| panic!("{vip} {error:?}"));
                            asked += 1;
                        }
                        // Clients at full speed would starve the data plane whose changes they test.
                        std::thread::park_timeout(Duration::from_millis(10));
                    }
                })
            });
            for round in 1..=3 * pools.len() {
                pair.one.serve(&service(pools[round % pools.len()])).await;
            }
            done.store(true, Ordering::Relaxed);
            for asked in asking {
                asked.await.unwrap();
            }
            for old in &mut old {
                old.check_alive().unwrap();
            }
            assert_eq!(pair.one.status().failures, 0, "{:?}", pair.one.status());
        }
    });
}

#[test]
fn unanswered_syn_moves_to_new_backend() {
    on_pair(&[1, 2, 11], async |pair| {
        serve(2, pair.sandbox(2), 8080);
        let deaf = "add table inet deaf; add rule inet deaf in tcp dport 8080 drop";
        let chain = "add chain inet deaf in { type filter hook input priority 0; }";
        let deaf = deaf.replace("; ", &format!("; {chain}; "));
        run(pair.sandbox(11), &format!("nft '{deaf}'"));
        for vip in VIPS {
            pair.serve(&Service::new(80, 8080, &[11]).balance(1)).await;
            let (client, to) = (pair.sandbox(1).clone(), (vip, 80));
            let asked = tokio::task::spawn_blocking(move || request(&client, Protocol::Tcp, to));
            eventually("the client has sent its SYN", async || {
                let asked = connections(&pair, vip).await;
                (asked > 0).ok_or_else(|| "no connection".into())
            })
            .await;
            // The SYN retransmitted a second later reaches the new backend.
            pair.serve(&Service::new(80, 8080, &[2]).balance(1)).await;
            assert_eq!(asked.await.unwrap().unwrap().container, 2);
        }
    });
}

#[test]
fn refused_syn_is_retried_on_new_backend() {
    on_pair(&[1, 2, 11], async |pair| {
        serve(2, pair.sandbox(2), 8080);
        let [vip, vip6] = VIPS;
        // Container 11 has no listener.
        pair.serve(&Service::new(80, 8080, &[11]).balance(1)).await;

        // An IPv6 client is refused after one SYN, because it tries IPv4 next.
        for (vip, syns) in [(vip6, 1), (vip, 2)] {
            let result = request(pair.sandbox(1), Protocol::Tcp, (vip, 80));
            assert_eq!(result, Err(RequestError::Refused));
            assert_eq!(connections(&pair, vip).await, syns, "{vip}");
        }

        let before = connections(&pair, vip).await;
        let (client, to) = (pair.sandbox(1).clone(), (vip, 80));
        let asked = tokio::task::spawn_blocking(move || request(&client, Protocol::Tcp, to));
        eventually("the client has sent its SYN", async || {
            let now = connections(&pair, vip).await;
            (now > before).ok_or_else(|| format!("{now} connections"))
        })
        .await;
        pair.serve(&Service::new(80, 8080, &[2]).balance(1)).await;
        assert_eq!(asked.await.unwrap().unwrap().container, 2);
    });
}

/// Returns the total number of connections to `vip`.
async fn connections(pair: &Pair, vip: IpAddr) -> u64 {
    let counters = pair.one.plane.counters(net()).await.unwrap();
    counters.iter().filter(|(frontend, _)| frontend.ip == vip).map(|(_, c)| c.connections).sum()
}

#[test]
fn empty_frontend_refuses() {
    on_pair(&[1], async |pair| {
        pair.serve(&Service::new(80, 8080, &[]).balance(1)).await;
        for vip in VIPS {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                assert_eq!(
                    request(pair.sandbox(1), protocol, (vip, 80)),
                    Err(RequestError::Refused)
                );
            }
        }
    });
}

#[test]
fn affinity_holds_while_backend_exists() {
    on_pair(&[1, 2, 3, 11, 12], async |pair| {
        for container in [2, 3, 11, 12] {
            serve(container, pair.sandbox(container), 8080);
        }
        let service = |containers: &[u8]| Service {
            affinity: Some(Duration::from_mins(10)),
            spread: Spread::Random,
            ..Service::new(80, 8080, containers)
        };
        for vip in VIPS {
            pair.serve(&service(&[2, 3]).balance(1)).await;
            let containers = |times| -> BTreeSet<u8> {
                let answers = request_many(pair.sandbox(1), Protocol::Tcp, (vip, 80), times);
                answers.into_iter().map(|answer| answer.unwrap().container).collect()
            };
            let kept = containers(10);
            assert_eq!(kept.len(), 1, "{kept:?}");
            let kept = *kept.first().unwrap();
            // Adding backends or removing other backends does not move the client.
            pair.serve(&service(&[2, 3, 11, 12]).balance(1)).await;
            assert_eq!(containers(10), [kept].into());
            pair.serve(&service(&[kept, 12]).balance(1)).await;
            assert_eq!(containers(10), [kept].into());
            // Removing the client's backend moves the client, which stays moved when the backend
            // returns.
            pair.serve(&service(&[11, 12]).balance(1)).await;
            let next = containers(10);
            assert!(next.len() == 1 && !next.contains(&kept), "{next:?}");
            pair.serve(&service(&[2, 3, 11, 12]).balance(1)).await;
            assert_eq!(containers(10), next);
        }
    });
}

#[test]
fn affinity_expires() {
    on_pair(&[1, 2, 3], async |pair| {
        for container in [2, 3] {
            serve(container, pair.sandbox(container), 8080);
        }
        let service = Service {
            affinity: Some(Duration::from_secs(1)),
            spread: Spread::Random,
            ..Service::new(80, 8080, &[2, 3])
        };
        pair.serve(&service.balance(1)).await;
        let seen = tokio::sync::Mutex::new(BTreeSet::new());
        eventually("another backend is selected", async || {
            // Wait longer than the timeout, because each request refreshes the affinity.
            tokio::time::sleep(Duration::from_millis(1100)).await;
            let answer = request(pair.sandbox(1), Protocol::Tcp, (VIPS[0], 80)).unwrap();
            let mut seen = seen.lock().await;
            seen.insert(answer.container);
            if seen.len() == 2 { Ok(()) } else { Err(format!("{seen:?}")) }
        })
        .await;
    });
}

#[test]
fn traffic_follows_backend_weights() {
    on_pair(&[1, 2, 3, 11], async |pair| {
        for container in [2, 3, 11] {
            serve(container, pair.sandbox(container), 8080);
        }
        let backends = [(2, 3), (3, 1), (11, 0)].into();
        let service = Service { backends, ..Service::new(80, 8080, &[]) };
        pair.serve(&service.balance(1)).await;
        let answers = request_many(pair.sandbox(1), Protocol::Tcp, (VIPS[0], 80), 400);
        let containers: Vec<u8> =
            answers.into_iter().map(|answer| answer.unwrap().container).collect();
        let share = |container| containers.iter().filter(|found| **found == container).count();
        assert_eq!(share(11), 0);
        // The range is five standard deviations around the expected 300.
        assert!((256..=344).contains(&share(2)), "{}", share(2));
    });
}

#[test]
fn reply_elements_are_deleted_after_last_connection() {
    on_pair(&[1, 2, 11], async |pair| {
        serve(11, pair.sandbox(11), 8080);
        pair.serve(&Service::new(80, 8080, &[11]).balance(1)).await;
        let mut old = TcpClient::start(pair.sandbox(1), (VIPS[0], 80)).unwrap();
        pair.serve(&Service::new(80, 8080, &[2]).balance(1)).await;
        let inside = pair.one.network_namespace();
        let listed = || run(&inside, "nft list set bridge weft-services port-replies4");
        old.check_alive().unwrap();
        assert!(listed().contains("10.1.0.11"), "{}", listed());
        drop(old);
        // Conntrack keeps closed connections for a while, so delete them.
        run(&inside, "conntrack -D -p tcp");
        pair.serve(&Service::new(80, 8080, &[]).balance(1)).await;
        eventually("the removed backend's element is deleted", async || {
            let listed = listed();
            if listed.contains("10.1.0.11") { Err(listed) } else { Ok(()) }
        })
        .await;
    });
}

#[test]
fn connections_are_counted_by_backend() {
    on_pair(&[1, 2, 11], async |pair| {
        serve(2, pair.sandbox(2), 8080);
        serve(11, pair.sandbox(11), 8080);
        pair.serve(&Service::new(80, 8080, &[2, 11]).balance(1)).await;
        let open: Vec<_> =
            (0..20).map(|_| TcpClient::start(pair.sandbox(1), (VIPS[0], 80)).unwrap()).collect();
        let counts = pair.one.plane.connections(net()).await.unwrap();
        for container in [2u8, 11] {
            let wanted = open.iter().filter(|one| one.answer.container == container).count() as u64;
            let found: u64 = counts
                .values()
                .flatten()
                .filter(|(backend, _)| backend.ip() == crate::services::pair::ips(container)[0])
                .map(|(_, count)| count)
                .sum();
            assert_eq!(found, wanted, "{counts:?}");
        }
    });
}
