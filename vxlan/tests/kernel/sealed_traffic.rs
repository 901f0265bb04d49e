use std::net::{IpAddr, Ipv6Addr};

use weft_vxlan::{Namespace, Table};

use crate::{
    capture::Capture,
    lab::{Host, Lab, Net, Underlay, attempt, eventually, in_lab, ping, probe, run},
    sealed::served,
    stream::Stream,
    tunnels::{LANES, PORT, introduce},
};

/// Two connected hosts on one network, with container 1 on host 1 and container 2 on host 2.
struct Pair {
    wire: Namespace,
    one: Host,
    two: Host,
    net: Net,
    sandboxes: [Namespace; 2],
}

impl Pair {
    async fn connected(lab: &Lab, net: Net, underlay: Underlay) -> Self {
        let (wire, one, two) = lab.two_sealed_hosts(underlay);
        let sandboxes = [lab.namespace("sandbox1"), lab.namespace("sandbox2")];
        for (host, sandbox) in [&one, &two].into_iter().zip(&sandboxes) {
            host.carry(&net, underlay);
            host.attach(net.spec(host.n, sandbox)).await;
            host.settled(net.id()).await;
        }
        let pair = Self { wire, one, two, net, sandboxes };
        pair.reach_each_other().await;
        pair
    }

    async fn reach_each_other(&self) {
        for (sandbox, other) in self.sandboxes.iter().zip([2, 1]) {
            for ip in self.net.ips(other) {
                eventually(&format!("{ip} answers"), async || {
                    let state = |host: &Host| {
                        let handle = &host.tunnel.as_ref().unwrap().handle;
                        format!("{:#?} {:#?}", handle.status().borrow(), handle.counters())
                    };
                    probe(sandbox, ip).map(drop).map_err(|output| {
                        format!("{output}\n{}\n{}", state(&self.one), state(&self.two))
                    })
                })
                .await;
            }
        }
    }

    /// Returns the number of encrypted packets that host 1 sends on the network during `action`.
    fn sent(&self, action: impl FnOnce()) -> u64 {
        let tunnel = self.one.tunnel.as_ref().unwrap();
        let before = tunnel.sent(self.net.id());
        action();
        tunnel.sent(self.net.id()) - before
    }
}

const MARK: &[u8] = b"not to be seen by anybody";

/// Pings container 2 over IPv4 and IPv6 with a recognisable payload.
fn send_marks(sandbox: &Namespace, net: &Net) {
    let pattern: String = MARK[..16].iter().map(|byte| format!("{byte:02x}")).collect();
    for ip in net.ips(2) {
        run(sandbox, &format!("ping -n -c 3 -i 0.05 -w 30 -s 600 -p {pattern} {ip}"));
    }
}

/// Returns the kinds of overlay data that appear in plaintext in `frames`.
fn shown(frames: &[Vec<u8>], net: &Net) -> Vec<&'static str> {
    let bytes = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let ([near, _], [v4, v6]) = (net.ips(1).map(bytes), net.ips(2).map(bytes));
    // Four bytes can occur in ciphertext by chance, so encrypted frames are searched for address
    // pairs.
    let pairs = [[&near[..], &v4].concat(), [&v4[..], &near].concat()];
    let inner: [(&str, &[&[u8]]); 6] = [
        ("mark", &[&MARK[..16]]),
        ("mac", &[&net.mac(2).octets()]),
        ("ipv4", &[&v4, &pairs[0], &pairs[1]]),
        ("ipv6", &[&v6]),
        ("stream", &[&[7; 16]]),
        ("gateway", &[&weft_model::MacAddr::for_gateway(net.id()).octets()]),
    ];
    let has = |needle: &[u8]| {
        let looked_through = frames.iter().filter(|f| needle.len() > 4 || !is_sealed(f));
        looked_through.into_iter().any(|f| f.windows(needle.len()).any(|w| w == needle))
    };
    let shown = inner.iter().filter(|(_, needles)| needles.iter().any(|needle| has(needle)));
    shown.map(|(name, _)| *name).collect()
}

/// Returns whether a frame is a UDP datagram to a tunnel port.
fn is_sealed(frame: &[u8]) -> bool {
    let (protocol, ports) = match frame.get(12..14) {
        Some([0x08, 0x00]) => (frame.get(23), 34),
        Some([0x86, 0xdd]) => (frame.get(20), 54),
        _ => return false,
    };
    let to = frame.get(ports + 2..ports + 4).map(|port| u16::from_be_bytes([port[0], port[1]]));
    protocol == Some(&17) && to.is_some_and(|to| (PORT..PORT + u16::from(LANES)).contains(&to))
}

