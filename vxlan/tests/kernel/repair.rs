use std::net::IpAddr;

use weft_vxlan::Table;

use crate::lab::{Host, Lab, Net, Underlay, eventually, in_lab, ping, probe, run};

/// Applies `damage` to host 1, then waits until the drift is counted and container 1 reaches
/// container 2 again.
async fn heals(lab: &Lab, table: Table, damage: impl Fn(&Host, &Net)) {
    let (_wire, one, two) = lab.two_hosts();
    let net = Net::new(1, &[(1, 1), (2, 2)]);
    let mut sandboxes = Vec::new();
    for host in [&one, &two] {
        host.carry(&net, Underlay::V4);
        let sandbox = lab.namespace(&format!("sandbox{}", host.n));
        host.attach(net.spec(host.n, &sandbox)).await;
        host.settled(net.id()).await;
        sandboxes.push(sandbox);
    }
    for ip in net.ips(2) {
        ping(&sandboxes[0], ip).unwrap();
    }
    damage(&one, &net);
    let drift = || {
        let status = one.plane.status().borrow().clone();
        let network = status.networks.get(&net.id()).cloned().unwrap_or_default();
        let tables = [network.tables, status.host.clone()];
        tables.iter().filter_map(|tables| tables.get(&table)).map(|table| table.drift).sum::<u64>()
    };
    eventually("the damage is repaired and counted", async || {
        if drift() > 0 { Ok(()) } else { Err(format!("{:#?}", one.plane.status().borrow())) }
    })
    .await;
    for ip in net.ips(2) {
        eventually(&format!("{ip} answers"), async || probe(&sandboxes[0], ip).map(drop)).await;
    }
}

#[test]
fn deleted_vxlan_device_is_restored() {
    in_lab(async |lab| {
        heals(lab, Table::Links, |host, net| {
            run(&host.network_namespace(net.id()), "ip link del vx0");
        })
        .await;
    });
}

#[test]
fn deleted_bridge_is_restored_with_ports() {
    in_lab(async |lab| {
        heals(lab, Table::Ports, |host, net| {
            run(&host.network_namespace(net.id()), "ip link del br0");
        })
        .await;
    });
}

#[test]
fn unbridged_port_is_restored() {
    in_lab(async |lab| {
        heals(lab, Table::Ports, |host, net| {
            let port = format!("v{}", net.endpoint(1).short());
            run(&host.network_namespace(net.id()), &format!("ip link set {port} nomaster"));
        })
        .await;
    });
}

#[test]
fn downed_port_and_its_fdb_entry_are_restored() {
    for (table, damage) in [
        (Table::Ports, "ip link set PORT down"),
        (Table::Fdb, "bridge fdb del MAC dev PORT master"),
    ] {
        in_lab(async move |lab| {
            heals(lab, table, |host, net| {
                let damage = damage.replace("PORT", &format!("v{}", net.endpoint(1).short()));
                run(
                    &host.network_namespace(net.id()),
                    &damage.replace("MAC", &net.mac(1).to_string()),
                );
            })
            .await;
        });
    }
}

#[test]
fn deleted_fdb_and_neighbours_are_restored() {
    in_lab(async |lab| {
        heals(lab, Table::Neighbours, |host, net| {
            run(&host.network_namespace(net.id()), "ip neigh flush dev vx0 nud permanent");
        })
        .await;
    });
    in_lab(async |lab| {
        heals(lab, Table::Fdb, |host, net| {
            let mac = net.mac(2);
            let namespace = host.network_namespace(net.id());
            run(&namespace, &format!("bridge fdb del {mac} dev vx0 self"));
        })
        .await;
    });
}

#[test]
fn flushed_rules_are_restored() {
    in_lab(async |lab| {
        heals(lab, Table::Rules, |host, _| drop(run(&host.namespace, "nft flush ruleset"))).await;
    });
    in_lab(async |lab| {
        heals(lab, Table::Rules, |host, net| {
            run(&host.network_namespace(net.id()), "nft flush chain bridge weft prerouting");
        })
        .await;
    });
}

