use crate::{
    lab::{Host, Net, Underlay, attempt, eventually, in_lab, run},
    sealed::served,
};

/// Sends one UDP datagram to `port` on host 1.
fn send(from: &weft_vxlan::Namespace, port: u16) {
    let _ = attempt(from, &format!("bash -c 'echo -n stray > /dev/udp/192.0.2.1/{port}'"));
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
fn tunnel_ports_block_containers_and_skip_conntrack() {
    in_lab(async |lab| {
        let (_wire, one, two) = lab.two_sealed_hosts(Underlay::V4);
        let mut net = Net::sealed(1, &[(1, 1)]);
        net.internal = false;
        one.carry(&net, Underlay::V4);
        let sandbox = lab.namespace("sandbox");
        one.attach(net.spec(1, &sandbox)).await;
        one.settled(net.id()).await;
        served(&one, &net).await;
        // Flush the entries of probes that were sent before the `notrack` rules existed.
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
        // Conntrack tracks other traffic, but not tunnel traffic in either direction.
        let found = tracked();
        assert!(found.contains("dport=6700"), "{found}");
        assert!(!found.contains("dport=679"), "{found}");
    });
}
