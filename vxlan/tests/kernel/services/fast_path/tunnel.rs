//! VXLAN packets that bypass the host's IP stack.

use std::{net::UdpSocket, time::Duration};

use nix::sys::socket::{setsockopt, sockopt};
use weft_vxlan::{Namespace, TokenBucket, limit_port};

use super::{Route, on_fast_site, packets};
use crate::{
    capture::Capture,
    services::{
        pair::{endpoint, eventually, ips, net, run},
        site::Site,
        traffic::{Failed, TIMEOUT, TcpClient, UdpClient},
    },
};

const EXCHANGES: u64 = 300;

/// Returns whether host 1's VXLAN device misses most packets of a connection, as it receives and sends.
fn is_bypassed(site: &Site, is_v6: bool) -> [bool; 2] {
    let (client, to) = Route::Direct.ends(site, is_v6);
    let mut connection = TcpClient::start(client, to).unwrap();
    let inside = site.hosts[&1].network_namespace();
    let before = packets(&inside, "vx0");
    (0..EXCHANGES).for_each(|_| connection.check_alive().unwrap());
    let after = packets(&inside, "vx0");
    [0, 1].map(|at| after[at] - before[at] < EXCHANGES)
}

async fn wait_for_reason(site: &Site, words: Option<&str>) {
    eventually("the status shows the shortcut's state", async || {
        match (site.hosts[&1].plane.observed().tunnel_shortcut_off, words) {
            (None, None) => Ok(()),
            (Some(reason), Some(words)) if reason.contains(words) => Ok(()),
            (other, _) => Err(format!("{other:?}")),
        }
    })
    .await;
}

async fn wait_for_bypass(site: &Site, expected: bool) {
    eventually("the permits follow", async || match is_bypassed(site, false) {
        found if found == [expected; 2] => Ok(()),
        found => Err(format!("{found:?}")),
    })
    .await;
}

#[test]
fn shortcut_yields_to_whatever_must_see_every_packet() {
    on_fast_site(async |site| {
        assert_eq!(is_bypassed(&site, true), [true; 2]);
        let host = &site.hosts[&1].namespace;
        let table = |rules| {
            format!(
                "nft 'table inet own {{ chain c {{ type filter hook input priority 0; {rules}; }}; }}'"
            )
        };
        let delete = "nft delete table inet own";
        let policy = "src 192.0.2.1 dst 198.51.100.7 dir out";
        for (obstacle, words, removal) in [
            (
                table("udp dport 4789 limit rate over 1000000/second drop"),
                "chain c of table inet own",
                delete,
            ),
            (table("policy drop; ct state new,established accept"), "tracks VXLAN", delete),
            (
                format!("ip xfrm policy add {policy} tmpl proto esp"),
                "IPsec",
                "ip xfrm policy flush",
            ),
        ] {
            wait_for_bypass(&site, true).await;
            run(host, &obstacle);
            wait_for_reason(&site, Some(words)).await;
            wait_for_bypass(&site, false).await;
            run(host, removal);
            wait_for_reason(&site, None).await;
        }
    });
}

#[test]
fn rule_that_drops_a_peer_wins() {
    on_fast_site(async |mut site| {
        let host = site.hosts.remove(&1).unwrap();
        let (namespace, inside) = (host.namespace.clone(), host.network_namespace());
        let (client, to) = Route::Direct.ends(&site, false);
        let drops = |has_agent: bool| {
            for hook in ["input", "output"] {
                let (sender, before) = (UdpClient::start(client, to), packets(&inside, "vx0"));
                (0..EXCHANGES).for_each(|_| assert!(sender.request(100).is_ok()));
                // With tcx, the shortcut ends with the agent.
                assert!(!has_agent || packets(&inside, "vx0")[1] - before[1] < EXCHANGES);
                let rule = format!("type filter hook {hook} priority 0; udp dport 4789 drop");
                run(&namespace, &format!("nft 'table inet own {{ chain c {{ {rule}; }}; }}'"));
                assert!((0..1_000_000).any(|_| !sender.is_answered(100)), "{hook}");
                run(&namespace, "nft delete table inet own");
            }
        };
        drops(true);
        host.restart(async || drops(false)).await;
    });
}

