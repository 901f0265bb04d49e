use weft_vxlan::{AttachError, Carriage, Table};

use crate::lab::{Host, Lab, Net, StoppedHost, Underlay, attempt, eventually, in_lab, ping, run};

/// Waits until the tunnel on `host` is serving the network's TAP.
pub(crate) async fn served(host: &Host, net: &Net) {
    eventually(&format!("{} is served on host {}", net.id(), host.n), async || {
        let status = host.plane.status().borrow().clone();
        match status.networks.get(&net.id()).and_then(|network| network.carriage) {
            Some(Carriage::Sealed { served: true }) => Ok(()),
            _ => Err(format!("{status:#?}")),
        }
    })
    .await;
}

/// Lists the VXLAN devices and UDP sockets of `host` and of the namespaces of `nets`.
fn plaintext_transports(host: &Host, nets: &[&Net]) -> String {
    let look = "ip -o link show type vxlan; ss -Huanp | sed 's/ *users:.*//'";
    let inside = nets.iter().map(|net| run(&host.network_namespace(net.id()), look));
    inside.chain([run(&host.namespace, look)]).collect()
}

#[test]
fn encrypted_network_has_no_plaintext_transport() {
    in_lab(async |lab| {
        let (_wire, one, _two) = lab.two_sealed_hosts(Underlay::V4);
        let net = Net::sealed(1, &[(1, 1), (2, 2)]);
        let before = run(&one.namespace, "ss -Huan | wc -l");
        one.carry(&net, Underlay::V4);
        let sandbox = lab.namespace("sandbox");
        one.attach(net.spec(1, &sandbox)).await;
        one.settled(net.id()).await;
        served(&one, &net).await;

        let ways = plaintext_transports(&one, &[&net]);
        assert!(!ways.contains("vxlan") && !ways.contains("4789"), "{ways}");
        let sockets: Vec<_> = ways.lines().filter(|line| line.contains("192.0.2.1:")).collect();
        assert_eq!(sockets.len(), 2, "{ways}");
        assert_eq!(run(&one.namespace, "ss -Huan | wc -l"), before, "{ways}");

        let inside = one.network_namespace(net.id());
        let tap = run(&inside, "ip -d -o link show tap0");
        for word in [
            "mtu 1418 ",
            "master br0 ",
            "LOWER_UP",
            "qlen 2000",
            "multi_queue numqueues 2 ",
            "persist on",
        ] {
            assert!(tap.contains(word), "{word}: {tap}");
        }
        let port = run(&inside, "bridge -d -o link show dev tap0");
        assert!(port.contains("learning off flood off mcast_flood on"), "{port}");
        let fdb = run(&inside, "bridge fdb show dev tap0");
        assert!(fdb.contains(&format!("{} master br0 static", net.mac(2))), "{fdb}");
        // The GSO limit makes each burst from the sandbox fit in one tunnel send.
        let eth0 = run(&sandbox, "ip -d -o link show eth0");
        assert!(eth0.contains("gso_max_segs 44 "), "{eth0}");
        // Control: the same listing does show an unencrypted network's device and socket.
        let plain = Net::new(2, &[(1, 1)]);
        one.carry(&plain, Underlay::V4);
        one.settled(plain.id()).await;
        let ways = plaintext_transports(&one, &[&net, &plain]);
        assert!(ways.contains("vxlan id 4098") || ways.contains("vx0"), "{ways}");
        assert!(ways.contains(":4789"), "{ways}");
    });
}

#[test]
fn missing_tunnel_fails_attach_with_reason() {
    in_lab(async |lab| {
        let wire = lab.wire();
        let one = lab.host(1, &wire);
        let net = Net::sealed(1, &[(1, 1), (2, 2)]);
        one.carry(&net, Underlay::V4);
        let sandbox = lab.namespace("sandbox");
        let refused = one.plane.attach(net.spec(1, &sandbox)).await;
        let Err(AttachError::NotReady { reason, .. }) = refused else { panic!("{refused:?}") };
        assert!(reason.contains("encrypted networks"), "{reason}");
        assert!(reason.contains("enable encryption"), "{reason}");
        assert!(attempt(&sandbox, "ip link show eth0").is_err());

        let status = one.plane.status().borrow().clone();
        let network = &status.networks[&net.id()];
        assert_eq!(network.carriage, Some(Carriage::Sealed { served: false }));
        assert_eq!(network.in_force.forwarding, None);
        let errors: Vec<_> = network.tables.iter().filter(|(_, t)| t.error.is_some()).collect();
        assert_eq!(errors.iter().map(|(table, _)| **table).collect::<Vec<_>>(), [Table::Links]);
        let inside = one.network_namespace(net.id());
        let links = run(&inside, "ip -o link");
        assert!(!links.contains("tap0") && !links.contains("vx0"), "{links}");
    });
}

