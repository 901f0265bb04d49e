//! Tests of external clients that enter through one host and reach a container on another. The
//! tests install their own DNAT rules, to exercise only the ingress routing.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::Arc,
    time::Duration,
};

use weft_test_support::server::{Server, greet_and_echo};
use weft_vxlan::{Namespace, NetlinkError, Table};

use crate::{
    lab::{Host, Lab, Net, Underlay, attempt, eventually, in_lab, run},
    sealed::served,
    tunnels::introduce,
};

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Tcp,
    Udp,
}

/// A TCP and UDP server that replies with the client's source address.
struct AddressServer {
    _tcp: Server,
    _udp: Server,
}

impl AddressServer {
    fn start(sandbox: &Namespace) -> Self {
        let (listener, socket) = sandbox
            .run(|| {
                Ok::<_, NetlinkError>((TcpListener::bind("[::]:80")?, UdpSocket::bind("[::]:80")?))
            })
            .unwrap();
        Self {
            _tcp: Server::tcp(listener, |stream, client| {
                greet_and_echo(&stream, &client.to_string())
            }),
            _udp: Server::udp(socket, |_, client| Some(client.to_string().into_bytes())),
        }
    }
}

/// Returns the source address that the server at `to` sees for a client in `from`.
fn seen(from: &Namespace, protocol: Protocol, to: SocketAddr) -> Result<String, String> {
    let request = || {
        let timeout = Some(Duration::from_secs(2));
        let mut buffer = [0; 64];
        let length = match protocol {
            Protocol::Tcp => {
                let mut stream = TcpStream::connect_timeout(&to, Duration::from_secs(2))?;
                stream.set_read_timeout(timeout)?;
                stream.read(&mut buffer)?
            }
            Protocol::Udp => {
                let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
                let socket = UdpSocket::bind(any)?;
                socket.set_read_timeout(timeout)?;
                socket.connect(to)?;
                socket.send(b"who am I")?;
                socket.recv(&mut buffer)?
            }
        };
        Ok::<_, NetlinkError>(String::from_utf8_lossy(&buffer[..length]).trim().to_owned())
    };
    from.run(request).map_err(|error| format!("{error:?}"))
}

/// Installs DNAT rules from `port` on the host's addresses to port 80 of `container`.
fn publish(host: &Host, net: &Net, port: u16, container: u8) {
    let (uplink, [v4, v6]) = (net.uplink(), net.ips(container));
    let (end4, end6) = (uplink.v4.unwrap().network, uplink.v6.unwrap().network);
    let outer = format!(
        "table inet p{port} {{
        chain pre {{
            type nat hook prerouting priority dstnat - 5;
            ip daddr 127.0.0.0/8 accept
            jump published
        }}
        chain output {{
            type nat hook output priority -105;
            jump published
        }}
        chain published {{
            fib daddr type local meta nfproto ipv4 meta l4proto {{ tcp, udp }} th dport {port} dnat ip to {end4}:{port}
            fib daddr type local meta nfproto ipv6 meta l4proto {{ tcp, udp }} th dport {port} dnat ip6 to [{end6}]:{port}
        }}
        chain post {{
            type nat hook postrouting priority srcnat - 5;
            oifname \"wfu*\" ct status dnat fib saddr type local masquerade
            iifname \"wfu*\" oifname \"wfu*\" ct status dnat masquerade
        }}
        }}"
    );
    let inner = format!(
        "table inet s{port} {{
        chain pre {{
            type nat hook prerouting priority dstnat;
            ip daddr {end4} meta l4proto {{ tcp, udp }} th dport {port} dnat ip to {v4}:80
            ip6 daddr {end6} meta l4proto {{ tcp, udp }} th dport {port} dnat ip6 to [{v6}]:80
        }}
        }}"
    );
    for (namespace, script) in
        [(&host.namespace, outer), (&host.network_namespace(net.id()), inner)]
    {
        run(namespace, &format!("printf '%s' '{script}' | nft -f -"));
    }
}

/// Three hosts, each running the container with its number, and an external client.
struct Site {
    hosts: Vec<Host>,
    sandboxes: Vec<Namespace>,
    client: Host,
    net: Net,
    mirrors: Vec<AddressServer>,
    _wire: Namespace,
}