#[test]
fn underlay_is_shared_with_other_filters() {
    on_fast_site(async |mut site| {
        wait_for_bypass(&site, true).await;
        let mut host = site.hosts.remove(&1).unwrap();
        let filters = |namespace: &Namespace| run(namespace, "tc filter show dev eth0 ingress");
        // This classic program matches nothing. Before Linux 6.6, the agent has added a qdisc.
        run(&host.namespace, "tc qdisc replace dev eth0 clsact");
        run(&host.namespace, "tc filter add dev eth0 ingress bpf bytecode '1,6 0 0 0'");
        let (client, to) = Route::Direct.ends(&site, false);
        let mut connection = TcpClient::start(client, to).unwrap();
        for is_slow in [false, true, false] {
            host.options.is_slow = is_slow;
            host = host.restart(async || assert_eq!(connection.echo(1 << 20), Ok(true))).await;
            host.is_open().await;
            let found = filters(&host.namespace);
            assert!(
                found.contains("bytecode") && found.contains("weft_received") != is_slow,
                "{found}"
            );
            let off = host.plane.status().borrow().networks[&net()].flow_cache_off.clone();
            assert_eq!(off.is_some_and(|reason| reason.contains("fast_path = false")), is_slow);
        }
        site.hosts.insert(1, host);
        wait_for_bypass(&site, true).await;
    });
}

#[test]
fn operators_qdiscs_see_every_packet() {
    on_fast_site(async |site| {
        let (host, inside) = (&site.hosts[&1].namespace, site.hosts[&1].network_namespace());
        wait_for_bypass(&site, true).await;
        run(&inside, "tc qdisc add dev vx0 root tbf rate 1gbit burst 64k latency 50ms");
        eventually("only sending uses the device", async || match is_bypassed(&site, false) {
            [true, false] => Ok(()),
            found => Err(format!("{found:?}")),
        })
        .await;
        run(&inside, "tc qdisc delete dev vx0 root");

        // Before Linux 6.6, the agent's own qdisc takes this place.
        if run(host, "tc qdisc show dev eth0").contains("clsact") {
            return;
        }
        run(
            host,
            "ip link add ifb7 up type ifb
             tc qdisc add dev eth0 handle ffff: ingress
             tc filter add dev eth0 parent ffff: protocol ip u32 match u32 0 0 \
                 action mirred egress redirect dev ifb7",
        );
        eventually("the filter sees all traffic", async || {
            let before = packets(host, "ifb7")[1];
            is_bypassed(&site, false);
            let seen = packets(host, "ifb7")[1] - before;
            if seen >= EXCHANGES { Ok(()) } else { Err(format!("{seen} packets")) }
        })
        .await;
        run(host, "tc qdisc delete dev eth0 ingress");
        wait_for_bypass(&site, true).await;
    });
}

#[test]
fn filter_that_is_added_without_an_agent_sees_every_packet() {
    on_fast_site(async |mut site| {
        wait_for_bypass(&site, true).await;
        let (client, to) = Route::Direct.ends(&site, false);
        let mut connection = TcpClient::start(client, to).unwrap();
        let host = site.hosts.remove(&1).unwrap();
        let namespace = host.namespace.clone();
        let without_agent = async || {
            run(
                &namespace,
                "ip link add ifb7 up type ifb
                 tc qdisc replace dev eth0 clsact
                 tc filter add dev eth0 ingress pref 1 protocol ip u32 match u32 0 0 \
                     action mirred egress mirror dev ifb7",
            );
            (0..EXCHANGES).for_each(|_| connection.check_alive().unwrap());
            assert!(packets(&namespace, "ifb7")[0] >= EXCHANGES);
        };
        host.restart(without_agent).await;
    });
}

#[test]
fn replies_to_an_ingress_host_take_the_shortcut() {
    on_fast_site(async |site| {
        let (client, to) = Route::PublishedRemote.ends(&site, false);
        let inside = site.hosts[&2].network_namespace();
        eventually("the backend's host bypasses its device", async || {
            let (mut connection, before) =
                (TcpClient::start(client, to).unwrap(), packets(&inside, "vx0"));
            (0..EXCHANGES).for_each(|_| connection.check_alive().unwrap());
            let after = packets(&inside, "vx0");
            let seen = [0, 1].map(|at| after[at] - before[at]);
            if seen[0].max(seen[1]) < EXCHANGES { Ok(()) } else { Err(format!("{seen:?}")) }
        })
        .await;
    });
}

