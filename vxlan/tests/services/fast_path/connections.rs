//! Connections that the fast path opens without conntrack.

use weft_model::Protocol;

use super::{Route, conntrack_entry, on_fast_site, open_untracked, set_backends};
use crate::{
    lab::{eventually, ips, mac, net, run},
    site::{CLIENT, Options, addresses},
    traffic::{RequestError, TcpClient, UdpClient, request_many},
};

const TRANSLATED: [Route; 3] = [Route::Vip, Route::Published, Route::Egress];

#[test]
fn connections_outlive_the_fast_path() {
    on_fast_site(async |mut site| {
        let all = |site: &_| -> Vec<_> {
            let routes = TRANSLATED.into_iter().flat_map(|route| [(route, false), (route, true)]);
            routes.map(|(route, is_v6)| open_untracked(site, route, is_v6)).collect()
        };
        let mut connections = all(&site);
        let inside = site.hosts[&1].network_namespace();
        run(&inside, "nft add rule inet weft-user forward counter");
        eventually("the programs are detached", async || {
            match run(&inside, "tc filter show block 6790") {
                filters if filters.is_empty() => Ok(()),
                filters => Err(filters),
            }
        })
        .await;
        for connection in &mut connections {
            let entry = conntrack_entry(&site.hosts[&1], connection);
            assert!(entry.contains("ESTABLISHED") && entry.contains("ASSURED"), "{entry}");
            assert_eq!(connection.echo(100_000), Ok(true), "{entry}");
        }

        run(&inside, "nft flush table inet weft-user");
        connections.extend(all(&site));
        // An older agent replaces the programs.
        let host = site.hosts.remove(&1).unwrap();
        let stopped = async || {
            run(&inside, "tc filter delete block 6790");
            connections.iter_mut().for_each(|it| assert_eq!(it.echo(100_000), Ok(true)));
        };
        host.restart(stopped).await;
    });
}

#[test]
fn removed_backend_keeps_its_connections_until_it_is_gone() {
    on_fast_site(async |site| {
        let mut connection = open_untracked(&site, Route::Vip, false);
        set_backends(&site, &[3]).await;
        let (client, to) = Route::Vip.ends(&site, false);
        assert!(TcpClient::start_many(client, to, 100).iter().all(|it| it.answer.container == 3));
        assert_eq!(connection.echo(100_000), Ok(true));

        site.hosts[&1].change(|network, _| drop(network.remotes.remove(&mac(2))));
        let connection = std::sync::Mutex::new(connection);
        eventually("the connection is marked for a reset", async || {
            let entry = conntrack_entry(&site.hosts[&1], &connection.lock().unwrap());
            if entry.contains("mark=4") { Ok(()) } else { Err(entry) }
        })
        .await;
        assert_eq!(connection.into_inner().unwrap().check_alive(), Err(RequestError::Refused));
    });
}

#[test]
fn connections_survive_a_crash_and_a_start_without_the_fast_path() {
    on_fast_site(async |site| {
        let mut connection = open_untracked(&site, Route::Vip, false);
        let host = site.hosts[&1].supersede(Options { is_slow: true, has_aliases: true });
        host.carries_network().await;
        assert!(conntrack_entry(&host, &connection).contains("ESTABLISHED"));
        assert_eq!(connection.echo(100_000), Ok(true));
    });
}

#[test]
fn reset_after_a_handover_reaches_the_client() {
    on_fast_site(async |site| {
        let mut connection = open_untracked(&site, Route::Vip, false);
        site.hosts[&1].plane.connections(net()).await.unwrap();
        run(&site.sandboxes[&2], &format!("ss --kill dport = {}", connection.port()));
        assert_eq!(connection.read_rest(), Err(RequestError::Refused));
    });
}

#[test]
fn data_that_is_lost_before_both_fins_is_retransmitted() {
    on_fast_site(async |site| {
        let (client, mut connection) =
            (&site.sandboxes[&1], open_untracked(&site, Route::Vip, false));
        let own = format!("tcp dport {}", connection.port());
        let lost = format!("{own} ip length > 1000 drop; {own} tcp flags fin counter");
        let chain = "type filter hook ingress device eth0 priority 0";
        run(client, &format!("nft 'table netdev loss {{ chain c {{ {chain}; {lost}; }}; }}'"));
        connection.send_last(1200);
        eventually("the server's FIN has arrived", async || {
            match run(client, "nft list table netdev loss") {
                rules if rules.contains("packets 0 ") => Err(rules),
                _ => Ok(()),
            }
        })
        .await;
        site.hosts[&1].plane.connections(net()).await.unwrap();
        let entry = conntrack_entry(&site.hosts[&1], &connection);
        assert!(entry.contains("LAST_ACK") || entry.contains("TIME_WAIT"), "{entry}");
        run(client, "nft delete table netdev loss");
        assert_eq!(connection.read_rest(), Ok(1200));
    });
}

