//! Tests of backends whose traffic passes through a container that routes to a LAN.

use std::{
    io::ErrorKind::HostUnreachable,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream},
};

use weft_model::Protocol;
use weft_vxlan::{DeadHosts, Namespace};

use crate::services::{
    pair::{Pair, Service, VIPS, attempt, eventually, ips, mac, net, node, on_pair, run},
    traffic::{Answer, Failed, UdpClient, request, serve},
};

const ROUTER: u8 = 1;
/// One backend is on the router's host, and one is not.
const BACKENDS: [u8; 2] = [2, 11];
const PORT: u16 = 8080;
/// The addresses behind the router.
const LAN: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(10, 8, 0, 1)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 8, 0, 0, 0, 0, 0, 1)),
];

#[test]
fn backends_reach_the_lan_through_their_router() {
    on_pair(&[1, 2, 11], async |pair| {
        let every_port = Service { port: None, target: None, ..Service::new(80, PORT, &BACKENDS) };
        set_up(&pair, &every_port).await;
        serve(ROUTER, pair.sandbox(ROUTER), PORT);

        for backend in BACKENDS {
            for (lan, client) in LAN.into_iter().zip(ips(backend)) {
                let answer = request(pair.sandbox(backend), Protocol::Tcp, (lan, PORT));
                assert_eq!(answer, Ok(Answer { container: ROUTER, client }), "{client} to {lan}");
            }
        }
    });
}

#[test]
fn lan_reaches_the_target_port_of_backends() {
    on_pair(&[1, 2, 11], async |pair| {
        set_up(&pair, &Service::new(PORT, PORT, &BACKENDS)).await;
        let router = pair.sandbox(ROUTER);

        for container in BACKENDS {
            for (client, ip) in LAN.into_iter().zip(ips(container)) {
                run(router, &format!("ip route add {ip} dev eth0 src {client}"));
                for protocol in [Protocol::Tcp, Protocol::Udp] {
                    let answer = request(router, protocol, (ip, PORT));
                    assert_eq!(answer, Ok(Answer { container, client }), "{protocol} to {ip}");
                }
            }
        }
    });
}

/// Policies recognise routed packets by the router's MAC address.
#[test]
fn requests_from_the_lan_keep_the_mac_address_of_the_router() {
    on_pair(&[1, 2, 11], async |pair| {
        set_up(&pair, &Service::new(PORT, PORT, &BACKENDS)).await;
        let router = pair.sandbox(ROUTER);
        let only_from_router = format!(
            "nft 'add table inet test; \
             add chain inet test input {{ type filter hook input priority 0; }}; \
             add rule inet test input tcp dport {PORT} ether saddr != {} reject with tcp reset'",
            mac(ROUTER)
        );

        for container in BACKENDS {
            run(pair.sandbox(container), &only_from_router);
            for (client, ip) in LAN.into_iter().zip(ips(container)) {
                run(router, &format!("ip route add {ip} dev eth0 src {client}"));
                let answer = request(router, Protocol::Tcp, (ip, PORT));
                assert_eq!(answer, Ok(Answer { container, client }), "{client} to {ip}");
            }
        }
    });
}

#[test]
fn large_datagrams_pass_through_the_router() {
    on_pair(&[1, 2, 11], async |pair| {
        set_up(&pair, &Service::new(PORT, PORT, &BACKENDS)).await;
        let router = pair.sandbox(ROUTER);

        for container in BACKENDS {
            for (client, ip) in LAN.into_iter().zip(ips(container)) {
                run(router, &format!("ip route add {ip} dev eth0 src {client}"));
                let answer = UdpClient::start(router, (ip, PORT)).request(20_000);
                assert_eq!(answer, Ok(Answer { container, client }), "{client} to {ip}");
            }
        }
    });
}

/// The refused host keeps running, so it answers every connection that the gateway leaves alone.
#[test]
fn lan_clients_are_not_refused_for_a_dead_host() {
    on_pair(&[1, 2, 11], async |pair| {
        set_up(&pair, &Service::new(PORT, PORT, &BACKENDS)).await;
        let router = pair.sandbox(ROUTER);
        let container = BACKENDS[1];

        for (client, ip) in LAN.into_iter().zip(ips(container)) {
            eventually("only the router itself is refused", async || {
                pair.one.plane.refuse(DeadHosts { plain: [node(2)].into(), ..Default::default() });
                check_unreachable(router, ip)?;

                run(router, &format!("ip route add {ip} dev eth0 src {client}"));
                let answer = request(router, Protocol::Tcp, (ip, PORT));
                assert_eq!(answer, Ok(Answer { container, client }), "{client} to {ip}");
                run(router, &format!("ip route del {ip}"));

                // A retransmitted SYN would also get an answer, once the refusal has expired.
                check_unreachable(router, ip)
            })
            .await;
        }
    });
}

fn check_unreachable(from: &Namespace, ip: IpAddr) -> Result<(), String> {
    match from.run(|| Ok::<_, Failed>(TcpStream::connect((ip, PORT))?)) {
        Err(Failed::Socket(error)) if error.kind() == HostUnreachable => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

/// Routes the backends to the LAN, and starts `service`.
async fn set_up(pair: &Pair, service: &Service) {
    let router = pair.sandbox(ROUTER);
    for host in [&pair.one, &pair.two] {
        host.desire_network(net(), |network| network.forwarders = [mac(ROUTER)].into());
    }
    // The router has the LAN's addresses itself. It must not use them in ARP requests, which the
    // network would drop as spoofed.
    run(router, "ip link set lo up; sysctl -w net.ipv4.conf.all.arp_announce=2");
    for (lan, next_hop) in LAN.into_iter().zip(ips(ROUTER)) {
        run(router, &format!("ip address add {lan} dev lo"));
        for backend in BACKENDS {
            let sandbox = pair.sandbox(backend);
            run(sandbox, &format!("ip route add {lan} via {next_hop}"));
            let ping = format!("ping -n -c 1 -W 1 {lan}");
            eventually("the LAN responds", async || attempt(sandbox, &ping).map(drop)).await;
        }
    }

    for backend in BACKENDS {
        serve(backend, pair.sandbox(backend), PORT);
    }
    pair.serve(&service.balance(1)).await;
    // Backends' frames are redirected only if their destination has been a client.
    request(router, Protocol::Tcp, (VIPS[0], PORT)).unwrap();
}
