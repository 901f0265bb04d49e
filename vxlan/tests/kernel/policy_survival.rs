//! Tests that policies affect new flows only.

use weft_vxlan::NetworkPolicy;

use crate::{
    lab::{Underlay, in_lab, run},
    policy::{Scene, rules, scene},
    traffic::{Udp, connect, echo, is_blocked},
};

#[test]
fn flows_survive_first_policy_reload_and_restart() {
    in_lab(async |lab| {
        let Scene { wire: _wire, one: _one, two, net, far, server, near } = scene(lab).await;
        let clients = [(&far, 1), (&near, 3)];
        let (mut streams, mut flows, mut one_way) = (Vec::new(), Vec::new(), Vec::new());
        for ((from, n), family) in clients.into_iter().flat_map(|it| [(it, 0), (it, 1)]) {
            let (own, ip) = (net.ips(n)[family], net.ips(2)[family]);
            streams.push(connect(from, ip, 80));
            flows.extend([Udp::to(from, ip), Udp::to(&server, own)]);
            let port = 5000 + 2 * u16::from(n) + family as u16;
            let end = |namespace, peer| Udp::between(namespace, port, (peer, port).into());
            one_way.push([end(from, ip), end(&server, own)]);
        }
        // No datagram is sent between the checks, and none is sent twice.
        let check = || {
            streams.iter().for_each(echo);
            flows.iter().for_each(Udp::echo);
            for [sender, receiver] in &one_way {
                sender.send();
                receiver.receive();
            }
        };
        let check_denied = || {
            check();
            for ip in net.ips(2) {
                assert!(Udp::to(&far, ip).is_blocked() && is_blocked(&near, (ip, 80)), "{ip}");
            }
        };
        check();
        let policy = net.denying(&[1, 3], 2, None);
        two.enforce(&net, policy.clone()).await;
        check_denied();

        let before = rules(&two, &net);
        let recording = NetworkPolicy { record: true, ..policy };
        let two = two.restart_with(net.id(), |network| network.policy = recording).await;
        two.settled(net.id()).await;
        assert_ne!(rules(&two, &net), before);
        check_denied();

        // A repair reloads the rules too.
        let inside = two.network_namespace(net.id());
        run(
            &inside,
            "nft add chain bridge weft stray; nft add set bridge weft stray '{ type mark; }'",
        );
        two.enforce(&net, net.denying(&[1, 3], 2, None)).await;
        assert_eq!(rules(&two, &net).len(), before.len());
        assert!(!run(&inside, "nft list table bridge weft").contains("stray"));
        check_denied();
    });
}

#[test]
fn busy_flow_opens_no_other_through_flow_cache() {
    in_lab(async |lab| {
        let Scene { wire: _wire, one: _one, two, net, near, .. } = scene(lab).await;
        assert_eq!(two.plane.status().borrow().networks[&net.id()].flow_cache_off, None);
        let busy = net.ips(2).map(|ip| Udp::to(&near, ip));
        let burst = || (0..200).for_each(|_| busy.iter().for_each(Udp::echo));
        burst();
        two.enforce(&net, net.denying(&[3], 2, None)).await;
        for ip in net.ips(2) {
            let denied = Udp::to(&near, ip);
            for _ in 0..100 {
                denied.send();
                busy.iter().for_each(Udp::echo);
            }
            assert!(denied.is_blocked(), "{ip}");
        }
        burst();
        assert_eq!(two.plane.denied(net.id()).await.unwrap().into_values().sum::<u64>(), 202);
    });
}

#[test]
fn next_owner_of_address_inherits_no_flows() {
    in_lab(async |lab| {
        let Scene { wire: _wire, one: _one, two, net, far, near, .. } = scene(lab).await;
        let policy = net.denying(&[1, 3], 2, None);
        let flows = [&far, &near].map(|from| net.ips(2).map(|ip| Udp::to(from, ip)));
        let check = |flows: &[[Udp; 2]]| flows.as_flattened().iter().for_each(Udp::echo);
        check(&flows);
        two.enforce(&net, policy.clone()).await;
        check(&flows);
        let remotes = net.on(2, Underlay::V4).remotes;
        for remotes in [Default::default(), remotes] {
            two.desire_network(net.id(), |network| network.remotes = remotes);
            two.enforce(&net, policy.clone()).await;
        }
        assert!(flows[0].iter().all(Udp::is_blocked));
        check(&flows[1..]);
    });
}

#[test]
fn redefined_dynamic_set_is_replaced() {
    in_lab(async |lab| {
        let Scene { wire: _wire, one: _one, two, net, near, .. } = scene(lab).await;
        let inside = two.network_namespace(net.id());
        run(&inside, "nft add set bridge weft hits '{ type ipv6_addr; }'");
        two.enforce(&net, net.denying(&[3], 2, Some(80))).await;
        let [ip, _] = net.ips(2);
        connect(&near, ip, 80);
        assert!(is_blocked(&near, (ip, 81)));
    });
}
