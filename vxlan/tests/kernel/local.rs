//! Tests of host-local networks.

use std::net::IpAddr;

use weft_vxlan::{Carriage, Namespace};

use crate::lab::{Host, Lab, Net, Underlay, in_lab, ping, probe, run};

/// Sets up host 1 with containers 1 and 2 on `net`, and host 2 as an external machine.
async fn two_containers(lab: &Lab, net: &Net) -> (Namespace, Host, Host, [Namespace; 2]) {
    let (wire, one, two) = lab.two_hosts();
    one.carry(net, Underlay::V4);
    let sandboxes = [lab.namespace("sandbox1"), lab.namespace("sandbox2")];
    for (container, sandbox) in (1..).zip(&sandboxes) {
        one.attach(net.spec(container, sandbox)).await;
    }
    one.settled(net.id()).await;
    (wire, one, two, sandboxes)
}

const OUTSIDE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

#[test]
fn local_network_has_egress_but_no_tunnel() {
    in_lab(async |lab| {
        // Container 3 is on another host and must be ignored.
        let net = Net::local(1, &[(1, 1), (2, 1), (3, 2)]);
        let (_wire, one, _two, [first, second]) = two_containers(lab, &net).await;
        for (from, container) in [(&first, 2), (&second, 1)] {
            for ip in net.ips(container) {
                ping(from, ip).unwrap_or_else(|output| panic!("{ip}: {output}"));
            }
            ping(from, OUTSIDE).unwrap();
        }
        let namespace = one.network_namespace(net.id());
        let links = run(&namespace, "ip -o link");
        assert!(!links.contains("vx0") && !links.contains("tap0"), "{links}");
        assert_eq!(run(&namespace, "ip neigh show dev br0 nud permanent"), "");
        let fdb = run(&namespace, "bridge fdb show");
        assert!(!fdb.contains(&net.mac(3).to_string()), "{fdb}");
        let carriage = one.plane.status().borrow().networks[&net.id()].carriage;
        assert_eq!(carriage, Some(Carriage::Local));

        let one = one.restart().await;
        one.settled(net.id()).await;
        assert_eq!(one.operations(), 0, "{:#?}", one.plane.status().borrow());
        ping(&first, net.ips(2)[0]).unwrap();

        one.plane.detach(net.id(), net.endpoint(2)).await.unwrap();
        assert!(probe(&first, net.ips(2)[0]).is_err());
        ping(&first, OUTSIDE).unwrap();
    });
}
