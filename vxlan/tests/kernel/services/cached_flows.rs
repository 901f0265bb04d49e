use std::{cell::RefCell, net::IpAddr};

use weft_desired::{Counters, Frontend};
use weft_model::Protocol;
use weft_vxlan::Namespace;

use crate::services::{
    pair::{Host, Service, VIPS, eventually, mac, net, on_pair, run},
    site::{PublishedPort, addresses, on_site},
    traffic::{RequestError, TcpClient, UdpClient, send_fragments, serve},
};

#[test]
fn cached_flows_have_valid_checksums_and_counters() {
    on_pair(&[1, 2, 11], async |pair| {
        for container in [2, 11] {
            serve(container, pair.sandbox(container), 8080);
        }
        let inside = pair.one.network_namespace();
        // Disable offloads, so that checksums are completed after the cache and verified by the
        // receiver.
        let links = "$(ip -o link show type veth | grep -o ' v[0-9a-f]*@' | tr -d @) vx0";
        run(&inside, &format!("for link in {links}; do ethtool -K $link tx off; done"));
        for (offload, port, backend) in
            [("on", Some(80), 2), ("on", None, 11), ("off", Some(80), 11), ("off", None, 2)]
        {
            for container in [1, backend] {
                run(pair.sandbox(container), &format!("ethtool -K eth0 rx off tx {offload}"));
            }
            pair.one.serve(&service(port, &[backend]).balance(1)).await;
            for ip in VIPS {
                let to = (ip, asked(port));
                let mut connection = TcpClient::start(pair.sandbox(1), to).unwrap();
                assert!(is_cached(&inside, || talk(&mut connection, 1)), "TCP to {to:?}");

                let before = counted(&pair.one, ip).await;
                let sender = UdpClient::start(pair.sandbox(1), to);
                assert!(is_cached(&inside, || exchange(&sender)), "UDP to {to:?}");
                let after = counted(&pair.one, ip).await;
                for (before, after) in
                    [(before.requests, after.requests), (before.answers, after.answers)]
                {
                    let bytes = if ip.is_ipv4() { 128 } else { 148 };
                    assert_eq!(after.packets - before.packets, EXCHANGES, "{to:?}");
                    assert_eq!(after.bytes - before.bytes, EXCHANGES * bytes, "{to:?}");
                }
            }
        }
    });
}

#[test]
fn cached_flow_stops_when_route_is_removed() {
    on_pair(&[1, 11], async |pair| {
        serve(11, pair.sandbox(11), 8080);
        pair.one.serve(&service(None, &[11]).balance(1)).await;
        let (inside, sender) = cached_flow(&pair.one, pair.sandbox(1));
        run(&inside, "ip route add blackhole 10.1.0.11");
        let passed = (0..100_000).take_while(|_| sender.probe(100).is_ok()).count();
        assert!(passed < 100_000, "the cache kept forwarding a blackholed flow");
    });
}

#[test]
fn deviating_packets_take_slow_path() {
    on_pair(&[1, 2], async |pair| {
        serve(2, pair.sandbox(2), 8080);
        pair.one.serve(&service(None, &[2]).balance(1)).await;
        let client = pair.sandbox(1);
        // Select the forged packets by length, so that they can directly follow a cache hit.
        run(
            client,
            &format!(
                "nft add table netdev forge
                 nft add chain netdev forge out '{{ type filter hook egress device eth0 priority 0; }}'
                 nft add rule netdev forge out udp length 58 ether saddr set {}
                 nft add rule netdev forge out udp length 68 ip ttl set 1",
                mac(3)
            ),
        );
        let narrow = "ip route add 10.1.0.2 dev br0 mtu lock 1000";
        run(&pair.one.network_namespace(), narrow);
        for (what, length) in [("spoofed MAC", 50), ("expired TTL", 60), ("too large", 1200)] {
            let (_, sender) = cached_flow(&pair.one, client);
            (0..WARM_UP_EXCHANGES).for_each(|_| exchange(&sender));
            assert!(!sender.is_answered(length), "{what}");
        }
    });
}

#[test]
fn malformed_packets_cannot_bypass_port_rule() {
    on_pair(&[1, 2], async |pair| {
        run(
            pair.sandbox(2),
            "nft add table netdev seen
             nft add chain netdev seen in '{ type filter hook ingress device eth0 priority 0; }'
             nft add rule netdev seen in ip length 2000 counter
             nft add rule netdev seen in udp dport 9 counter",
        );
        // Emulate a policy rule, in a table whose name does not disable the cache.
        run(
            &pair.one.network_namespace(),
            "nft add table bridge weft_dns_pause
             nft add chain bridge weft_dns_pause out '{ type filter hook postrouting priority 0; }'
             nft add rule bridge weft_dns_pause out udp dport 9 drop",
        );
        let macs = format!("{}{}", mac(2), mac(1)).replace(':', "");
        let send = format!(
            "import socket
link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
frame = '{macs} 0800 4500 %04x 00000000 4011 0000 0a010001 0a010002 0009 0009 0008 0000'
for length in [2000] * 99 + [28, 2000]: link.sendto(bytes.fromhex(frame % length), ('eth0', 0))"
        );
        run(pair.sandbox(1), &format!("python3 -c \"{send}\""));
        eventually("only the malformed packets have arrived", async || {
            let seen = run(pair.sandbox(2), "nft list table netdev seen");
            let is_so =
                seen.contains("2000 counter packets 100 ") && seen.contains("9 counter packets 0 ");
            if is_so { Ok(()) } else { Err(seen) }
        })
        .await;
    });
}