#[test]
fn repair_during_query_is_counted() {
    in_lab(async |lab| {
        let (_wire, one, _two) = lab.two_hosts();
        let net = Net::new(1, &[(1, 1)]);
        one.carry(&net, Underlay::V4);
        let sandbox = lab.namespace("sandbox");
        one.attach(net.spec(1, &sandbox)).await;
        one.settled(net.id()).await;
        run(&one.network_namespace(net.id()), "nft flush chain bridge weft prerouting");
        // The query arrives before the debounced pass for the notification.
        one.plane.traffic(net.id()).await.unwrap();
        eventually("the repair is counted", async || {
            match one.plane.status().borrow().networks[&net.id()].tables[&Table::Rules].drift {
                0 => Err("no drift".into()),
                _ => Ok(()),
            }
        })
        .await;
    });
}

#[test]
fn new_underlay_interface_is_not_drift() {
    in_lab(async |lab| {
        let (_wire, one, _two) = lab.two_hosts();
        let net = Net::new(1, &[(1, 1), (2, 2)]);
        one.carry(&net, Underlay::V4);
        one.settled(net.id()).await;
        let rules = || one.plane.status().borrow().host[&Table::Rules].clone();
        let before = rules();
        run(&one.namespace, "ip link add eth1 type veth peer name eth2");
        run(&one.namespace, "ip addr add 198.51.100.1/24 dev eth1");
        eventually("the rules follow the interface", async || {
            (rules().applied > before.applied).ok_or_else(|| format!("{:?}", rules()))
        })
        .await;
        assert_eq!(rules().drift, before.drift);
    });
}

#[test]
fn unmounted_namespace_is_remounted() {
    in_lab(async |lab| {
        let (_wire, one, _two) = lab.two_hosts();
        let net = Net::new(1, &[(1, 1)]);
        one.carry(&net, Underlay::V4);
        let sandbox = lab.namespace("sandbox");
        one.attach(net.spec(1, &sandbox)).await;
        one.settled(net.id()).await;
        let mut lost = one.plane.lost();
        let path = one.network_namespace(net.id()).path().to_owned();
        run(&one.namespace, &format!("umount -l {0} && rm {0}", path.display()));
        // Any change wakes the network's task.
        one.desire_network(net.id(), |network| network.mtu -= 1);
        eventually("the namespace is remounted", async || {
            let namespace = weft_vxlan::Namespace::open(&path).map_err(|e| e.to_string())?;
            crate::lab::attempt(&namespace, "ip link show vx0 && ip link show br0").map(drop)
        })
        .await;
        // The attached container was not affected.
        ping(&sandbox, IpAddr::from([10, 1, 0, 254])).unwrap();
        assert!(lost.try_recv().is_err());
    });
}

#[test]
fn attach_removes_foreign_rule() {
    in_lab(async |lab| {
        let wire = lab.wire();
        let one = lab.host(1, &wire);
        let net = Net::new(1, &[(1, 1), (2, 1), (3, 1), (4, 1)]);
        one.carry(&net, Underlay::V4);
        one.settled(net.id()).await;
        let inside = one.network_namespace(net.id());
        for container in 1..=4 {
            let sandbox = lab.namespace(&format!("sandbox{container}"));
            run(&inside, "nft insert rule bridge weft prerouting ether type 0x1234 accept");
            one.attach(net.spec(container, &sandbox)).await;
            let rules = run(&inside, "nft list table bridge weft");
            assert!(!rules.contains("0x1234"), "{rules}");
            assert!(rules.contains(&net.ips(container)[0].to_string()), "{rules}");
        }
        // A restarted agent adopts the incrementally built rules without changes.
        let one = one.restart().await;
        one.settled(net.id()).await;
        assert_eq!(one.operations(), 0, "{:#?}", one.plane.status().borrow());
    });
}