#[test]
fn icmp_errors_reach_the_sender() {
    on_fast_site(async |site| {
        let host = &site.hosts[&1].namespace;
        // The host reports the smaller MTU to container 1, and the VXLAN device that of the tunnel.
        let [outside4, outside6] = addresses(CLIENT);
        for (route, narrowed) in [
            (Route::Egress, [outside4, outside6]),
            (Route::Published, [outside4, outside6]),
            (Route::Vip, [addresses(2)[0]; 2]),
        ] {
            for (is_v6, ip) in [false, true].into_iter().zip(narrowed) {
                run(&site.sandboxes[&1], "ip route flush cache; ip -6 route flush cache");
                let mut connection = open_untracked(&site, route, is_v6);
                run(host, &format!("ip route add {ip} dev eth0 mtu 1340"));
                assert_eq!(connection.echo(200_000), Ok(true), "{route:?} {ip}");
                assert_eq!(conntrack_entry(&site.hosts[&1], &connection), "");
                run(host, &format!("ip route delete {ip}"));
            }
        }
    });
}

#[test]
fn connections_that_translation_makes_equal_stay_apart() {
    on_fast_site(async |site| {
        let (client, vip) = Route::Vip.ends(&site, false);
        let direct = Route::ToBackend.ends(&site, false).1;
        // Conntrack does not know the first connection when the second takes its port.
        let untracked = (40_000..50_000).step_by(100).find_map(|first| {
            let all =
                (first..first + 100).map(|port| TcpClient::start_from(client, port, vip).unwrap());
            let mut all: Vec<_> = all.collect();
            all.pop().filter(|last| conntrack_entry(&site.hosts[&1], last).is_empty())
        });
        let mut first = untracked.unwrap();
        let (port, namespace) = (first.port(), client.clone());
        let second = std::thread::spawn(move || TcpClient::start_from(&namespace, port, direct));
        // The query hands the first connection over, as each resync does.
        while !second.is_finished() {
            assert_eq!(first.echo(100_000), Ok(true));
            site.hosts[&1].plane.connections(net()).await.unwrap();
        }
        let mut second = second.join().unwrap().unwrap();
        assert_eq!((first.check_alive(), second.check_alive()), (Ok(()), Ok(())));

        // From now on conntrack sees both kinds, however many there are.
        let mut held: Vec<_> = (30_000..30_100)
            .map(|port| TcpClient::start_from(client, port, direct).unwrap())
            .collect();
        held.extend((30_000..30_100).map(|port| TcpClient::start_from(client, port, vip).unwrap()));
        assert!(held.iter_mut().all(|connection| connection.check_alive().is_ok()));
    });
}

#[test]
fn each_source_port_reaches_its_hashed_backend() {
    on_fast_site(async |site| {
        set_backends(&site, &[2, 3]).await;
        let host = &site.hosts[&1];
        for is_v6 in [false, true] {
            let (client, to) = Route::Vip.ends(&site, is_v6);
            // One port keeps the precedent of its slot valid. One in 61 other ports shares that slot.
            let is_shared = |first: u16| {
                let probe = |port| {
                    // A child process may still hold the previous socket.
                    let _ = TcpClient::start_from(client, 9999, to).map(TcpClient::abort);
                    let connection = TcpClient::start_from(client, port, to).unwrap();
                    // UDP selects by the same hash, and always through nftables.
                    assert_eq!(
                        UdpClient::start_from(client, port, to).request(8),
                        Ok(connection.answer)
                    );
                };
                (first..first + 500).for_each(probe);
                let list = format!(
                    "conntrack -L -p tcp -d {} -f ipv{} 2>/dev/null",
                    to.0,
                    if is_v6 { 6 } else { 4 }
                );
                let tracked = run(&host.network_namespace(), &list);
                (first..first + 500)
                    .filter(|port| !tracked.contains(&format!("sport={port} ")))
                    .count()
                    >= 5
            };
            assert!((10_000..30_000).step_by(500).any(is_shared));
        }
    });
}

#[test]
fn connections_are_counted() {
    on_fast_site(async |site| {
        let (plane, (client, to)) = (&site.hosts[&1].plane, Route::Vip.ends(&site, false));
        let frontend =
            weft_desired::Frontend { ip: to.0, protocol: Protocol::Tcp, port: Some(to.1) };
        let held = open_untracked(&site, Route::Vip, false);
        let before = plane.counters(net()).await.unwrap()[&frontend].connections;
        assert!(request_many(client, Protocol::Tcp, to, 300).iter().all(Result::is_ok));
        assert_eq!(plane.counters(net()).await.unwrap()[&frontend].connections - before, 300);
        eventually("only the held connection is open", async || {
            let open = plane.connections(net()).await.unwrap().remove(&frontend);
            let expected = [((ips(2)[0], 80).into(), 1)].into();
            if open == Some(expected) { Ok(()) } else { Err(format!("{open:?}")) }
        })
        .await;
        drop(held);
    });
}
