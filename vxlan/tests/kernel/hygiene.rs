use std::{net::IpAddr, time::Duration};

use weft_model::VtepAddr;
use weft_vxlan::{Namespace, Port};

use crate::lab::{
    Host, Lab, Net, PacketCounter, StoppedHost, Underlay, at, attempt, eventually, in_lab, ping,
    probe, run,
};

/// Host 1 with container 1 attached, and its peer host 2, which does not have the network yet.
struct Hosts {
    wire: Namespace,
    one: Host,
    two: Host,
    net: Net,
    sandbox: Namespace,
}

async fn scene(lab: &Lab) -> Hosts {
    let (wire, one, two) = lab.two_hosts();
    let net = Net::new(1, &[(1, 1), (2, 2)]);
    one.carry(&net, Underlay::V4);
    let sandbox = lab.namespace("sandbox");
    one.attach(net.spec(1, &sandbox)).await;
    one.settled(net.id()).await;
    Hosts { wire, one, two, net, sandbox }
}

/// Sends container 1 three forged pings from container 2, through a temporary VXLAN device in
/// `from`.
fn inject(from: &Namespace, net: &Net, to: &str) {
    let (mac, here) = (net.mac(1), net.mac(2));
    for command in [
        "ip link del forge 2>/dev/null; true".to_owned(),
        format!("ip link add forge address {here} type vxlan id 4097 remote {to} dstport 4789"),
        "ip addr add 10.1.0.2/24 dev forge".into(),
        "ip link set forge mtu 1300 up".into(),
        format!("ip neigh replace 10.1.0.1 lladdr {mac} dev forge nud permanent"),
        // No reply is expected. The tests count arrivals.
        "ping -n -c 3 -i 0.05 -W 1 10.1.0.1 >/dev/null; true".into(),
        "ip link del forge".into(),
    ] {
        run(from, &command);
    }
}

fn arrivals(counter: &PacketCounter<'_>) -> u64 {
    counter.packets()
}

const FORGED: &str = "ether type ip icmp type echo-request ip saddr 10.1.0.2";

#[test]
fn vxlan_from_non_peer_is_dropped() {
    in_lab(async |lab| {
        let Hosts { wire, one, two, net, .. } = scene(lab).await;
        let non_peer = non_peer(lab, &wire);
        let inside = one.network_namespace(net.id());
        let counter = PacketCounter::on(&inside, FORGED);

        inject(&non_peer, &net, "192.0.2.1");
        assert_eq!(arrivals(&counter), 0);
        // The same frames arrive when sent by a peer, so the source check caused the drop.
        inject(&two.namespace, &net, "192.0.2.1");
        assert_eq!(arrivals(&counter), 3);
        // A removed peer is blocked too.
        one.desire(|desired| desired.host.vteps.clear());
        eventually("the peer is removed from the rules", async || {
            let rules = run(&one.namespace, "nft list set inet weft vteps4");
            if rules.contains("192.0.2.2") { Err(rules) } else { Ok(()) }
        })
        .await;
        inject(&two.namespace, &net, "192.0.2.1");
        assert_eq!(arrivals(&counter), 3);
        // Without the rules, the non-peer's frames arrive, which proves that the injection works.
        one.desired.send_replace(None);
        run(&one.namespace, "nft add table inet other");
        let StoppedHost { namespace, .. } = one.crash().await;
        run(&namespace, "nft flush ruleset");
        inject(&non_peer, &net, "192.0.2.1");
        assert_eq!(arrivals(&counter), 6);
    });
}

/// Creates a namespace on the underlay with address 192.0.2.66, which is not a peer.
fn non_peer(lab: &Lab, wire: &Namespace) -> Namespace {
    let non_peer = lab.namespace("stranger");
    let at = non_peer.path().display();
    run(wire, &format!("ip link add s0 type veth peer name eth0 netns {at}"));
    run(wire, "ip link set s0 master wire0 up");
    run(&non_peer, "ip addr add 192.0.2.66/24 dev eth0 && ip link set eth0 up");
    non_peer
}

