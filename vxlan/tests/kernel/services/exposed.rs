//! Tests of published ports on a host that has its own interface on the network.

use std::{collections::BTreeSet, net::IpAddr};

use weft_model::{PolicyPort, Protocol};
use weft_vxlan::{AttachSpec, Connection, NetworkPolicy, Sandbox};

use crate::services::{
    pair::{eventually, ips, mac, run, spec},
    site::{PublishedPort, addresses, on_site},
    traffic::{probe, request},
};

#[test]
fn exposed_host_forwards_only_what_policies_have_checked() {
    const PORT: u16 = 8080;
    const HOST: u8 = 50;
    on_site(async |site| {
        site.open(&[PublishedPort::new(PORT, &[2])]).await;
        let (gate, guest) = (&site.hosts[&1], &site.sandboxes[&1]);
        let exposure = spec(HOST, &gate.namespace);
        let exposure = AttachSpec { sandbox: Sandbox::Host, gateways: Vec::new(), ..exposure };
        gate.plane.attach(exposure).await.unwrap();
        for ip in ips(HOST) {
            assert_eq!(request(guest, Protocol::Udp, (ip, PORT)).unwrap().container, 2);
        }

        // Send datagrams for the host's other addresses straight to its interface.
        for (ip, via) in addresses(1).into_iter().zip(ips(HOST)) {
            run(guest, &format!("ip neigh replace {via} lladdr {} dev eth0", mac(HOST)));
            run(guest, &format!("ip route add {ip} via {via}"));
            assert!(probe(guest, Protocol::Udp, (ip, PORT)).is_err());
        }
        let forwarded = run(&gate.namespace, "conntrack -L -p udp --dst-nat");
        let targets = forwarded.lines().filter_map(|line| line.split(" dst=").nth(1));
        let targets: BTreeSet<IpAddr> =
            targets.filter_map(|rest| rest.split(' ').next()?.parse().ok()).collect();
        assert!(targets.contains(&ips(HOST)[0]), "{forwarded}");
        assert!(targets.is_disjoint(&addresses(1).into()), "{forwarded}");

        gate.change(|network, _| {
            let port = Some(PolicyPort { protocol: Protocol::Udp, port: PORT.try_into().unwrap() });
            let denied = ips(HOST).map(|to| Connection { group: NetworkPolicy::UNKNOWN, to, port });
            network.policy.denied = denied.map(|it| (it, "deny".parse().unwrap())).into();
        });
        for ip in ips(HOST) {
            eventually("the port is denied", async || {
                let answer = probe(guest, Protocol::Udp, (ip, PORT));
                answer.map_or(Ok(()), |answer| Err(format!("{answer:?}")))
            })
            .await;
        }
    });
}