#[test]
fn custom_rules_disable_fast_path() {
    on_pair(&[1, 11], async |pair| {
        serve(11, pair.sandbox(11), 8080);
        pair.one.serve(&service(None, &[11]).balance(1)).await;
        let (inside, sender) = cached_flow(&pair.one, pair.sandbox(1));
        crate::lab::add_user_table(&inside);
        for (change, reason) in [
            (
                "add rule inet weft-user forward counter",
                Some("nftables table weft-user has custom rules, which must see every packet"),
            ),
            ("flush table inet weft-user", None),
        ] {
            run(&inside, &format!("nft {change}"));
            eventually("the status shows the cache's state", async || {
                let off = pair.one.plane.status().borrow().networks[&net()].flow_cache_off.clone();
                if off.as_deref() == reason { Ok(()) } else { Err(format!("{off:?}")) }
            })
            .await;
            assert_eq!(is_cached(&inside, || exchange(&sender)), reason.is_none());
        }
    });
}

#[test]
fn cache_and_counters_survive_restart() {
    on_pair(&[1, 11], async |pair| {
        serve(11, pair.sandbox(11), 8080);
        let balance = service(None, &[11]).balance(1);
        pair.one.serve(&balance).await;
        let (inside, sender) = cached_flow(&pair.one, pair.sandbox(1));
        let host = pair.one.restart(&balance).await;
        host.serves(&balance).await;
        assert!(is_cached(&inside, || exchange(&sender)));
        assert_eq!(counted(&host, VIPS[0]).await.requests.packets, 2 * EXCHANGES);

        run(&inside, "nft delete table inet weft-services");
        eventually("the service table is restored", async || match host.status().repairs {
            0 => Err("nothing was repaired".to_owned()),
            _ => Ok(()),
        })
        .await;
        assert_eq!(counted(&host, VIPS[0]).await.requests.packets, 0);
    });
}

#[test]
fn conntrack_sees_cached_connection_close() {
    on_pair(&[1, 11], async |pair| {
        serve(11, pair.sandbox(11), 8080);
        pair.one.serve(&service(None, &[11]).balance(1)).await;
        let mut connection = TcpClient::start(pair.sandbox(1), (VIPS[0], 8080)).unwrap();
        talk(&mut connection, 500);
        connection.close();
        eventually("conntrack has seen the final ACK", async || {
            let tracked = run(&pair.one.network_namespace(), "conntrack -L -p tcp");
            if tracked.contains("TIME_WAIT") { Ok(()) } else { Err(tracked) }
        })
        .await;
    });
}

#[test]
fn reused_ports_can_reach_new_backend() {
    on_pair(&[1, 2, 11], async |pair| {
        for container in [2, 11] {
            for port in [8080, 9090] {
                serve(container, pair.sandbox(container), port);
            }
        }
        let client = pair.sandbox(1);
        // Allow reusing a port in `TIME_WAIT` after one second.
        run(client, "sysctl -qw net.ipv4.tcp_tw_reuse=1");
        for (port, backends) in [
            (Some(80), &[(2, 8080), (11, 8080), (11, 9090), (2, 9090), (2, 8080)][..]),
            (None, &[(2, 8080), (11, 8080), (2, 8080)]),
        ] {
            for &(backend, target) in backends {
                let service = Service { target: port.map(|_| target), ..service(port, &[backend]) };
                pair.one.serve(&service.balance(1)).await;
                let again = || TcpClient::start_from(client, 40_000, (VIPS[0], asked(port)));
                let mut connection = connect_when_port_free(again).await;
                assert_eq!(connection.answer.container, backend);
                talk(&mut connection, 100);
                connection.close();
            }
        }
    });
}

/// Retries `begin` until the client's source port can be reused.
async fn connect_when_port_free(begin: impl Fn() -> Result<TcpClient, RequestError>) -> TcpClient {
    let begun = RefCell::new(None);
    eventually("the source port can be reused", async || {
        let connection = begin().map_err(|error| format!("{error:?}"))?;
        begun.replace(Some(connection));
        Ok(())
    })
    .await;
    begun.into_inner().expect("the connection was opened")
}