#[test]
fn new_interface_joins_underlay_without_resync() {
    in_lab(async |lab| {
        let (wire, net) = (lab.wire(), Net::new(1, &[(1, 1), (2, 2)]));
        let one = lab.host(1, &wire);
        one.carry(&net, Underlay::V4);
        one.settled(net.id()).await;
        run(&one.namespace, "ip link add late up type veth peer name other");
        run(&one.namespace, "ip address add 198.51.100.1/24 dev late");
        eventually("VXLAN is accepted on the new interface", async || {
            attempt(&one.namespace, "nft list set inet weft underlay | grep -w late").map(drop)
        })
        .await;
    });
}

#[test]
fn other_vnis_share_vxlan_port() {
    in_lab(async |lab| {
        let Hosts { wire, one, net, .. } = scene(lab).await;
        let non_peer = non_peer(lab, &wire);
        // These VNIs are close to weft's 4097, so a comparison of fewer than 24 bits would fail.
        for (vni, subnet) in [(4096, "10.9.1"), (4097 + 65_536, "10.9.2"), (1, "10.9.3")] {
            let (here, there) = ("192.0.2.1", "192.0.2.66");
            for (end, n, local, remote) in
                [(&one.namespace, 1, here, there), (&non_peer, 2, there, here)]
            {
                let link = format!("type vxlan id {vni} local {local} remote {remote}");
                run(end, &format!("ip link add other{vni} {link} dstport 4789"));
                run(end, &format!("ip addr add {subnet}.{n}/24 dev other{vni}"));
                run(end, &format!("ip link set other{vni} up"));
            }
            ping(&non_peer, format!("{subnet}.1").parse().unwrap()).unwrap();
        }
        let inside = one.network_namespace(net.id());
        let counter = PacketCounter::on(&inside, FORGED);
        inject(&non_peer, &net, "192.0.2.1");
        assert_eq!(arrivals(&counter), 0);
        // A network that still has a port stays protected after it is no longer desired.
        one.desire(|desired| drop(desired.networks.remove(&net.id())));
        let one = one.restart().await;
        eventually("the restarted agent applies the host rules", async || {
            let status = one.plane.status().borrow().clone();
            if status.host.contains_key(&weft_vxlan::Table::Rules) {
                Ok(())
            } else {
                Err(format!("{status:#?}"))
            }
        })
        .await;
        inject(&non_peer, &net, "192.0.2.1");
        assert_eq!(arrivals(&counter), 0);
        ping(&non_peer, "10.9.1.1".parse().unwrap()).unwrap();
        // A deleted network's VNI is no longer protected.
        one.plane.detach(net.id(), net.endpoint(1)).await.unwrap();
        eventually("the namespace is deleted", async || match one.plane.namespace(net.id()) {
            Err(_) => Ok(()),
            Ok(_) => Err(format!("{:#?}", one.plane.status().borrow())),
        })
        .await;
        let one = one.restart().await;
        eventually("the VNI is removed from the rules", async || {
            let vnis = run(&one.namespace, "nft list set inet weft vnis");
            if vnis.contains("elements") { Err(vnis) } else { Ok(()) }
        })
        .await;
    });
}

/// Creates a container on `host` behind a masqueraded bridge that weft does not manage, like
/// Docker's default bridge.
fn workload(lab: &Lab, host: &Host) -> Namespace {
    let workload = lab.namespace("workload");
    let at = workload.path().display();
    for command in [
        "ip link add docker0 type bridge".to_owned(),
        "ip addr add 172.17.0.1/16 dev docker0".into(),
        "ip link set docker0 up".into(),
        format!("ip link add w0 type veth peer name eth0 netns {at}"),
        "ip link set w0 master docker0 up".into(),
        "echo 1 > /proc/sys/net/ipv4/ip_forward".into(),
        "nft add table ip engine".into(),
        "nft add chain ip engine post '{ type nat hook postrouting priority 100; }'".into(),
        "nft add rule ip engine post ip saddr 172.17.0.0/16 oifname eth0 masquerade".into(),
    ] {
        run(&host.namespace, &command);
    }
    run(&workload, "ip addr add 172.17.0.2/16 dev eth0 && ip link set eth0 up");
    run(&workload, "ip route add default via 172.17.0.1");
    workload
}

