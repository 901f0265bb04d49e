//! Tests of network policies.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, SocketAddrV6, TcpListener, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use weft_vxlan::{Namespace, NetlinkError, NetworkPolicy};

use crate::lab::{Net, Underlay, eventually, in_lab, ping, probe, run};

/// Timeout for a connection or reply.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Starts echo servers on TCP ports 80 and 81 and UDP port 53.
fn serve(namespace: &Namespace) {
    for port in [80, 81] {
        let listener = namespace.run(|| Ok::<_, NetlinkError>(TcpListener::bind(("::", port))?));
        let listener = listener.unwrap();
        thread::spawn(move || {
            for mut client in listener.incoming().flatten() {
                thread::spawn(move || {
                    let mut byte = [0];
                    while client.read_exact(&mut byte).is_ok() && client.write_all(&byte).is_ok() {}
                });
            }
        });
    }
    let socket = namespace.run(|| Ok::<_, NetlinkError>(UdpSocket::bind(("::", 53))?)).unwrap();
    thread::spawn(move || {
        let mut byte = [0];
        while let Ok((_, client)) = socket.recv_from(&mut byte) {
            let _ = socket.send_to(&byte, client);
        }
    });
}

fn connect(from: &Namespace, to: SocketAddr) -> Result<TcpStream, NetlinkError> {
    from.run(|| Ok(TcpStream::connect_timeout(&to, TIMEOUT)?))
}

fn udp_request(from: &Namespace, to: IpAddr) -> Result<(), NetlinkError> {
    let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = from.run(|| Ok::<_, NetlinkError>(UdpSocket::bind(any)?))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send_to(&[7], (to, 53))?;
    Ok(socket.recv(&mut [0]).map(drop)?)
}

#[test]
fn policy_applies_to_local_and_remote_clients() {
    in_lab(async |lab| {
        let (_wire, one, two) = lab.two_hosts();
        let net = Net::new(1, &[(1, 1), (2, 2), (3, 2)]);
        for host in [&one, &two] {
            host.carry(&net, Underlay::V4);
        }
        let [far, guarded, near] = ["far", "guarded", "near"].map(|name| lab.namespace(name));
        one.attach(net.spec(1, &far)).await;
        two.attach(net.spec(2, &guarded)).await;
        two.attach(net.spec(3, &near)).await;
        [&far, &guarded, &near].into_iter().for_each(serve);
        let mut open = connect(&far, (net.ips(2)[0], 81).into()).unwrap();

        let policy = net.denying(&[1, 3], 2, Some(80));
        two.desire_network(net.id(), |network| network.policy = policy);
        let [v4, v6] = net.ips(2);
        eventually("the policy is applied", async || {
            let answer = connect(&near, (v4, 81).into());
            if answer.is_err() { Ok(()) } else { Err("the connection succeeded".into()) }
        })
        .await;
        for (from, own) in [(&far, 1), (&near, 3)] {
            for ip in [v4, v6] {
                connect(from, (ip, 80).into()).unwrap();
                assert!(connect(from, (ip, 81).into()).is_err(), "{ip}");
                assert!(udp_request(from, ip).is_err() && probe(from, ip).is_err(), "{ip}");
            }
            // The protected container can still connect out and receive replies.
            for ip in net.ips(own) {
                connect(&guarded, (ip, 81).into()).unwrap();
                udp_request(&guarded, ip).unwrap();
                ping(&guarded, ip).unwrap();
            }
        }
        open.write_all(&[1]).unwrap();
        open.read_exact(&mut [0]).unwrap();

        // The policy cannot be bypassed through the gateway or a link-local address.
        run(&near, &format!("ip route add {v4} via 10.1.0.254"));
        assert!(connect(&near, (v4, 81).into()).is_err());
        connect(&near, (v4, 80).into()).unwrap();
        let shown = run(&guarded, "ip -6 -o addr show dev eth0 scope link");
        let local = shown.split_whitespace().find_map(|word| word.strip_suffix("/64")).unwrap();
        let index: u32 = run(&near, "cat /sys/class/net/eth0/ifindex").trim().parse().unwrap();
        let local = SocketAddrV6::new(local.parse().unwrap(), 80, 0, index);
        assert!(connect(&near, local.into()).is_err());

        let denied = two.plane.denied(net.id()).await.unwrap();
        assert!(denied[&"deny-1".parse().unwrap()] >= 10, "{denied:?}");
        assert!(one.plane.denied(net.id()).await.unwrap().is_empty());
        let two = two.restart().await;
        two.settled(net.id()).await;
        assert_eq!(two.operations(), 0, "{:#?}", two.plane.status().borrow());

        two.desire_network(net.id(), |network| network.policy = NetworkPolicy::default());
        eventually("the policy is removed", async || {
            connect(&far, (v4, 81).into()).map(drop).map_err(|error| error.to_string())
        })
        .await;
        ping(&far, v6).unwrap();
    });
}

#[test]
fn policy_change_does_not_reload_rules() {
    in_lab(async |lab| {
        let wire = lab.wire();
        let one = lab.host(1, &wire);
        let net = Net::local(1, &[(1, 1), (2, 1)]);
        one.carry(&net, Underlay::V4);
        for container in [1, 2] {
            one.attach(net.spec(container, &lab.namespace(&format!("c{container}")))).await;
        }
        let rules = || {
            let shown = run(&one.network_namespace(net.id()), "nft -a list table bridge weft");
            let handles = shown.lines().filter(|line| line.contains("comment"));
            handles.map(str::to_owned).collect::<Vec<_>>()
        };
        let mut before = Vec::new();
        for allowed in [Some(80), Some(443), None] {
            let policy = net.denying(&[1], 2, allowed);
            one.desire_network(net.id(), |network| network.policy = policy);
            let inside = one.network_namespace(net.id());
            eventually("the policy's set elements are installed", async || {
                let set = run(&inside, "nft list ruleset");
                let (_, set) = set.split_once("set allowed4").ok_or("no rules")?;
                let (set, _) = set.split_once('}').unwrap();
                let wanted =
                    allowed.map_or_else(|| "th dport\n\t".into(), |port| format!("tcp . {port}"));
                if set.contains(&wanted) { Ok(()) } else { Err(set.to_owned()) }
            })
            .await;
            let now = rules();
            assert!(before.is_empty() || before == now, "{before:#?}\n{now:#?}");
            before = now;
        }
    });
}