async fn site(lab: &Lab, underlay: Underlay, encrypted: bool) -> Site {
    let wire = lab.wire();
    let sealed = encrypted.then_some(underlay);
    let hosts = [1, 2, 3].map(|n| lab.host_with(n, &wire, sealed));
    if encrypted {
        for (one, two) in [(0, 1), (0, 2), (1, 2)] {
            introduce(&hosts[one], &hosts[two]);
        }
    }
    let mut net = Net::new(1, &[(1, 1), (2, 2), (3, 3)]);
    (net.internal, net.ingress, net.encrypted) = (false, true, encrypted);
    let (mut sandboxes, mut mirrors) = (Vec::new(), Vec::new());
    for host in &hosts {
        host.carry(&net, underlay);
        let sandbox = lab.namespace(&format!("sandbox{}", host.n));
        host.attach(net.spec(host.n, &sandbox)).await;
        mirrors.push(AddressServer::start(&sandbox));
        sandboxes.push(sandbox);
    }
    for host in &hosts {
        host.settled(net.id()).await;
        if encrypted {
            served(host, &net).await;
        }
    }
    let client = lab.host(4, &wire);
    Site { hosts: hosts.into(), sandboxes, client, net, mirrors, _wire: wire }
}

/// Published ports on host 1, for its own container and for host 2's.
const HERE: u16 = 8081;
const THERE: u16 = 8082;

fn clients_keep_their_addresses(underlay: Underlay, encrypted: bool) {
    in_lab(async move |lab| {
        let Site { hosts, sandboxes, client, net, .. } = &site(lab, underlay, encrypted).await;
        publish(&hosts[0], net, HERE, 1);
        publish(&hosts[0], net, THERE, 2);
        let addresses = |host| [Underlay::V4, Underlay::V6].map(|of| of.vtep(host).ip());
        let loopback: [IpAddr; 2] = ["127.0.0.1".parse().unwrap(), "::1".parse().unwrap()];
        let cases = [
            (&client.namespace, addresses(1), addresses(4)),
            (&hosts[0].namespace, addresses(1), addresses(1)),
            (&hosts[0].namespace, loopback, addresses(1)),
            // Containers connect out through the uplink and back in.
            (&sandboxes[0], addresses(1), addresses(1)),
            (&sandboxes[1], addresses(1), addresses(2)),
        ];
        for (from, to, as_whom) in cases {
            for (ip, as_whom) in to.into_iter().zip(as_whom) {
                for port in [HERE, THERE] {
                    for protocol in [Protocol::Tcp, Protocol::Udp] {
                        let to = SocketAddr::new(ip, port);
                        // Retry, because the tunnel may still be establishing its first path.
                        eventually(&format!("{protocol:?} {to} sees {as_whom}"), async || {
                            let answer = seen(from, protocol, to)?;
                            if answer == as_whom.to_string() {
                                Ok(())
                            } else {
                                Err(format!("{to}: {answer:?}"))
                            }
                        })
                        .await;
                    }
                }
            }
        }
        // Egress and east-west traffic still work.
        run(&sandboxes[0], "ping -n -c 1 -W 1 192.0.2.4");
        run(&sandboxes[0], "ping -n -c 1 -W 1 10.1.0.2");
    });
}

#[test]
fn client_address_is_preserved() {
    clients_keep_their_addresses(Underlay::V4, false);
}

#[test]
fn client_address_is_preserved_over_ipv6() {
    clients_keep_their_addresses(Underlay::V6, false);
}

#[test]
fn client_address_is_preserved_when_encrypted() {
    clients_keep_their_addresses(Underlay::V4, true);
}

#[test]
fn host_loopback_is_unreachable_from_outside() {
    in_lab(async |lab| {
        let site = site(lab, Underlay::V4, false).await;
        let Site { hosts, sandboxes, client, net, .. } = &site;
        let open =
            hosts[0].namespace.run(|| Ok::<_, NetlinkError>(TcpListener::bind("127.0.0.1:90")?));
        let _open = open.unwrap();
        publish(&hosts[0], net, HERE, 1);
        let to = SocketAddr::from(([127, 0, 0, 1], 90));
        // Deliberately route 127.0.0.1 to the host, from the underlay and from a container.
        for (from, by) in [(&client.namespace, "192.0.2.1"), (&sandboxes[0], "10.1.0.254")] {
            run(
                from,
                "ip route del local 127.0.0.0/8 table local; ip route del local 127.0.0.1 table local",
            );
            run(from, "ip link set lo down");
            run(from, "sysctl -qw net.ipv4.conf.all.route_localnet=1");
            run(from, &format!("ip route add 127.0.0.1 via {by}"));
            assert!(seen(from, Protocol::Tcp, to).is_err());
            assert!(seen(from, Protocol::Tcp, SocketAddr::from(([127, 0, 0, 1], HERE))).is_err());
        }
        let inside = hosts[0].network_namespace(net.id());
        run(&inside, "sysctl -qw net.ipv4.conf.all.route_localnet=1");
        run(
            &inside,
            "ip route del local 127.0.0.0/8 table local; ip route del local 127.0.0.1 table local",
        );
        assert!(seen(&sandboxes[0], Protocol::Tcp, to).is_err());
        let refused = run(&hosts[0].namespace, "nft list chain inet weft inspect");
        let counted = |line: &&str| line.contains("daddr") && !line.contains("packets 0 ");
        assert!(refused.lines().any(|line| counted(&line)), "{refused}");
    });
}