async fn leads_out(workload: &Namespace) {
    let outside = "192.0.2.1".parse().unwrap();
    eventually("the workload reaches host 1", async || probe(workload, outside).map(drop)).await;
}

#[test]
fn workload_cannot_inject_into_own_host() {
    in_lab(async |lab| {
        let Hosts { one, net, .. } = scene(lab).await;
        let workload = workload(lab, &one);
        leads_out(&workload).await;
        let inside = one.network_namespace(net.id());
        let counter = PacketCounter::on(&inside, FORGED);
        for target in ["192.0.2.1", "172.17.0.1"] {
            inject(&workload, &net, target);
            assert_eq!(arrivals(&counter), 0, "{target}");
        }
        // Spoofing a peer's address does not help.
        run(&workload, "ip addr add 192.0.2.2/32 dev eth0");
        run(&workload, "ip route replace 192.0.2.1 via 172.17.0.1 src 192.0.2.2");
        run(&one.namespace, "echo 0 > /proc/sys/net/ipv4/conf/all/rp_filter");
        run(&one.namespace, "echo 0 > /proc/sys/net/ipv4/conf/docker0/rp_filter");
        inject(&workload, &net, "192.0.2.1 local 192.0.2.2");
        assert_eq!(arrivals(&counter), 0);
    });
}

#[test]
fn masqueraded_workload_cannot_inject_into_peer() {
    in_lab(async |lab| {
        let Hosts { one, two, net, .. } = scene(lab).await;
        two.carry(&net, Underlay::V4);
        two.settled(net.id()).await;
        let workload = workload(lab, &two);
        leads_out(&workload).await;
        let inside = one.network_namespace(net.id());
        let counter = PacketCounter::on(&inside, FORGED);
        inject(&workload, &net, "192.0.2.1");
        assert_eq!(arrivals(&counter), 0);
        // Without host 2's rules, the masqueraded packets appear to come from host 2.
        let StoppedHost { namespace, .. } = two.crash().await;
        run(&namespace, "nft delete table inet weft");
        inject(&workload, &net, "192.0.2.1");
        assert_eq!(arrivals(&counter), 3);
    });
}

