//! Tests of policies for packets that are not addressed to an endpoint: those that a forwarder
//! routes on, and broadcast and multicast.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use weft_desired::PortBlock;
use weft_vxlan::{Connection, Namespace, NetlinkError, NetworkPolicy, Verdict, next_hop};

use crate::{
    lab::{in_lab, ping, probe, run},
    policy::{Scene, scene, tcp},
    traffic::{Udp, connect, echo, is_blocked},
};

/// The addresses of a machine behind the forwarder.
const LAN: [&str; 2] = ["192.168.1.50", "fd00:99::50"];

#[test]
fn routed_connection_counts_as_one_to_the_forwarder() {
    in_lab(async |lab| {
        let Scene { wire: _wire, one, two, net, far, server, near } = scene(lab).await;
        for host in [&one, &two] {
            host.desire_network(net.id(), |network| network.forwarders = [net.mac(2)].into());
            host.enforce(&net, NetworkPolicy::default()).await;
        }
        // The forwarder has the LAN's addresses itself, which looks the same from the network.
        // It must not use them in ARP requests, which the network would drop as spoofed.
        run(&server, "sysctl -w net.ipv4.conf.all.arp_announce=2");
        let lan = LAN.map(|ip| ip.parse::<IpAddr>().unwrap());
        for (ip, router) in lan.into_iter().zip(net.ips(2)) {
            run(&server, &format!("ip link set lo up; ip addr add {ip} dev lo"));
            for client in [&far, &near] {
                run(client, &format!("ip route add {ip} via {router}"));
                assert_eq!(next_hop(client, ip).unwrap(), Some(router));
            }
        }
        let established = lan.map(|ip| connect(&far, ip, 81));

        // Port 80 is allowed by itself, and 96 to 127 as a block.
        let mut policy = NetworkPolicy { record: true, ..net.denying(&[1, 3], 2, Some(80)) };
        let group = 2 | PortBlock::ALL[1].tag;
        policy.allowed.extend(net.ips(2).map(|to| Connection { group, to, port: tcp(96) }));
        two.enforce(&net, policy).await;

        established.iter().for_each(echo);
        for (client, n) in [(&far, 1), (&near, 3)] {
            for (ip, own) in lan.into_iter().zip(net.ips(n)) {
                echo(&connect(client, ip, 80));
                assert!(is_blocked(client, (ip, 81)) && !is_blocked(client, (ip, 100)), "{ip}");
                assert!(probe(client, ip).is_err(), "{ip}");

                // The client may answer a datagram, but not send the first one.
                let outside = bind(&server, (ip, 5000 + u16::from(n)).into());
                let inside = Udp::between(client, 6000, outside.local_addr().unwrap());
                inside.send();
                assert!(!receives(&outside, SILENCE), "{ip}");
                outside.send_to(&[1], (own, 6000)).unwrap();
                inside.receive();
                inside.send();
                assert!(receives(&outside, TIMEOUT), "{ip}");
            }
        }

        let flows = two.plane.flows(net.id(), false).await.unwrap().recorded.flows;
        assert!(flows.iter().all(|flow| !lan.contains(&flow.to)), "{flows:#?}");
        for (from, to) in net.ips(1).into_iter().zip(net.ips(2)) {
            for (port, verdict) in [(80, Verdict::Allowed), (81, Verdict::Denied)] {
                let mut recorded =
                    flows.iter().map(|flow| (flow.from, flow.to, flow.port, flow.verdict));
                assert!(recorded.any(|flow| flow == (from, to, Some(port), verdict)), "{flows:#?}");
            }
        }

        let two = two.restart().await;
        two.settled(net.id()).await;
        assert_eq!(two.operations(), 0, "{:#?}", two.plane.status().borrow());
    });
}

#[test]
fn isolation_drops_multicast_but_resolves_addresses() {
    in_lab(async |lab| {
        let Scene { wire: _wire, two, net, server, near, .. } = scene(lab).await;
        let index = interface(&near);
        run(&near, "ip route add 224.0.0.0/4 dev eth0; ip route add 255.255.255.255 dev eth0");
        // The last two groups get unicast frames.
        for group in ["224.0.0.2", "ff02::1"] {
            run(&near, &format!("ip neigh replace {group} lladdr {} dev eth0", net.mac(2)));
        }
        let listener = bind(&server, (Ipv6Addr::UNSPECIFIED, 5000).into());
        listener.join_multicast_v6(&"ff02::fb".parse().unwrap(), interface(&server)).unwrap();
        let IpAddr::V4(own) = net.ips(2)[0] else { panic!("the first address is not IPv4") };
        listener.join_multicast_v4(&Ipv4Addr::new(224, 0, 0, 2), &own).unwrap();

        let groups = [
            "255.255.255.255:5000".to_owned(),
            "10.1.0.255:5000".to_owned(),
            format!("[ff02::fb%{index}]:5000"),
            "224.0.0.2:5000".to_owned(),
            format!("[ff02::1%{index}]:5000"),
        ];
        for drops_multicast in [false, true] {
            two.enforce(&net, NetworkPolicy { drops_multicast, ..NetworkPolicy::default() }).await;

            for group in &groups {
                let group: SocketAddr = group.parse().unwrap();
                let source = net.ips(3)[usize::from(group.is_ipv6())];
                let sender = bind(&near, (source, 0).into());
                sender.set_broadcast(true).unwrap();
                sender.send_to(&[1], group).unwrap();

                let wait = if drops_multicast { SILENCE } else { TIMEOUT };
                assert_eq!(receives(&listener, wait), !drops_multicast, "{group}");
            }
        }

        for container in [&near, &server] {
            run(container, "ip neigh flush dev eth0");
        }
        for ip in net.ips(2) {
            ping(&near, ip).unwrap();
        }
    });
}

/// How long to wait for a datagram that should arrive, and for one that should not.
const TIMEOUT: Duration = Duration::from_secs(20);
const SILENCE: Duration = Duration::from_millis(100);

fn bind(namespace: &Namespace, address: SocketAddr) -> UdpSocket {
    namespace.run(|| Ok::<_, NetlinkError>(UdpSocket::bind(address)?)).unwrap()
}

fn receives(socket: &UdpSocket, timeout: Duration) -> bool {
    socket.set_read_timeout(Some(timeout)).unwrap();
    socket.recv(&mut [0]).is_ok()
}

fn interface(namespace: &Namespace) -> u32 {
    run(namespace, "ip -o link show eth0 | cut -d: -f1").trim().parse().unwrap()
}
