use std::net::IpAddr;

use weft_vxlan::{
    AttachError, AttachSpec, Sandbox, TokenBucket, add_route, limit_port, set_default_routes,
};

use crate::lab::{Host, Lab, Net, Underlay, attempt, eventually, in_lab, ping, probe, run};

async fn one_host(lab: &Lab, nets: &[Net]) -> Host {
    let wire = lab.wire();
    let one = lab.host(1, &wire);
    for net in nets {
        one.carry(net, Underlay::V4);
        one.settled(net.id()).await;
    }
    one
}

/// Lists the veths in a network's namespace.
fn ports(host: &Host, net: &Net) -> String {
    run(&host.network_namespace(net.id()), "ip -br link show type veth | sed /^tr0@/d")
}

#[test]
fn multiple_networks_share_one_default_route() {
    in_lab(async |lab| {
        let (red, mut blue) = (Net::new(1, &[(1, 1)]), Net::new(2, &[(1, 1), (2, 1)]));
        blue.containers.insert(2, 1);
        let one = one_host(lab, &[red.clone(), blue.clone()]).await;
        let sandbox = lab.namespace("sandbox");
        let first = one.attach(red.spec(1, &sandbox)).await;

        // A second default route is rejected, and the attach is rolled back.
        let refused = one.plane.attach(blue.spec(1, &sandbox)).await;
        let Err(AttachError::DefaultRouteTaken { existing, .. }) = refused else {
            panic!("{refused:?}");
        };
        assert_eq!(existing, IpAddr::from([10, 1, 0, 254]));
        assert_eq!(ports(&one, &blue), "");
        assert!(attempt(&sandbox, "ip link show eth1").is_err());

        let spec = AttachSpec { gateways: Vec::new(), ..blue.spec(2, &sandbox) };
        let second = one.attach(spec.clone()).await;
        assert_eq!((first.ifname.as_str(), second.ifname.as_str()), ("eth0", "eth1"));
        let link = run(&sandbox, "ip -o link show eth1");
        assert!(link.contains("mtu 1450") && link.contains(&blue.mac(2).to_string()), "{link}");
        // A repeated attach returns the same result.
        assert_eq!(one.attach(spec).await, second);
    });
}

#[test]
fn only_displaced_default_routes_are_replaced() {
    in_lab(async |lab| {
        let (red, blue) = (Net::new(1, &[(1, 1)]), Net::new(2, &[(2, 1)]));
        let one = one_host(lab, &[red.clone(), blue.clone()]).await;
        let sandbox = lab.namespace("sandbox");
        one.attach(red.spec(1, &sandbox)).await;
        one.attach(AttachSpec { gateways: Vec::new(), ..blue.spec(2, &sandbox) }).await;
        let ours = [IpAddr::from([10, 1, 0, 254]), "fe80::1".parse().unwrap()];
        let gateways = [IpAddr::from([10, 1, 0, 253]), "fe80::1".parse().unwrap()];
        let routes = || run(&sandbox, "ip route show default; ip -6 route show default");

        set_default_routes(&sandbox, "eth1", &gateways, &[]).unwrap();
        let before = routes();
        assert_eq!(before.matches("dev eth0").count(), 2, "{before}");
        for _again in 0..2 {
            set_default_routes(&sandbox, "eth1", &gateways, &ours).unwrap();
            let after = routes();
            assert!(after.contains("default via 10.1.0.253 dev eth1"), "{after}");
            assert!(after.contains("default via fe80::1 dev eth1"), "{after}");
            assert_eq!(after.matches("default").count(), 2, "{after}");
        }
        run(&sandbox, "ip route del default");
        set_default_routes(&sandbox, "eth0", &ours[..1], &[]).unwrap();
        assert!(routes().contains("default via 10.1.0.254 dev eth0"), "{}", routes());
        assert!(set_default_routes(&sandbox, "eth7", &ours, &ours).is_err());
    });
}