#[test]
fn cached_connection_survives_service_removal() {
    on_pair(&[1, 2, 11], async |pair| {
        for container in [2, 11] {
            serve(container, pair.sandbox(container), 8080);
        }
        for port in KINDS {
            pair.one.serve(&service(port, &[11]).balance(1)).await;
            let to = (VIPS[0], asked(port));
            let mut connection = TcpClient::start(pair.sandbox(1), to).unwrap();
            talk(&mut connection, 100);
            for containers in [&[2][..], &[]] {
                pair.one.serve(&service(port, containers).balance(1)).await;
                talk(&mut connection, 100);
            }
            pair.one.serve(&Service::new(9, 9, &[2]).balance(1)).await;
            talk(&mut connection, 100);
        }
    });
}

#[test]
fn cached_ingress_connection_closes_cleanly() {
    on_site(async |site| {
        site.open(&[PublishedPort::new(8080, &[2])]).await;
        for ip in addresses(1) {
            let mut connection = TcpClient::start(&site.client, (ip, 8080)).unwrap();
            talk(&mut connection, WARM_UP_EXCHANGES);
            // The server's FIN must still arrive after the client's.
            connection.close();
        }
    });
}

#[test]
fn all_fragments_pass_gateway() {
    on_pair(&[1, 11], async |pair| {
        serve(11, pair.sandbox(11), 8080);
        pair.one.serve(&service(None, &[11]).balance(1)).await;
        let there = pair.sandbox(11);
        // Count fragments before reassembly.
        run(
            there,
            "nft add table ip seen
             nft add chain ip seen prerouting '{ type filter hook prerouting priority -450; }'
             nft add rule ip seen prerouting 'ip frag-off & 0x3fff != 0' counter",
        );
        send_fragments(pair.sandbox(1), 5555, "10.1.0.11:8080".parse().unwrap(), 50);
        eventually("both fragments of 50 packets have arrived", async || {
            let seen = run(there, "nft list chain ip seen prerouting");
            if seen.contains("packets 100 ") { Ok(()) } else { Err(seen) }
        })
        .await;
    });
}

#[test]
fn conntrack_sysctls_tolerate_cached_flows() {
    on_pair(&[1], async |pair| {
        let settings = "acct tcp_be_liberal tcp_ignore_invalid_rst tcp_timeout_max_retrans \
                        tcp_timeout_unacknowledged tcp_timeout_established \
                        tcp_timeout_fin_wait tcp_timeout_close_wait";
        let found = run(
            &pair.one.network_namespace(),
            &format!("for s in {settings}; do sysctl -n net.netfilter.nf_conntrack_$s; done"),
        );
        let found: Vec<_> = found.split_whitespace().collect();
        assert_eq!(found, ["1", "1", "1", "432000", "432000", "432000", "900", "900"]);
    });
}

/// The number of exchanges after which a connection is cached.
const WARM_UP_EXCHANGES: u32 = 40;

/// The frontend ports under test: a single port, and all ports.
const KINDS: [Option<u16>; 2] = [Some(80), None];

fn service(port: Option<u16>, containers: &[u8]) -> Service {
    let target = port.map(|_| 8080);
    Service { port, target, ..Service::new(0, 0, containers) }
}

/// Returns the port that clients connect to for a frontend with `port`.
fn asked(port: Option<u16>) -> u16 {
    port.unwrap_or(8080)
}

fn talk(connection: &mut TcpClient, exchanges: u32) {
    for n in 0..exchanges {
        connection.check_alive().unwrap_or_else(|error| panic!("exchange {n}: {error:?}"));
    }
}

fn exchange(sender: &UdpClient) {
    sender.request(100).unwrap();
}

const EXCHANGES: u64 = 500;

/// Returns whether the gateway sees fewer than half of the packets of [`EXCHANGES`] exchanges.
fn is_cached(inside: &Namespace, mut exchange: impl FnMut()) -> bool {
    let seen = || -> u64 {
        run(inside, "awk '$1 == \"br0:\" { print $3 }' /proc/net/dev").trim().parse().unwrap()
    };
    let before = seen();
    (0..EXCHANGES).for_each(|_| exchange());
    seen() - before < EXCHANGES
}

/// Creates a cached UDP flow to the VIP, and returns it with the network's namespace.
fn cached_flow(host: &Host, client: &Namespace) -> (Namespace, UdpClient) {
    let (inside, sender) = (host.network_namespace(), UdpClient::start(client, (VIPS[0], 8080)));
    assert!(is_cached(&inside, || exchange(&sender)), "{:?}", host.plane.status().borrow());
    (inside, sender)
}

async fn counted(host: &Host, ip: IpAddr) -> Counters {
    let counters = host.plane.counters(net()).await.unwrap();
    let udp = |frontend: &Frontend| frontend.ip == ip && frontend.protocol == Protocol::Udp;
    counters.into_iter().find(|(frontend, _)| udp(frontend)).unwrap().1
}
