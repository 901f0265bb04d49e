use weft_model::MacAddr;

use crate::{
    lab::{Net, Underlay, eventually, in_lab, ping, probe, run},
    traffic::{Udp, connect, echo, serve},
};

fn sandboxes_reach_each_other(underlay: Underlay) {
    in_lab(async move |lab| {
        let (_wire, one, two) = lab.two_hosts();
        // Both networks use the same subnets and addresses.
        let nets = [Net::new(1, &[(1, 1), (2, 2)]), Net::new(2, &[(1, 1), (2, 2)])];
        let mut sandboxes = Vec::new();
        for net in &nets {
            for host in [&one, &two] {
                host.carry(net, underlay);
                let sandbox = lab.namespace(&format!("{}-{}", net.id(), host.n));
                host.attach(net.spec(host.n, &sandbox)).await;
                sandboxes.push(sandbox);
            }
        }
        for host in [&one, &two] {
            for net in &nets {
                host.settled(net.id()).await;
            }
        }
        for pair in sandboxes.chunks(2) {
            for ip in nets[0].ips(2) {
                ping(&pair[0], ip).unwrap_or_else(|output| panic!("{ip}: {output}"));
            }
            // Send the largest packet that the overlay MTU allows.
            let payload = 1500 - underlay.overhead() - 28;
            run(&pair[0], &format!("ping -c 1 -W 1 -M do -s {payload} 10.1.0.2"));
        }

        // The networks share the fast path's maps, and these flows differ only in their network.
        let to = nets[0].ips(2)[0];
        let flows = sandboxes.chunks(2).map(|pair| {
            serve(&pair[1]);
            run(&pair[0], "sysctl -qw net.ipv4.ip_local_port_range='40000 40000'");
            (connect(&pair[0], to, 80), Udp::to(&pair[0], to))
        });
        let flows: Vec<_> = flows.collect();
        for (stream, datagrams) in flows.iter().cycle().take(400) {
            echo(stream);
            datagrams.echo();
        }
        // Free the only local port, which `ping` needs.
        drop(flows);

        // Detach container 2 from the first network. The container with the same address on the
        // second network stays reachable.
        two.plane.detach(nets[0].id(), nets[0].endpoint(2)).await.unwrap();
        let [v4, v6] = nets[0].ips(2);
        assert!(probe(&sandboxes[0], v4).is_err());
        assert!(probe(&sandboxes[0], v6).is_err());
        ping(&sandboxes[2], v4).unwrap();
        ping(&sandboxes[2], v6).unwrap();
    });
}

#[test]
fn networks_are_isolated_over_ipv4() {
    sandboxes_reach_each_other(Underlay::V4);
}

#[test]
fn networks_are_isolated_over_ipv6() {
    sandboxes_reach_each_other(Underlay::V6);
}

#[test]
fn moved_address_updates_neighbour_caches() {
    in_lab(async |lab| {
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
        let knows = async |mac: MacAddr| {
            eventually(&format!("container 1 has a neighbour entry with {mac}"), async || {
                let entries = run(&sandboxes[0], "ip neigh show dev eth0");
                let found = net.ips(2).map(|ip| {
                    let entry = format!("{ip} lladdr {mac} ");
                    entries.lines().any(|line| line.starts_with(&entry))
                });
                if found == [true; 2] { Ok(()) } else { Err(entries) }
            })
            .await;
        };
        for ip in net.ips(2) {
            ping(&sandboxes[0], ip).unwrap();
        }
        knows(net.mac(2)).await;

        // A remote container with another MAC takes over the addresses.
        let other = "02:00:00:00:00:99".parse().unwrap();
        one.desire_network(net.id(), |network| {
            let endpoint = network.remotes.remove(&net.mac(2)).unwrap();
            network.remotes.insert(other, endpoint);
        });
        knows(other).await;
        // The addresses become unused, and then become VIPs.
        one.desire_network(net.id(), |network| network.remotes.clear());
        one.settled(net.id()).await;
        one.desire_network(net.id(), |network| network.vips = net.ips(2).into());
        knows(MacAddr::for_gateway(net.id())).await;
    });
}

#[test]
fn ipv4_network_allows_mtu_below_1280() {
    in_lab(async |lab| {
        let wire = lab.wire();
        let one = lab.host(1, &wire);
        let mut net = Net::new(1, &[(1, 1)]);
        net.internal = false;
        one.carry(&net, Underlay::V4);
        let narrow = |mtu| {
            one.desire_network(net.id(), move |network| {
                network.mtu = mtu;
                network.gateways.retain(|prefix| prefix.ip.is_ipv4());
                network.uplink.as_mut().unwrap().v6 = None;
            });
        };
        narrow(600);
        let sandbox = lab.namespace("sandbox");
        let mut spec = net.spec(1, &sandbox);
        spec.addresses.retain(|prefix| prefix.ip.is_ipv4());
        spec.gateways.retain(|ip| ip.is_ipv4());
        one.attach(spec).await;
        for mtu in [600, 1400, 1250] {
            narrow(mtu);
            one.settled(net.id()).await;
            eventually("the sandbox has the new MTU", async || {
                let link = run(&sandbox, "ip link show eth0");
                if link.contains(&format!("mtu {mtu} ")) { Ok(()) } else { Err(link) }
            })
            .await;
            ping(&sandbox, "10.1.0.254".parse().unwrap()).unwrap();
        }
    });
}
