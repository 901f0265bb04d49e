use weft_desired::{
    PROBE_MTU, PROBE_NETWORK, PlaneStatus, ProbedHost, probe_address, probe_mac, probe_vni,
};
use weft_vxlan::{
    Namespace, OverlayNetwork, Prefix, RemoteEndpoint, Transport, VxlanPath, VxlanPathState,
    namespace_name,
};

use crate::{
    lab::{Host, Lab, Net, Underlay, eventually, in_lab, node, run},
    traffic::{connect, echo, serve},
};

/// Configures `host` to probe the other host, as the agent does when they share an unencrypted
/// network.
fn probe(host: &Host, underlay: Underlay) {
    let other = 3 - host.n;
    let net = Net::new(1, &[(1, 1), (2, 2)]);
    host.carry(&net, underlay);
    let remote = RemoteEndpoint {
        node: node(other),
        vtep: underlay.vtep(other),
        ips: [probe_address(node(other)).into()].into(),
    };
    let probes = OverlayNetwork {
        id: PROBE_NETWORK,
        transport: Transport::Vxlan {
            vni: probe_vni(),
            local: underlay.vtep(host.n),
            port: 4789,
            dont_fragment: true,
        },
        mtu: PROBE_MTU,
        gateway_mac: probe_mac(node(host.n)),
        gateways: vec![Prefix { ip: probe_address(node(host.n)).into(), len: 64 }],
        remotes: [(probe_mac(node(other)), remote)].into(),
        flood: Default::default(),
        ports: Default::default(),
        uplink: None,
        ..net.on(host.n, underlay)
    };
    let probed = ProbedHost { vtep: underlay.vtep(other), port: 4789, interface_mtu: 1500 };
    host.desire(|desired| {
        desired.networks.insert(PROBE_NETWORK, probes.into());
        desired.probed.insert(node(other), probed);
    });
}

async fn shows(host: &Host, what: &str, wanted: impl Fn(&VxlanPath) -> bool) {
    eventually(&format!("host {} reports: {what}", host.n), async || {
        let paths = host.plane.paths().borrow().clone();
        match paths.get(&node(3 - host.n)) {
            Some(path) if wanted(path) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

async fn probing(lab: &Lab, underlay: Underlay) -> (Namespace, Host, Host) {
    let (wire, one, two) = lab.two_hosts();
    for host in [&one, &two] {
        probe(host, underlay);
    }
    for host in [&one, &two] {
        shows(host, "the path works", |path| {
            path.state == VxlanPathState::Works && path.rtt.is_some() && !path.narrow
        })
        .await;
    }
    (wire, one, two)
}

#[test]
fn narrow_hop_lowers_path_mtu() {
    in_lab(async |lab| {
        let (wire, one, _two) = probing(lab, Underlay::V6).await;
        run(&wire, "ip link set h2 mtu 1400");
        shows(&one, "the path MTU is below the link MTU", |path| path.narrow).await;
        shows(&one, "the path MTU is 1400", |path| path.path_mtu == 1400).await;
    });
}

#[test]
fn shortcut_avoids_a_path_that_needs_checksums() {
    in_lab(async |lab| {
        let (wire, one, two) = lab.two_hosts();
        let rule = "type filter hook forward priority 0; udp dport 4789 udp checksum 0 drop";
        run(&wire, &format!("nft 'table bridge picky {{ chain c {{ {rule}; }}; }}'"));
        let net = Net::new(1, &[(1, 1), (2, 2)]);
        let sandboxes = [1, 2].map(|n| lab.namespace(&format!("sandbox{n}")));
        for (host, sandbox) in [&one, &two].into_iter().zip(&sandboxes) {
            probe(host, Underlay::V4);
            host.attach(net.spec(host.n, sandbox)).await;
        }
        let reports = async |count| {
            eventually("both hosts report the state of the shortcut", async || {
                let found = [&one, &two].map(|host| host.plane.observed());
                let is_so =
                    |it: &PlaneStatus| it.checksummed.len() == count && it.path_faults.is_empty();
                if found.iter().all(is_so) { Ok(()) } else { Err(format!("{found:?}")) }
            })
            .await;
        };
        reports(1).await;
        serve(&sandboxes[1]);
        let stream = connect(&sandboxes[0], net.ips(2)[0], 80);
        (0..300).for_each(|_| echo(&stream));
        run(&wire, "nft delete table bridge picky");
        reports(0).await;
    });
}

#[test]
fn blocked_port_is_reported_with_direction() {
    in_lab(async |lab| {
        let (_wire, one, two) = probing(lab, Underlay::V4).await;
        run(&one.namespace, "nft add table inet fw");
        run(&one.namespace, "nft add chain inet fw in '{ type filter hook input priority 0; }'");
        run(&one.namespace, "nft add rule inet fw in udp dport 4789 drop");
        let of = |state| move |path: &VxlanPath| path.state == state;
        shows(&one, "inbound packets are lost", of(VxlanPathState::NotReceived)).await;
        shows(&two, "outbound packets are lost", of(VxlanPathState::NotDelivered)).await;
        run(&one.namespace, "nft delete table inet fw");
        shows(&two, "the path works again", of(VxlanPathState::Works)).await;

        // Probing stops when the last shared network is removed.
        one.desire(|desired| {
            desired.networks.remove(&PROBE_NETWORK);
            desired.probed.clear();
        });
        eventually("the probe network is deleted", async || {
            let path = one.runtime_dir.join(namespace_name(PROBE_NETWORK));
            let known = one.plane.paths().borrow().len();
            if path.exists() || known > 0 { Err(format!("{known}")) } else { Ok(()) }
        })
        .await;
    });
}