#[test]
fn datagrams_stay_in_order() {
    on_fast_site(async |site| {
        let [client, server] = datagram_sockets(&site);
        // The segments of each send then arrive as one batch.
        run(&site.sandboxes[&1], "ethtool -K eth0 tx-udp-segmentation off");
        for size in [100u16, 100, 1200, 300].repeat(50) {
            setsockopt(&client, sockopt::UdpGsoSegment, &size.into()).unwrap();
            let batch: Vec<_> = (0..40u8).flat_map(|n| vec![n; usize::from(size)]).collect();
            client.send(&batch).unwrap();
            let first_byte = |_| {
                let mut first = [0];
                server.recv(&mut first).map(|_| first[0]).unwrap()
            };
            assert_eq!((0..40).map(first_byte).collect::<Vec<_>>(), (0..40).collect::<Vec<_>>());
        }
    });
}

/// On a busy host, an earlier datagram can wait in the queue for any length of time.
#[test]
fn datagram_after_a_pause_does_not_skip_the_queue_of_its_port() {
    on_fast_site(async |site| {
        let [client, server] = datagram_sockets(&site);
        let inside = site.hosts[&2].network_namespace();
        let datagrams: Vec<_> = (0..50).map(|n| format!("datagram number {n:02}")).collect();

        // In the fast path, a capture sees a datagram as it enters the namespace, and on the port.
        // The slow path adds the bridge.
        eventually("the fast path carries a datagram", async || {
            let capture = Capture::on(&inside);
            for datagram in &datagrams {
                client.send(datagram.as_bytes()).unwrap();
                server.recv(&mut [0]).unwrap();
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let frames = capture.frames();

            let sightings = |datagram: &String| {
                frames.iter().filter(|frame| frame.ends_with(datagram.as_bytes())).count()
            };
            let fewest = datagrams.iter().map(sightings).min().unwrap();
            assert!(fewest >= 2, "a datagram has skipped the port");
            if fewest == 2 { Ok(()) } else { Err(format!("each was seen {fewest} times or more")) }
        })
        .await;
    });
}

/// Returns a socket in container 1 that sends to container 2, and the socket that receives there.
fn datagram_sockets(site: &Site) -> [UdpSocket; 2] {
    let bind = |n| site.sandboxes[&n].run(|| Ok::<_, Failed>(UdpSocket::bind("0.0.0.0:90")?));
    let [client, server] = [1, 2].map(|n| bind(n).unwrap());
    client.connect((ips(2)[0], 90)).unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    // Resolve the address first.
    TcpClient::start(&site.sandboxes[&1], (ips(2)[0], 80)).unwrap();
    [client, server]
}

#[test]
fn port_counts_and_limits_what_the_shortcut_delivers() {
    on_fast_site(async |site| {
        wait_for_bypass(&site, true).await;
        let (host, (client, to)) = (&site.hosts[&2], Route::Direct.ends(&site, false));
        let mut connection = TcpClient::start(client, to).unwrap();
        assert_eq!(connection.echo(1 << 20), Ok(true));
        let traffic = host.plane.traffic(net()).await.unwrap()[&endpoint(2)];
        assert!(traffic.received.bytes.min(traffic.sent.bytes) > 1 << 20, "{traffic:?}");

        let inside = host.network_namespace();
        let bucket = TokenBucket { bytes_per_second: 100 << 20, burst: 16 << 10 };
        limit_port(&inside, endpoint(2), &site.sandboxes[&2], Some(bucket), None).unwrap();
        let shaped = || {
            run(&inside, "tc -s qdisc | awk '/qdisc tbf/ { getline; print $2 }'")
                .trim()
                .parse::<u64>()
                .unwrap()
        };
        eventually("the limit sees all traffic", async || {
            let before = shaped();
            assert_eq!(TcpClient::start(client, to).unwrap().echo(1 << 20), Ok(true));
            let seen = shaped() - before;
            if seen > 1 << 20 { Ok(()) } else { Err(format!("{seen} bytes")) }
        })
        .await;
    });
}