/// Sends `words` and checks that they are echoed.
fn echo_check(stream: &mut TcpStream, words: &[u8]) -> Result<(), String> {
    let mut received = vec![0; words.len()];
    stream
        .write_all(words)
        .and_then(|()| stream.read_exact(&mut received))
        .map_err(|e| e.to_string())?;
    if received == words { Ok(()) } else { Err("the echo differs from the request".into()) }
}

fn connect(from: &Namespace, to: SocketAddr) -> TcpStream {
    let mut stream = from.run(|| Ok::<_, NetlinkError>(TcpStream::connect(to)?)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let mut greeting = [0; 1];
    while greeting != *b"\n" {
        stream.read_exact(&mut greeting).unwrap();
    }
    stream
}

#[test]
fn connection_survives_ingress_host_change() {
    in_lab(async |lab| {
        let site = site(lab, Underlay::V4, false).await;
        let Site { hosts, client, net, .. } = &site;
        // Hosts 1 and 2 share an anycast address, and the container is on host 3.
        for host in &hosts[..2] {
            run(&host.namespace, "ip addr add 198.51.100.7/32 dev lo");
            publish(host, net, THERE, 3);
        }
        run(&client.namespace, "ip route add 198.51.100.7 via 192.0.2.1");
        let to = SocketAddr::from(([198, 51, 100, 7], THERE));
        let mut stream = connect(&client.namespace, to);
        echo_check(&mut stream, b"by the first").unwrap();
        run(&client.namespace, "ip route replace 198.51.100.7 via 192.0.2.2");
        run(&hosts[0].namespace, "ip link set eth0 down");
        echo_check(&mut stream, b"by the second").unwrap();
        assert_eq!(seen(&client.namespace, Protocol::Tcp, to).unwrap(), "192.0.2.4");
    });
}

/// A change of backends deletes a flow's entry, possibly while a reply is on its way.
#[test]
fn late_reply_does_not_capture_a_udp_flow() {
    in_lab(async |lab| {
        let mut site = site(lab, Underlay::V4, false).await;
        site.mirrors.clear();
        let Site { hosts, sandboxes, client, net, .. } = &site;
        let bind = |namespace: &Namespace, address: &'static str| {
            let socket =
                namespace.run(|| Ok::<_, NetlinkError>(UdpSocket::bind(address)?)).unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            socket
        };
        for (port, container) in [(HERE, 1), (THERE, 2)] {
            publish(&hosts[0], net, port, container);
            let server = bind(&sandboxes[usize::from(container) - 1], "0.0.0.0:80");
            let client = bind(&client.namespace, "0.0.0.0:0");
            client.connect(("192.0.2.1", port)).unwrap();
            let request = || {
                client.send(b"request").unwrap();
                server.recv_from(&mut [0; 8]).unwrap().1
            };
            let peer = request();
            let gateway = hosts[0].network_namespace(net.id());
            run(&gateway, "conntrack -F");
            server.send_to(b"late", peer).unwrap();
            let is_handled = "conntrack -L -p udp --sport 80 | grep udp || \
                              nft list chain inet weft from-ports | grep 'ct mark.* packets 1 '";
            eventually("the late reply is tracked or dropped", async || {
                attempt(&gateway, is_handled).map(drop)
            })
            .await;
            server.send_to(b"reply", request()).unwrap();
            let mut received = [0; 5];
            let outcome = client.recv(&mut received);
            assert_eq!(&received, b"reply", "container {container}: {outcome:?}");
        }
    });
}