#[test]
fn hub_forwards_vxlan_only_between_peers() {
    in_lab(async |lab| {
        let Hosts { one, two: hub, net, .. } = scene(lab).await;
        let spoke = lab.namespace("spoke");
        let workload = workload(lab, &hub);
        run(
            &hub.namespace,
            &format!("ip link add wg0 type veth peer name eth0 netns {}", at(&spoke)),
        );
        run(&hub.namespace, "ip addr add 198.51.100.1/24 dev wg0 && ip link set wg0 up");
        run(
            &hub.namespace,
            "for filter in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$filter; done",
        );
        run(
            &spoke,
            "ip addr add 198.51.100.3/24 dev eth0 && ip addr add 198.51.100.66/24 dev eth0",
        );
        run(&spoke, "ip link set eth0 up && ip route add default via 198.51.100.1");

        hub.carry(&net, Underlay::V4);
        for host in [&one, &hub] {
            host.desire(|desired| {
                desired.host.vteps.extend(["198.51.100.3".parse::<VtepAddr>().unwrap()])
            });
            eventually("the spoke is a peer", async || {
                attempt(&host.namespace, "nft list set inet weft vteps4 | grep 198.51.100.3")
                    .map(drop)
            })
            .await;
        }
        leads_out(&workload).await;
        let inside = one.network_namespace(net.id());
        let counter = PacketCounter::on(&inside, FORGED);
        run(&one.namespace, "ip route add 198.51.100.0/24 via 192.0.2.2");
        // Masquerade all tracked packets, so that host 1 would accept whatever the hub forwards.
        run(&hub.namespace, "nft add rule ip engine post oifname eth0 masquerade");

        inject(&spoke, &net, "192.0.2.1 local 198.51.100.3");
        assert_eq!(arrivals(&counter), 3, "from a peer");
        assert!(!run(&hub.namespace, "conntrack -L -p udp").contains("src=198.51.100.3 "));

        inject(&spoke, &net, "192.0.2.1 local 198.51.100.66");
        assert_eq!(arrivals(&counter), 3, "from a machine beside the peer");

        run(&workload, "ip addr add 198.51.100.3/32 dev eth0");
        inject(&workload, &net, "192.0.2.1 local 198.51.100.3");
        assert_eq!(arrivals(&counter), 3, "from a container with the peer's address");

        run(
            &hub.namespace,
            "nft add chain ip engine pre '{ type nat hook prerouting priority -100; }'",
        );
        run(&hub.namespace, "nft add rule ip engine pre ip daddr 203.0.113.9 dnat to 192.0.2.1");
        run(&hub.namespace, "conntrack -F");
        inject(&workload, &net, "203.0.113.9 local 198.51.100.3");
        assert_eq!(arrivals(&counter), 3, "from that container, through DNAT");

        // Without the hub's rules its packets arrive, which proves that the injection works.
        let StoppedHost { namespace, .. } = hub.crash().await;
        run(&namespace, "nft delete table inet weft && conntrack -F");
        inject(&workload, &net, "192.0.2.1 local 198.51.100.3");
        assert_eq!(arrivals(&counter), 6);
    });
}

#[test]
fn asymmetric_routing_is_accepted() {
    in_lab(async |lab| {
        let Hosts { wire, one, two, net, .. } = scene(lab).await;
        let far = lab.namespace("far");
        two.carry(&net, Underlay::V4);
        two.attach(net.spec(2, &far)).await;
        two.settled(net.id()).await;
        let peer = format!("peer name eth1 address 02:00:00:00:01:01 netns {}", at(&one.namespace));
        run(&wire, &format!("ip link add h1b type veth {peer}"));
        run(&wire, "ip link set h1b master wire0 up");
        for command in [
            "ip addr add 198.51.100.1/24 dev eth1 && ip link set eth1 up",
            "echo 0 > /proc/sys/net/ipv4/conf/all/rp_filter",
            "echo 0 > /proc/sys/net/ipv4/conf/eth1/rp_filter",
        ] {
            run(&one.namespace, command);
        }
        let one = one.restart().await;
        one.settled(net.id()).await;
        let way = "192.0.2.1 lladdr 02:00:00:00:01:01 dev eth0 nud permanent";
        run(&two.namespace, &format!("ip neigh replace {way}"));
        ping(&far, net.ips(1)[0]).unwrap();
    });
}

#[test]
fn unknown_destinations_stay_off_underlay() {
    in_lab(async |lab| {
        let Hosts { wire, one, net, sandbox, .. } = scene(lab).await;
        let counter = PacketCounter::on(&wire, "ether type { ip, ip6 } udp dport 4789");
        for unknown in ["10.1.0.99", "fd00:1::99", "ff02::1%eth0"] {
            let _ = attempt(&sandbox, &format!("ping -n -c 2 -i 0.2 -W 1 {unknown}"));
        }
        let _ = attempt(&sandbox, "ping -n -b -c 1 -W 1 10.1.0.255");
        // A destination with a neighbour entry but no FDB entry.
        run(&sandbox, "ip neigh replace 10.1.0.98 lladdr 02:00:00:00:00:98 dev eth0 nud permanent");
        let _ = attempt(&sandbox, "ping -n -c 2 -i 0.2 -W 1 10.1.0.98");
        assert_eq!(counter.packets(), 0);
        // A known destination does produce a packet, which proves that the counter works.
        let _ = probe(&sandbox, net.ips(2)[0]);
        assert_eq!(counter.packets(), 1);
        drop(one);
    });
}