#[test]
fn invalid_attach_requests_are_rejected() {
    in_lab(async |lab| {
        let net = Net::new(1, &[(1, 1)]);
        let one = one_host(lab, std::slice::from_ref(&net)).await;
        let sandbox = lab.namespace("sandbox");
        let spec = net.spec(1, &sandbox);
        let try_with = async |sandbox, ifname: Option<&str>| {
            let ifname = ifname.map(String::from);
            one.plane.attach(AttachSpec { sandbox, ifname, ..spec.clone() }).await.unwrap_err()
        };
        let here = || Sandbox::Path(sandbox.path().to_owned());
        let missing = try_with(Sandbox::Path("/nowhere".into()), None).await;
        assert!(matches!(missing, AttachError::Sandbox { .. }), "{missing:?}");
        let dead = try_with(Sandbox::Pid(u32::MAX / 2), None).await;
        assert!(matches!(dead, AttachError::Sandbox { .. }), "{dead:?}");
        let file = try_with(Sandbox::Path("/etc/hostname".into()), None).await;
        assert!(matches!(file, AttachError::Sandbox { .. }), "{file:?}");
        let host = try_with(Sandbox::Path(one.namespace.path().to_owned()), None).await;
        assert!(matches!(host, AttachError::HostSandbox { .. }), "{host:?}");
        let long = try_with(here(), Some("sixteen-letters-")).await;
        assert!(matches!(long, AttachError::InvalidIfname { .. }), "{long:?}");
        let taken = try_with(here(), Some("lo")).await;
        assert!(matches!(taken, AttachError::IfnameTaken { .. }), "{taken:?}");
        let unknown = one.plane.attach(Net::new(9, &[(1, 1)]).spec(1, &sandbox)).await;
        assert!(matches!(unknown, Err(AttachError::UnknownNetwork { .. })), "{unknown:?}");
        assert_eq!(ports(&one, &net), "");
    });
}

#[test]
fn failed_attach_still_applies_desired_state() {
    in_lab(async |lab| {
        let net = Net::new(1, &[(1, 1)]);
        let one = one_host(lab, std::slice::from_ref(&net)).await;
        let sandbox = lab.namespace("sandbox");
        let spec = AttachSpec { ifname: Some("lo".into()), ..net.spec(1, &sandbox) };
        let inside = one.network_namespace(net.id());
        // Repeat, because the task may receive the change and the attach in either order.
        for mtu in 1400..1410 {
            one.desire_network(net.id(), |network| network.mtu = mtu);
            let refused = one.plane.attach(spec.clone()).await;
            assert!(matches!(refused, Err(AttachError::IfnameTaken { .. })), "{refused:?}");
            eventually("the new MTU is applied", async || {
                let link = run(&inside, "ip -o link show br0");
                if link.contains(&format!("mtu {mtu} ")) { Ok(()) } else { Err(link) }
            })
            .await;
        }
    });
}

#[test]
fn sandbox_exit_is_reported_but_not_detach() {
    in_lab(async |lab| {
        let net = Net::new(1, &[(1, 1), (2, 1)]);
        let one = one_host(lab, std::slice::from_ref(&net)).await;
        let mut gone = one.plane.lost();
        let (first, second) = (lab.namespace("first"), lab.namespace("second"));
        one.attach(net.spec(1, &first)).await;
        one.attach(net.spec(2, &second)).await;
        ping(&first, net.ips(2)[0]).unwrap();

        one.plane.detach(net.id(), net.endpoint(1)).await.unwrap();
        one.plane.detach(net.id(), net.endpoint(1)).await.unwrap();
        lab.kill(second);
        let event = tokio::time::timeout(std::time::Duration::from_secs(20), gone.recv()).await;
        assert_eq!(event.unwrap().unwrap().endpoint, net.endpoint(2));
        assert!(gone.try_recv().is_err());
        let present = one.plane.present_ports().await.unwrap();
        assert_eq!(present, [(net.id(), [].into())].into());
    });
}