#[test]
fn ingress_survives_restart_and_repairs_drift() {
    in_lab(async |lab| {
        let site = site(lab, Underlay::V4, false).await;
        let Site { hosts, client, net, .. } = site;
        publish(&hosts[0], &net, THERE, 2);
        let to = SocketAddr::from(([192, 0, 2, 1], THERE));
        let mut stream = connect(&client.namespace, to);
        echo_check(&mut stream, b"before").unwrap();

        let mut restarted = Vec::new();
        for host in hosts {
            let stopped = host.crash().await;
            echo_check(&mut stream, b"without an agent").unwrap();
            // The restarted agent has not learnt of the other hosts yet.
            let mut stopped = stopped;
            let network = stopped.desired.as_mut().unwrap().networks.get_mut(&net.id()).unwrap();
            let whole = Arc::clone(network);
            let some = Arc::make_mut(network);
            some.provisional = true;
            some.ingress.as_mut().unwrap().routers.clear();
            some.remotes.clear();
            let host = Host::start(stopped);
            host.settled(net.id()).await;
            assert_eq!(host.operations(), 0, "{:#?}", host.plane.status().borrow());
            echo_check(&mut stream, b"adopted").unwrap();
            host.desire_network(net.id(), |network| *network = (*whole).clone());
            host.settled(net.id()).await;
            assert_eq!(host.operations(), 0, "{:#?}", host.plane.status().borrow());
            restarted.push(host);
        }

        for harm in [
            "nft flush ruleset",
            "nft delete table bridge weft",
            "nft flush map bridge weft routers",
            "ip rule del priority 100",
            "ip -6 rule del priority 100",
            "ip route flush table 100; ip rule del priority 100",
            "ip neigh del 169.254.0.1 dev br0",
        ] {
            for host in &restarted[..2] {
                let inside = host.network_namespace(net.id());
                let look = || {
                    // A reload recreates the connection counts, which moves them in the listing.
                    let rules = "nft -s list table bridge weft && nft -s list table inet weft \
                                 | sed '/set flows[46] {/,/^$/d'";
                    let routes = "ip rule && ip -6 rule && ip route show table 100 && ip neigh show dev br0 nud permanent";
                    attempt(&inside, &format!("{rules} && {routes}"))
                };
                let before = look().unwrap();
                run(&inside, harm);
                eventually(&format!("the change `{harm}` is repaired"), async || match look() {
                    Ok(after) if after == before => Ok(()),
                    other => Err(format!("{other:?} is not {before}")),
                })
                .await;
                let drift = || {
                    let status = host.plane.status().borrow().clone();
                    let tables = &status.networks[&net.id()].tables;
                    tables[&Table::Ingress].drift + tables[&Table::Rules].drift
                };
                eventually("the repair is counted", async || match drift() {
                    0 => Err("no drift".into()),
                    _ => Ok(()),
                })
                .await;
            }
        }
    });
}

#[test]
fn reload_during_warm_up_keeps_routers() {
    in_lab(async |lab| {
        let site = site(lab, Underlay::V4, false).await;
        let Site { hosts, client, net, .. } = &site;
        publish(&hosts[0], net, THERE, 2);
        let mut stream = connect(&client.namespace, SocketAddr::from(([192, 0, 2, 1], THERE)));
        for host in hosts {
            host.desire_network(net.id(), |network| {
                network.provisional = true;
                network.ingress.as_mut().unwrap().routers.clear();
            });
            host.settled(net.id()).await;
            let inside = host.network_namespace(net.id());
            run(&inside, "nft add chain bridge weft former");
            eventually("the rules are reloaded", async || {
                attempt(&inside, "! nft list chain bridge weft former").map(drop)
            })
            .await;
            echo_check(&mut stream, b"reloaded").unwrap();
        }
    });
}

#[test]
fn disabling_ingress_removes_all_state() {
    in_lab(async |lab| {
        let site = site(lab, Underlay::V4, false).await;
        let Site { hosts, net, .. } = site;
        let mut hosts = hosts.into_iter();
        let host = hosts.next().unwrap();
        host.desire_network(net.id(), |network| network.ingress = None);
        let inside = host.network_namespace(net.id());
        let look = "nft list ruleset; ip rule; ip -6 rule; ip route show table 100; \
                    ip neigh show dev br0 nud permanent; bridge fdb show";
        eventually("all ingress state is deleted", async || {
            let text = run(&inside, look);
            let left = ["ingress", "fwmark", "via 169.254.0.1", "lladdr", "0e:57"];
            match left.iter().find(|word| text.contains(**word)) {
                None => Ok(()),
                Some(word) => Err(format!("{word} in {text}")),
            }
        })
        .await;
        // The state is also deleted if ingress was disabled while the agent was down.
        let other = hosts.next().unwrap();
        let other = other.restart_with(net.id(), |network| network.ingress = None).await;
        let inside = other.network_namespace(net.id());
        eventually("all ingress state is deleted", async || match run(&inside, look) {
            text if text.contains("ingress") || text.contains("fwmark") => Err(text),
            _ => Ok(()),
        })
        .await;
    });
}
