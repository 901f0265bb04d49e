use std::{net::UdpSocket, time::Duration};

use weft_test_support::server::Server;
use weft_vxlan::{Namespace, NetlinkError};

use crate::{
    lab::{Host, Net, Underlay, eventually, in_lab, run},
    sealed::served,
};

fn bind(namespace: &Namespace, port: u16) -> UdpSocket {
    namespace.run(|| Ok::<_, NetlinkError>(UdpSocket::bind(("0.0.0.0", port))?)).unwrap()
}

/// Sends a datagram that has only the tunnel's header to `port` on host 1.
fn send(from: &Namespace, port: u16) {
    let mut header = [0; weft_tunnel::key::HEADER];
    header[0] = weft_tunnel::key::VERSION << 4;
    bind(from, 0).send_to(&header, ("192.0.2.1", port)).unwrap();
}

/// Returns the number of packets from local containers to the tunnel's ports that the host has
/// dropped.
fn refused(host: &Host) -> u64 {
    let chain = run(&host.namespace, "nft list chain inet weft inspect");
    let rule = chain.lines().find(|line| line.contains("6791") && line.contains("drop")).unwrap();
    let mut words = rule.split_whitespace().skip_while(|word| *word != "packets");
    words.nth(1).unwrap().parse().unwrap()
}

/// Returns the number of packets that the host's tunnel has received and dropped.
fn strays(host: &Host) -> u64 {
    let counters = host.tunnel.as_ref().unwrap().handle.counters();
    counters.tunnel.drops.values().sum()
}

#[test]
fn tunnel_ports_block_containers_and_are_tracked() {
    in_lab(async |lab| {
        let (_wire, one, two) = lab.two_sealed_hosts(Underlay::V4);
        let mut net = Net::sealed(1, &[(1, 1)]);
        net.internal = false;
        one.carry(&net, Underlay::V4);
        let sandbox = lab.namespace("sandbox");
        one.attach(net.spec(1, &sandbox)).await;
        one.settled(net.id()).await;
        served(&one, &net).await;
        run(&one.namespace, "conntrack -F");
        let tracked = || {
            let list = "conntrack -L -p udp 2>/dev/null | grep -o 'dport=[0-9]*' | sort -u";
            run(&one.namespace, list)
        };

        // The container can reach the host, but not the tunnel's ports.
        send(&sandbox, 6700);
        for port in [6791, 6792] {
            let (received, before) = (strays(&one), refused(&one));
            send(&sandbox, port);
            eventually("the host firewall drops the packet", async || {
                match refused(&one) - before {
                    0 => Err(run(&one.namespace, "nft list table inet weft")),
                    _ => Ok(()),
                }
            })
            .await;
            assert_eq!(strays(&one), received);
        }
        // Packets from unknown addresses reach the tunnel, because a peer may be behind NAT. The
        // tunnel then authenticates them.
        run(&two.namespace, "ip addr add 192.0.2.77/24 dev eth0");
        run(&two.namespace, "ip route replace 192.0.2.1 dev eth0 src 192.0.2.77");
        for port in [6791, 6792] {
            let received = strays(&one);
            send(&two.namespace, port);
            eventually("the tunnel drops the packet", async || match strays(&one) - received {
                0 => Err(format!("{:#?}", one.tunnel.as_ref().unwrap().handle.counters())),
                _ => Ok(()),
            })
            .await;
        }
        // A host that masquerades another member needs conntrack for the tunnel's packets.
        let ports = tracked();
        assert!(ports.contains("dport=6791") && ports.contains("dport=6792"), "{ports}");

        // A container may pick a tunnel's port as its source port, and still gets its reply.
        let _echo = Server::udp(bind(&two.namespace, 53), |request, _| Some(request.into()));
        run(&two.namespace, "ip route replace 192.0.2.1 dev eth0 src 192.0.2.2");
        for port in [4789, 6791, 6792] {
            let client = bind(&sandbox, port);
            client.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
            client.send_to(&[b'?'; 40], "192.0.2.2:53").unwrap();
            assert_eq!(client.recv(&mut [0; 100]).ok(), Some(40), "from port {port}");
        }
    });
}