fn nothing_shows_on_the_underlay(underlay: Underlay) {
    in_lab(async move |lab| {
        let pair = Pair::connected(lab, Net::sealed(1, &[(1, 1), (2, 2)]), underlay).await;
        let capture = Capture::on(&pair.wire);
        send_marks(&pair.sandboxes[0], &pair.net);
        // Also send the largest packet that the MTU allows.
        let payload = 1500 - underlay.overhead() - 32 - 28;
        run(&pair.sandboxes[0], &format!("ping -n -c 1 -W 30 -M do -s {payload} 10.1.0.2"));
        let frames = capture.frames();
        assert!(frames.len() >= 14, "{} frames", frames.len());
        assert_eq!(shown(&frames, &pair.net), [""; 0]);
    });
}

#[test]
fn no_plaintext_on_ipv4_underlay() {
    nothing_shows_on_the_underlay(Underlay::V4);
}

#[test]
fn no_plaintext_on_ipv6_underlay() {
    nothing_shows_on_the_underlay(Underlay::V6);
}

#[test]
fn capture_detects_plaintext() {
    in_lab(async |lab| {
        let net = Net::new(1, &[(1, 1), (2, 2)]);
        let pair = Pair::connected(lab, net, Underlay::V4).await;
        let capture = Capture::on(&pair.wire);
        send_marks(&pair.sandboxes[0], &pair.net);
        assert_eq!(shown(&capture.frames(), &pair.net), ["mark", "mac", "ipv4", "ipv6"]);
    });
}

#[test]
fn no_plaintext_during_restart_or_rule_loss() {
    in_lab(async |lab| {
        let pair = Pair::connected(lab, Net::sealed(1, &[(1, 1), (2, 2)]), Underlay::V4).await;
        let Pair { wire, one, two, net, sandboxes } = pair;
        let capture = Capture::on(&wire);
        let stream = Stream::open(&net, &sandboxes);
        stream.check_alive().await;
        let inside = one.network_namespace(net.id());
        for namespace in [&one.namespace, &inside] {
            run(namespace, "nft flush ruleset");
        }
        let stopped = one.crash().await;
        assert!(
            probe(&sandboxes[0], net.ips(2)[0]).is_err(),
            "encrypted traffic must stop while the agent is down"
        );
        for namespace in [&stopped.namespace, &inside] {
            run(namespace, "nft flush ruleset");
        }
        assert!(
            probe(&sandboxes[0], net.ips(2)[1]).is_err(),
            "encrypted traffic must stop while the agent is down"
        );
        let one = Host::start(stopped);
        introduce(&one, &two);
        stream.check_alive().await;
        stream.close();
        send_marks(&sandboxes[0], &net);
        assert_eq!(shown(&capture.frames(), &net), [""; 0]);
    });
}

#[test]
fn arp_and_unknown_destinations_stay_local() {
    in_lab(async |lab| {
        let pair = Pair::connected(lab, Net::sealed(1, &[(1, 1), (2, 2)]), Underlay::V4).await;
        let Pair { net, sandboxes: [sandbox, _], .. } = &pair;
        for ip in net.ips(2) {
            run(sandbox, "ip neigh flush all");
            let sent = pair.sent(|| drop(ping(sandbox, ip).unwrap()));
            assert_eq!(
                sent, 1,
                "only the ping to {ip} is sent, without ARP or neighbour discovery"
            );
        }
        let sent = pair.sent(|| {
            for unknown in ["10.1.0.99", "fd00:1::99", "ff02::1%eth0"] {
                let _ = attempt(sandbox, &format!("ping -n -c 2 -i 0.2 -W 1 {unknown}"));
            }
            let _ = attempt(sandbox, "ping -n -b -c 1 -W 1 10.1.0.255");
            // A destination with a neighbour entry but no FDB entry.
            let entry = "10.1.0.98 lladdr 02:00:00:00:00:98 dev eth0 nud permanent";
            run(sandbox, &format!("ip neigh replace {entry}"));
            let _ = attempt(sandbox, "ping -n -c 2 -i 0.2 -W 1 10.1.0.98");
        });
        assert_eq!(sent, 0);
        pair.reach_each_other().await;
    });
}

#[test]
fn encrypted_multicast_floods_when_enabled() {
    in_lab(async |lab| {
        let mut net = Net::sealed(1, &[(1, 1), (2, 2)]);
        net.multicast = true;
        let pair = Pair::connected(lab, net, Underlay::V4).await;
        let Pair { two, net, sandboxes, .. } = &pair;
        for sandbox in sandboxes {
            run(sandbox, "echo 0 > /proc/sys/net/ipv4/icmp_echo_ignore_broadcasts");
        }
        let answer = run(&sandboxes[0], "ping -n -b -c 1 -W 30 10.1.0.255");
        assert!(answer.contains("10.1.0.2"), "{answer}");
        // The remote host receives broadcasts, but no ARP or neighbour solicitations.
        let capture = Capture::on(&two.network_namespace(net.id()));
        let _ = probe(&sandboxes[0], "10.1.0.99".parse().unwrap());
        let _ = probe(&sandboxes[0], "fd00:1::99".parse().unwrap());
        run(&sandboxes[0], "ping -n -b -c 1 -W 30 10.1.0.255");
        let frames = capture.frames();
        let of_type = |kind: [u8; 2]| {
            let theirs = |frame: &&Vec<u8>| frame[6..12] == net.mac(1).octets();
            frames.iter().filter(theirs).filter(|frame| frame[12..14] == kind).count()
        };
        assert_eq!(of_type([8, 6]), 0, "ARP must not cross the underlay");
        let target = "fd00:1::99".parse::<Ipv6Addr>().unwrap().octets();
        let solicits = |f: &&Vec<u8>| f.len() > 78 && f[54] == 135 && f[62..78] == target;
        assert_eq!(
            frames.iter().filter(solicits).count(),
            0,
            "neighbour solicitations must not cross the underlay"
        );
        assert!(of_type([8, 0]) > 0, "the broadcast must arrive");
    });
}