#[test]
fn multicast_floods_when_enabled() {
    in_lab(async |lab| {
        let (wire, one, two) = lab.two_hosts();
        let mut net = Net::new(1, &[(1, 1), (2, 2)]);
        net.multicast = true;
        let mut sandboxes = Vec::new();
        for host in [&one, &two] {
            host.carry(&net, Underlay::V4);
            let sandbox = lab.namespace(&format!("sandbox{}", host.n));
            host.attach(net.spec(host.n, &sandbox)).await;
            host.settled(net.id()).await;
            run(&sandbox, "echo 0 > /proc/sys/net/ipv4/icmp_echo_ignore_broadcasts");
            sandboxes.push(sandbox);
        }
        let answer = run(&sandboxes[0], "ping -n -b -c 1 -W 30 10.1.0.255");
        assert!(answer.contains("10.1.0.2"), "{answer}");
        // The raw offsets skip the UDP and VXLAN headers to match the inner EtherType and
        // destination MAC.
        let arp = PacketCounter::on(&wire, "udp dport 4789 @th,224,16 0x0806");
        let _ = probe(&sandboxes[0], "10.1.0.99".parse().unwrap());
        assert_eq!(arp.packets(), 0, "ARP must not cross the underlay");
        drop(arp);
        let unknown = PacketCounter::on(&wire, "udp dport 4789 @th,128,48 0x020000000098");
        let entry = "10.1.0.98 lladdr 02:00:00:00:00:98 dev eth0 nud permanent";
        run(&sandboxes[0], &format!("ip neigh replace {entry}"));
        let _ = probe(&sandboxes[0], "10.1.0.98".parse().unwrap());
        assert_eq!(unknown.packets(), 0, "unknown unicast must not cross the underlay");
        drop(unknown);
        // Disabling multicast deletes the flood list.
        one.desire_network(net.id(), |network| network.multicast = false);
        eventually("the flood list is deleted", async || {
            let fdb = run(&one.network_namespace(net.id()), "bridge fdb show dev vx0");
            if fdb.contains("00:00:00:00:00:00") { Err(fdb) } else { Ok(()) }
        })
        .await;
    });
}