#[test]
fn engine_can_move_veth_peer() {
    in_lab(async |lab| {
        let net = Net::new(1, &[(1, 1), (2, 1)]);
        let one = one_host(lab, std::slice::from_ref(&net)).await;
        let (mine, docker) = (lab.namespace("mine"), lab.namespace("docker"));
        one.attach(net.spec(1, &mine)).await;
        let spec = AttachSpec { sandbox: Sandbox::Engine, ..net.spec(2, &docker) };
        let attached = one.attach(spec.clone()).await;
        let path = docker.path().display();
        run(&one.namespace, &format!("ip link set {} netns {path} name eth0", attached.ifname));
        run(&docker, "ip addr add 10.1.0.2/24 dev eth0 && ip link set eth0 up");
        eventually("the moved interface replies", async || probe(&mine, net.ips(2)[0]).map(drop))
            .await;
        // A repeated attach accepts the moved interface.
        one.attach(spec).await;
        ping(&mine, net.ips(2)[0]).unwrap();
    });
}

#[test]
fn network_socket_receives_on_gateway() {
    in_lab(async |lab| {
        let net = Net::new(1, &[(1, 1)]);
        let one = one_host(lab, std::slice::from_ref(&net)).await;
        let sandbox = lab.namespace("sandbox");
        one.attach(net.spec(1, &sandbox)).await;
        let bind =
            || std::net::UdpSocket::bind("10.1.0.254:53").map_err(weft_vxlan::NetlinkError::Socket);
        let socket = one.plane.socket_in(net.id(), bind).await.unwrap();
        run(&sandbox, "bash -c 'echo -n hello > /dev/udp/10.1.0.254/53'");
        let mut buffer = [0; 16];
        let (length, from) = socket.recv_from(&mut buffer).unwrap();
        assert_eq!((&buffer[..length], from.ip()), (&b"hello"[..], net.ips(1)[0]));
    });
}

#[test]
fn vni_conflict_reports_kernel_error() {
    in_lab(async |lab| {
        let wire = lab.wire();
        let one = lab.host(1, &wire);
        let other = "type vxlan id 4097 local 192.0.2.1 dstport 4789";
        run(&one.namespace, &format!("ip link add other {other} && ip link set other up"));
        let net = Net::new(1, &[(1, 1)]);
        one.carry(&net, Underlay::V4);
        let sandbox = lab.namespace("sandbox");
        let refused = one.plane.attach(net.spec(1, &sandbox)).await;
        let Err(AttachError::NotReady { reason, .. }) = refused else { panic!("{refused:?}") };
        assert!(reason.contains("4097") && reason.contains("VNI already exists"), "{reason}");
        assert!(attempt(&sandbox, "ip link show eth0").is_err());
        // The network recovers once the VNI is free.
        run(&one.namespace, "ip link del other");
        one.settled(net.id()).await;
        one.attach(net.spec(1, &sandbox)).await;
    });
}

#[test]
fn sandbox_gets_ipv6_limits_and_routes() {
    in_lab(async |lab| {
        let net = Net::new(1, &[(1, 1)]);
        let one = one_host(lab, std::slice::from_ref(&net)).await;
        let sandbox = lab.namespace("sandbox");
        let off = "net.ipv6.conf.all.disable_ipv6=1 net.ipv6.conf.default.disable_ipv6=1";
        run(&sandbox, &format!("sysctl -qw {off}"));
        one.attach(net.spec(1, &sandbox)).await;
        let [_, v6] = net.ips(1);
        let shown = run(&sandbox, "ip -6 -o address show dev eth0");
        assert!(shown.contains(&v6.to_string()), "{shown}");

        let bucket = TokenBucket { bytes_per_second: 125_000, burst: 20_000 };
        let inside = one.network_namespace(net.id());
        for _again in 0..2 {
            limit_port(&inside, net.endpoint(1), &sandbox, Some(bucket), Some(bucket)).unwrap();
        }
        for (namespace, ends) in [(&sandbox, 1), (&inside, 1)] {
            let shown = run(namespace, "tc qdisc show");
            assert_eq!(shown.matches("rate 1Mbit burst 20000b").count(), ends, "{shown}");
        }
        let gateway = IpAddr::from([10, 1, 0, 254]);
        for _again in 0..2 {
            let destination = "10.9.0.0/16".parse().unwrap();
            add_route(&sandbox, "eth0", destination, gateway, Some(7)).unwrap();
        }
        let shown = run(&sandbox, "ip route show 10.9.0.0/16");
        assert!(shown.contains("via 10.1.0.254") && shown.contains("metric 7"), "{shown}");
    });
}
