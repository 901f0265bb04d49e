//! Connections whose packets bypass conntrack between the handshake and the close.

use weft_model::Protocol;

use super::{
    Route, TRANSLATED, build, conntrack_entry, on_fast_site, open_cached, reconnect, set_backends,
};
use crate::services::{
    pair::{eventually, ips, mac, net, run, run_isolated, runtime_builder},
    site::{CLIENT, Options, addresses},
    traffic::{RequestError, TcpClient, request_many},
};

#[test]
fn connections_outlive_the_fast_path() {
    on_fast_site(async |mut site| {
        let all = |site: &_| -> Vec<_> {
            let routes = TRANSLATED.into_iter().flat_map(|route| [(route, false), (route, true)]);
            routes.map(|(route, is_v6)| open_cached(site, route, is_v6)).collect()
        };
        let mut connections = all(&site);
        let inside = site.hosts[&1].network_namespace();
        crate::lab::add_user_table(&inside);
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

        let cache_is_off = async |expected: bool| {
            eventually("the status shows the cache's state", async || {
                let status = site.hosts[&1].plane.status();
                let off = status.borrow().networks[&net()].flow_cache_off.clone();
                if off.is_some() == expected { Ok(()) } else { Err(format!("{off:?}")) }
            })
            .await;
        };
        cache_is_off(true).await;
        run(&inside, "nft flush table inet weft-user");
        cache_is_off(false).await;
        connections.extend(all(&site));
        // Another agent replaces the programs.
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
        let mut connection = open_cached(&site, Route::Vip, false);
        set_backends(&site, &[3]).await;
        let (client, to) = Route::Vip.ends(&site, false);
        assert!(TcpClient::start_many(client, to, 100).iter().all(|it| it.answer.container == 3));
        assert_eq!(connection.echo(100_000), Ok(true));

        site.hosts[&1].change(|network, _| drop(network.remotes.remove(&mac(2))));
        let connection = std::sync::Mutex::new(connection);
        eventually("the connection is marked for a reset", async || {
            let entry = conntrack_entry(&site.hosts[&1], &connection.lock().unwrap());
            if entry.contains("mark=12 ") { Ok(()) } else { Err(entry) }
        })
        .await;
        assert_eq!(connection.into_inner().unwrap().check_alive(), Err(RequestError::Refused));
    });
}

#[test]
fn connections_survive_a_crash_and_a_start_without_the_fast_path() {
    on_fast_site(async |site| {
        let mut connection = open_cached(&site, Route::Vip, false);
        let host = site.hosts[&1].supersede(Options { is_slow: true, has_nat_addresses: true });
        host.carries_network().await;
        assert!(conntrack_entry(&host, &connection).contains("ESTABLISHED"));
        assert_eq!(connection.echo(100_000), Ok(true));
    });
}

#[test]
fn reset_closes_the_conntrack_entry() {
    on_fast_site(async |site| {
        for (is_v6, by_server) in [(false, false), (false, true), (true, false), (true, true)] {
            set_backends(&site, &[2]).await;
            let mut connection = open_cached(&site, Route::Vip, is_v6);
            assert_eq!(connection.echo(1 << 20), Ok(true));
            set_backends(&site, &[3]).await;
            connection.check_alive().unwrap();
            let port = connection.port();
            if by_server {
                run(&site.sandboxes[&2], &format!("ss --kill dport = {port}"));
                assert_eq!(connection.read_rest(), Err(RequestError::Refused));
            }
            connection.abort();
            let (client, to) = Route::Vip.ends(&site, is_v6);
            assert_eq!(reconnect(client, port, to).answer.container, 3, "{is_v6} {by_server}");
        }
    });
}

#[test]
fn port_leaves_a_stopped_backend_after_its_reset_without_the_cache() {
    run_isolated(runtime_builder(), async move |dir| {
        let site = build(&dir, true).await;
        let ((client, to), backend) = (Route::Vip.ends(&site, false), &site.sandboxes[&2]);
        let mut connection = TcpClient::start(client, to).unwrap();
        set_backends(&site, &[3]).await;
        let port = connection.port();
        run(
            backend,
            "nft 'table inet stop { chain c { type filter hook input priority 0; drop; }; }'",
        );
        run(backend, &format!("ss --kill dport = {port}"));
        assert_eq!(connection.read_rest(), Err(RequestError::Refused));
        connection.abort();
        // The kernel's default of 10 s outlasts these retransmissions.
        run(client, "sysctl -qw net.ipv4.tcp_syn_retries=2");
        run(client, "sysctl -eqw net.ipv4.tcp_syn_linear_timeouts=0");
        assert_eq!(reconnect(client, port, to).answer.container, 3);
    });
}

#[test]
fn data_that_is_lost_before_both_fins_is_retransmitted() {
    on_fast_site(async |site| {
        let (client, mut connection) = (&site.sandboxes[&1], open_cached(&site, Route::Vip, false));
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
        let entry = conntrack_entry(&site.hosts[&1], &connection);
        assert!(entry.contains("LAST_ACK") || entry.contains("TIME_WAIT"), "{entry}");
        run(client, "nft delete table netdev loss");
        assert_eq!(connection.read_rest(), Ok(1200));
    });
}

#[test]
fn corrupt_packets_do_not_change_the_translation() {
    on_fast_site(async |site| {
        let server = &site.sandboxes[&2];
        run(server, "ethtool -K eth0 tx off");
        for count in 1..=3 {
            set_backends(&site, &[2]).await;
            let mut connection = open_cached(&site, Route::Vip, false);
            // After this change, the connection's next packets take the slow path.
            set_backends(&site, &[3]).await;
            // Conntrack does not translate a corrupt segment. The backend then retransmits it.
            let own = format!("tcp dport {} numgen inc mod 1000 lt {count}", connection.port());
            let chain = format!("type filter hook output priority 0; {own} tcp checksum set 1");
            run(server, &format!("nft 'table ip t{count} {{ chain c {{ {chain} counter; }}; }}'"));
            assert_eq!(connection.check_alive(), Ok(()), "{count}");
            let rules = run(server, &format!("nft list table ip t{count}"));
            assert!(rules.contains(&format!("packets {count} ")), "{rules}");
        }
    });
}

#[test]
fn icmp_errors_reach_the_sender() {
    on_fast_site(async |site| {
        let host = &site.hosts[&1].namespace;
        // The host reports the smaller MTU to container 1.
        for route in [Route::Egress, Route::Published] {
            for (is_v6, ip) in [false, true].into_iter().zip(addresses(CLIENT)) {
                run(&site.sandboxes[&1], "ip route flush cache; ip -6 route flush cache");
                let mut connection = open_cached(&site, route, is_v6);
                run(host, &format!("ip route add {ip} dev eth0 mtu 1340"));
                assert_eq!(connection.echo(200_000), Ok(true), "{route:?} {ip}");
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
        for (port, order) in [(30_000, [vip, direct]), (30_001, [direct, vip])] {
            let mut both = order.map(|to| TcpClient::start_from(client, port, to).unwrap());
            for at in [0, 1, 0] {
                assert_eq!(both[at].echo(100_000), Ok(true));
            }
        }
    });
}

#[test]
fn connections_are_counted() {
    on_fast_site(async |site| {
        let (plane, (client, to)) = (&site.hosts[&1].plane, Route::Vip.ends(&site, false));
        let frontend =
            weft_desired::Frontend { ip: to.0, protocol: Protocol::Tcp, port: Some(to.1) };
        let held = open_cached(&site, Route::Vip, false);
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