#[test]
fn spoofed_sources_are_dropped() {
    in_lab(async |lab| {
        let wire = lab.wire();
        let one = lab.host(1, &wire);
        let net = Net::new(1, &[(1, 1), (2, 1), (3, 1)]);
        one.carry(&net, Underlay::V4);
        let (honest, spoofer) = (lab.namespace("honest"), lab.namespace("liar"));
        one.attach(net.spec(1, &honest)).await;
        one.attach(net.spec(2, &spoofer)).await;
        for ip in net.ips(1) {
            ping(&spoofer, ip).unwrap();
        }
        // Spoof another container's IPv4 and IPv6 addresses, and the gateway's.
        for stolen in ["10.1.0.3", "10.1.0.254", "fd00:1::3"] {
            let len = if stolen.contains(':') { "64 nodad" } else { "24" };
            run(&spoofer, &format!("ip addr add {stolen}/{len} dev eth0"));
            let target = net.ips(1)[usize::from(stolen.contains(':'))];
            let spoofed = attempt(&spoofer, &format!("ping -n -c 1 -W 1 -I {stolen} {target}"));
            assert!(spoofed.is_err(), "{stolen}: {spoofed:?}");
            let asked: IpAddr = stolen.parse().unwrap();
            if stolen != "10.1.0.254" {
                // The spoofing container cannot answer for the address either.
                assert!(probe(&honest, asked).is_err(), "{stolen}");
            }
            run(&spoofer, &format!("ip addr del {stolen}/{} dev eth0", &len[..2]));
        }
        // Sources outside the subnet are allowed only for a declared forwarder.
        run(&spoofer, "ip addr add 10.8.0.1/32 dev lo");
        run(&honest, "ip route add 10.8.0.0/24 via 10.1.0.2");
        let routed = || attempt(&spoofer, "ping -n -c 1 -W 1 -I 10.8.0.1 10.1.0.1");
        assert!(routed().is_err());
        one.desire_network(net.id(), |network| network.forwarders = [net.mac(2)].into());
        eventually("forwarded traffic is allowed", async || routed().map(drop)).await;
        run(&spoofer, "ip addr add 10.1.0.3/32 dev lo");
        assert!(attempt(&spoofer, "ping -n -c 1 -W 1 -I 10.1.0.3 10.1.0.1").is_err());
        run(&spoofer, "ip addr del 10.1.0.3/32 dev lo");
        // The gateway's neighbour entry was not poisoned.
        ping(&honest, "10.1.0.254".parse().unwrap()).unwrap();
        // Spoof a MAC address.
        run(&spoofer, "ip link set eth0 address 02:00:00:00:00:66");
        assert!(probe(&spoofer, net.ips(1)[0]).is_err());
    });
}

#[test]
fn floating_ips_and_spoofing_are_reported() {
    in_lab(async |lab| {
        let wire = lab.wire();
        let mut stopped = lab.host(1, &wire).crash().await;
        stopped.resync = Duration::from_millis(200);
        let one = Host::start(stopped);
        let net = Net::new(1, &[(1, 1), (2, 1)]);
        one.carry(&net, Underlay::V4);
        let (first, second) = (lab.namespace("first"), lab.namespace("second"));
        one.attach(net.spec(1, &first)).await;
        one.attach(net.spec(2, &second)).await;
        let floating: [IpAddr; 2] = ["10.1.0.200", "fd00:1::200"].map(|ip| ip.parse().unwrap());
        one.desire_network(net.id(), |network| {
            network.floating = floating.map(|ip| (ip, None)).into();
            for container in [1, 2] {
                let ips = net.ips(container).into_iter().chain(floating).collect();
                let port = Port { mac: net.mac(container), ips };
                network.ports.insert(net.endpoint(container), port);
            }
        });
        let status = one.plane.status();
        let seen = || status.borrow().networks[&net.id()].seen.clone();
        for (n, container) in [(1, &first), (2, &second), (1, &first)] {
            for (ip, gateway) in floating.iter().zip(["10.1.0.254", "fd00:1::fe"]) {
                let (len, nodad) = if ip.is_ipv6() { (128, "nodad") } else { (32, "") };
                run(container, &format!("ip addr add {ip}/{len} dev eth0 {nodad}"));
                eventually(&format!("{ip} is found at container {n}"), async || {
                    // An ARP request or solicitation for the gateway reveals the sender's MAC.
                    run(container, "ip neigh flush dev eth0");
                    let _ = attempt(container, &format!("ping -n -c 1 -W 1 -I {ip} {gateway}"));
                    match seen().floating.get(ip) {
                        Some(mac) if *mac == net.mac(n) => Ok(()),
                        other => Err(format!("{other:?}")),
                    }
                })
                .await;
                run(container, &format!("ip addr del {ip}/{len} dev eth0"));
            }
        }
        run(&second, "ip addr add 10.8.0.1/32 dev lo");
        let strange: IpAddr = "10.8.0.1".parse().unwrap();
        eventually("the spoofed source is reported", async || {
            let _ = attempt(&second, "ping -n -c 1 -W 1 -I 10.8.0.1 10.1.0.1");
            match seen().foreign.get(&net.endpoint(2)) {
                Some(found) if *found == strange => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    });
}