#[test]
fn restart_adopts_tap_and_keeps_connections() {
    in_lab(async |lab| {
        let pair = Pair::connected(lab, Net::sealed(1, &[(1, 1), (2, 2)]), Underlay::V4).await;
        let Pair { wire: _wire, one, two, net, sandboxes } = pair;
        let inside = one.network_namespace(net.id());
        let index = || run(&inside, "ip -o link show tap0 | cut -d: -f1");
        let before = index();
        let stream = Stream::open(&net, &sandboxes);
        stream.check_alive().await;

        let one = one.restart().await;
        introduce(&one, &two);
        stream.check_alive().await;
        one.settled(net.id()).await;
        assert_eq!(index(), before);
        assert_eq!(one.operations(), 0, "{:#?}", one.plane.status().borrow());
        stream.close();
    });
}

/// Applies `damage` to host 1's TAP, then waits until the drift is counted and traffic resumes.
fn heals(damage: &'static str) {
    in_lab(async move |lab| {
        let pair = Pair::connected(lab, Net::sealed(1, &[(1, 1), (2, 2)]), Underlay::V4).await;
        let Pair { one, net, sandboxes, .. } = &pair;
        let stream = Stream::open(net, sandboxes);
        stream.check_alive().await;
        run(&one.network_namespace(net.id()), damage);
        eventually("the damage is repaired and counted", async || {
            let status = one.plane.status().borrow().clone();
            match status.networks[&net.id()].tables[&Table::Links].drift {
                0 => Err(format!("{status:#?}")),
                _ => Ok(()),
            }
        })
        .await;
        served(one, net).await;
        stream.check_alive().await;
        stream.close();
        pair.reach_each_other().await;
    });
}

#[test]
fn deleted_tap_is_restored() {
    heals("ip link del tap0");
}

#[test]
fn downed_tap_is_restored() {
    heals("ip link set tap0 down");
}

#[test]
fn unbridged_tap_is_restored() {
    heals("ip link set tap0 nomaster");
}

#[test]
fn provisional_state_keeps_remote_endpoints() {
    in_lab(async |lab| {
        let pair = Pair::connected(lab, Net::sealed(1, &[(1, 1), (2, 2)]), Underlay::V4).await;
        let Pair { one, net, sandboxes, .. } = &pair;
        let remotes = |provisional: bool| {
            one.desire_network(net.id(), |network| {
                network.provisional = provisional;
                network.remotes.clear();
                // The MTU change shows when the pass has run.
                network.mtu -= 1;
            });
        };
        let mtu_is = async |mtu: u16| {
            eventually("the new MTU is applied", async || {
                let status = one.plane.status().borrow().clone();
                match &status.networks[&net.id()].in_force.forwarding {
                    Some(reached) if reached.mtu == mtu => Ok(()),
                    _ => Err(format!("{status:#?}")),
                }
            })
            .await;
        };
        remotes(true);
        mtu_is(1417).await;
        pair.reach_each_other().await;
        remotes(false);
        mtu_is(1416).await;
        let sent = pair.sent(|| net.ips(2).iter().for_each(|&ip| drop(probe(&sandboxes[0], ip))));
        assert_eq!(sent, 0);
    });
}

#[test]
fn unmounted_namespace_keeps_tunnel() {
    in_lab(async |lab| {
        let pair = Pair::connected(lab, Net::sealed(1, &[(1, 1), (2, 2)]), Underlay::V4).await;
        let Pair { one, net, .. } = &pair;
        let lost = one.network_namespace(net.id());
        let path = lost.path().display();
        run(&one.namespace, &format!("umount -l {path} && rm {path}"));
        // Any change wakes the network's task.
        one.desire_network(net.id(), |network| network.mtu -= 1);
        eventually("the namespace is remounted", async || match Namespace::open(lost.path()) {
            Ok(now) if now.is(&lost) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        // The port and the TAP both survived.
        served(one, net).await;
        pair.reach_each_other().await;
    });
}