#[test]
fn restart_without_tunnel_keeps_local_ports() {
    in_lab(async |lab| {
        let (_wire, one, _two) = lab.two_sealed_hosts(Underlay::V4);
        let net = Net::sealed(1, &[(1, 1), (2, 1), (3, 2)]);
        one.carry(&net, Underlay::V4);
        let sandboxes = [lab.namespace("first"), lab.namespace("second")];
        for (n, sandbox) in (1..).zip(&sandboxes) {
            one.attach(net.spec(n, sandbox)).await;
        }
        one.settled(net.id()).await;
        served(&one, &net).await;
        let stopped = one.crash().await;
        let one = Host::start(StoppedHost { sealed: None, ..stopped });
        let inside = one.network_namespace(net.id());
        eventually("the TAP is deleted", async || match run(&inside, "ip -o link") {
            links if links.contains("tap0") => Err(links),
            _ => Ok(()),
        })
        .await;
        eventually("the links table reports the missing tunnel", async || {
            let status = one.plane.status().borrow().clone();
            let links = status.networks.get(&net.id()).and_then(|n| n.tables.get(&Table::Links));
            match links.and_then(|table| table.error.as_ref()) {
                Some(error) if error.contains("encryption tunnel not available") => Ok(()),
                _ => Err(format!("{status:#?}")),
            }
        })
        .await;
        ping(&sandboxes[0], net.ips(2)[0]).unwrap();
    });
}

/// Checks that the `wrong` VTEP device is deleted from `net` while the `right` device stays. The
/// command `create` adds it under the name `draft`.
async fn check_wrong_device_deleted(lab: &Lab, net: Net, create: &str, wrong: &str, right: &str) {
    let (_wire, one, _two) = lab.two_sealed_hosts(Underlay::V4);
    one.carry(&net, Underlay::V4);
    one.settled(net.id()).await;
    let inside = one.network_namespace(net.id());
    let gone = async || {
        eventually(&format!("{wrong} is deleted and {right} exists"), async || {
            let links = run(&inside, "ip -o link");
            if !links.contains(wrong) && links.contains(right) { Ok(()) } else { Err(links) }
        })
        .await;
    };
    // The device gets its name last, because the agent deletes it as soon as it has that name.
    let command = &format!("{create} && ip link set draft name {wrong} master br0 up");

    // Create the device once while the agent runs and once while it is down.
    run(&inside, command);
    gone().await;
    let stopped = one.crash().await;
    run(&inside, command);
    let one = Host::start(stopped);
    gone().await;
    one.settled(net.id()).await;
}

#[test]
fn vxlan_device_is_deleted_from_encrypted_network() {
    in_lab(async |lab| {
        let create = "ip link add draft type vxlan id 77 remote 192.0.2.2 dstport 4789";
        check_wrong_device_deleted(lab, Net::sealed(1, &[(1, 1)]), create, "vx0", "tap0").await;
    });
}

#[test]
fn tap_is_deleted_from_plain_network() {
    in_lab(async |lab| {
        let create = "ip tuntap add draft mode tap multi_queue";
        check_wrong_device_deleted(lab, Net::new(1, &[(1, 1)]), create, "tap0", "vx0").await;
    });
}

#[test]
fn incompatible_tap_is_replaced() {
    in_lab(async |lab| {
        let (_wire, mut one, _two) = lab.two_sealed_hosts(Underlay::V4);
        let net = Net::sealed(1, &[(1, 1)]);
        one.carry(&net, Underlay::V4);
        one.settled(net.id()).await;
        let inside = one.network_namespace(net.id());
        for kind in ["mode tap", "mode tun multi_queue", "mode tun"] {
            let stopped = one.crash().await;
            run(&inside, &format!("ip link del tap0; ip tuntap add tap0 {kind}"));
            one = Host::start(stopped);
            one.settled(net.id()).await;
            served(&one, &net).await;
            let tap = run(&inside, "ip -d -o link show tap0");
            assert!(
                tap.contains("type tap") && tap.contains("multi_queue numqueues 2 "),
                "{kind}: {tap}"
            );
        }
    });
}

#[test]
fn removed_encrypted_network_leaves_no_links() {
    in_lab(async |lab| {
        let (_wire, one, _two) = lab.two_sealed_hosts(Underlay::V4);
        let net = Net::sealed(1, &[(1, 1), (2, 2)]);
        one.carry(&net, Underlay::V4);
        let sandbox = lab.namespace("sandbox");
        one.attach(net.spec(1, &sandbox)).await;
        served(&one, &net).await;
        // The TAP must be deleted even though this handle keeps the namespace alive.
        let held = one.network_namespace(net.id());
        one.desire(|desired| drop(desired.networks.remove(&net.id())));
        one.plane.detach(net.id(), net.endpoint(1)).await.unwrap();
        eventually("the namespace is deleted", async || match one.plane.namespace(net.id()) {
            Err(_) => Ok(()),
            Ok(_) => Err(format!("{:#?}", one.plane.status().borrow())),
        })
        .await;
        let links = run(&held, "ip -o link");
        assert!(links.lines().all(|line| line.contains(": lo:")), "{links}");
        assert!(one.tunnel.as_ref().unwrap().handle.broken().borrow().is_empty());
    });
}
