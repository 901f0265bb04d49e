use std::{
    fs,
    time::{Duration, Instant},
};

use weft_vxlan::{SandboxState, Status, Table, namespace_name};

use crate::lab::{Host, Net, Underlay, attempt, eventually, in_lab, ping, run};

#[test]
fn lost_port_reports_sandbox_state() {
    in_lab(async |lab| {
        let wire = lab.wire();
        let one = lab.host(1, &wire);
        let net = Net::new(1, &[(1, 1), (2, 1)]);
        one.carry(&net, Underlay::V4);
        let (running, ending) = (lab.namespace("running"), lab.namespace("ending"));
        one.attach(net.spec(1, &running)).await;
        one.attach(net.spec(2, &ending)).await;
        one.settled(net.id()).await;
        let mut lost = one.plane.lost();

        let port = format!("v{}", net.endpoint(1).short());
        run(&one.network_namespace(net.id()), &format!("ip link del {port}"));
        let event = lost.recv().await.unwrap();
        assert_eq!((event.endpoint, event.sandbox), (net.endpoint(1), SandboxState::Running));
        // The endpoint can be reattached with the same spec.
        one.attach(net.spec(1, &running)).await;
        ping(&running, net.ips(2)[0]).unwrap();

        lab.kill(ending);
        let event = lost.recv().await.unwrap();
        assert_eq!((event.endpoint, event.sandbox), (net.endpoint(2), SandboxState::Ended));
    });
}

#[test]
fn unopenable_namespace_is_reported_and_retried_with_backoff() {
    in_lab(async |lab| {
        let one = lab.host(1, &lab.wire());
        let net = Net::new(1, &[(1, 1)]);
        let obstacle = one.runtime_dir.join(namespace_name(net.id()));
        fs::create_dir_all(&obstacle).unwrap();
        let start = Instant::now();
        one.carry(&net, Underlay::V4);

        let mut status = one.plane.status();
        let links =
            |status: &Status| status.networks.get(&net.id())?.tables.get(&Table::Links).cloned();
        let mut failed_at = async |count| {
            let failed = status.wait_for(|now| links(now).is_some_and(|it| it.failed >= count));
            assert!(links(&failed.await.unwrap()).unwrap().error.is_some());
            Instant::now()
        };
        // A slow machine can only lengthen this span.
        assert!(failed_at(3).await >= start + Duration::from_millis(500), "the task spins");
        fs::remove_dir(&obstacle).unwrap();
        one.settled(net.id()).await;
    });
}

#[test]
fn orphans_are_deleted_after_restart() {
    in_lab(async |lab| {
        let wire = lab.wire();
        let one = lab.host(1, &wire);
        let (kept, removed) = (Net::new(1, &[(1, 1)]), Net::new(2, &[(1, 1)]));
        let [wanted, stray, lonely] = ["wanted", "stray", "lonely"].map(|name| lab.namespace(name));
        for net in [&kept, &removed] {
            one.carry(net, Underlay::V4);
        }
        one.attach(kept.spec(1, &wanted)).await;
        // Ports that are not in the desired state, as if an agent was killed before deleting them.
        one.attach(kept.spec(9, &stray)).await;
        one.attach(removed.spec(1, &lonely)).await;
        one.settled(kept.id()).await;
        one.desire(|desired| drop(desired.networks.remove(&removed.id())));

        let mut stopped = one.crash().await;
        // Simulate agents killed while deleting a namespace (a bare file) and while creating one
        // (no bridge).
        let halves =
            ["weft-aaaaaaaaaaaa", "weft-bbbbbbbbbbbb"].map(|n| stopped.runtime_dir.join(n));
        fs::write(&halves[0], "").unwrap();
        fs::write(&halves[1], "").unwrap();
        run(
            &lab.namespace("bare"),
            &format!("mount --bind /proc/self/ns/net {}", halves[1].display()),
        );
        stopped.resync = Duration::from_millis(500);
        let one = Host::start(stopped);
        let path = one.runtime_dir.join(namespace_name(removed.id()));
        eventually("only the desired ports and namespaces remain", async || {
            let present = one.plane.present_ports().await.map_err(|error| error.to_string())?;
            let ports = present.get(&kept.id()).cloned().unwrap_or_default();
            let left = halves.iter().chain([&path]).filter(|path| path.exists()).count();
            match (present.len(), ports.len(), left) {
                (1, 1, 0) => Ok(()),
                other => Err(format!("{other:?}: {present:?}")),
            }
        })
        .await;
        assert!(attempt(&stray, "ip link show eth0").is_err());
        ping(&wanted, [10, 1, 0, 254].into()).unwrap();
    });
}

#[test]
fn provisional_state_keeps_unknown_ports() {
    in_lab(async |lab| {
        let wire = lab.wire();
        let one = lab.host(1, &wire);
        let net = Net::new(1, &[(1, 1)]);
        one.carry(&net, Underlay::V4);
        one.desire_network(net.id(), |network| network.provisional = true);
        let sandbox = lab.namespace("sandbox");
        one.attach(net.spec(9, &sandbox)).await;
        let mut stopped = one.crash().await;
        stopped.resync = Duration::from_millis(100);
        let one = Host::start(stopped);
        // Each repair of the sysctl proves that another full resync has run.
        let inside = one.network_namespace(net.id());
        for _ in 0..4 {
            run(&inside, "echo 0 > /proc/sys/net/ipv4/ip_forward");
            eventually("a resync restores the sysctl", async || {
                let value = run(&inside, "cat /proc/sys/net/ipv4/ip_forward");
                if value.trim() == "1" { Ok(()) } else { Err(value) }
            })
            .await;
        }
        ping(&sandbox, [10, 1, 0, 254].into()).unwrap();
    });
}
