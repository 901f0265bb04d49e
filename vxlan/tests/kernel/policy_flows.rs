//! Tests of audit policies and flow recording.

use std::time::Duration;

use weft_vxlan::{Connection, Flows, NetworkPolicy, Verdict};

use crate::{
    lab::{Host, Net, eventually, in_lab, ping, run},
    policy::{Scene, scene, tcp},
    traffic::{Udp, connect, echo, is_blocked},
};

/// Returns the policy that lets `far` reach TCP port 80 of `server`, and audits its port 81.
fn policy(net: &Net) -> NetworkPolicy {
    let mut policy = NetworkPolicy { record: true, ..net.denying(&[1], 2, Some(80)) };
    for allowed in &policy.allowed {
        policy.allowed_by.insert(*allowed, "allow-1".parse().unwrap());
        policy.audited.insert(Connection { port: tcp(81), ..*allowed }, "audit-1".parse().unwrap());
    }
    let verdicts = [("allow-1", Verdict::Allowed), ("audit-1", Verdict::Audited)];
    policy.verdicts = verdicts.map(|(name, verdict)| (name.parse().unwrap(), verdict)).into();
    policy
}

/// Returns one line for each flow that `host` has recorded.
async fn recorded(host: &Host, net: &Net) -> Vec<String> {
    let Flows { mut flows, unrecorded } = host.plane.flows(net.id(), false).await.unwrap().recorded;
    assert_eq!(unrecorded, 0);
    assert!(flows.iter().all(|flow| !flow.egress && flow.idle < Duration::from_mins(10)));
    flows.sort();
    let lines = flows.iter().map(|it| {
        let (verdict, policy) =
            (it.verdict.as_str(), it.policy.as_ref().map_or("-", |it| it.as_str()));
        let (protocol, port) = (it.protocol, it.port.unwrap_or_default());
        format!("{} {} {protocol}/{port} {verdict} {policy} {}", it.from, it.to, it.count)
    });
    lines.collect()
}

#[test]
fn attempts_are_recorded_once_with_verdict_and_policy() {
    in_lab(async |lab| {
        let Scene { wire: _wire, one, two, net, far, server, near } = scene(lab).await;
        assert!(recorded(&two, &net).await.is_empty());
        one.enforce(&net, NetworkPolicy { record: true, ..NetworkPolicy::default() }).await;
        two.enforce(&net, policy(&net)).await;
        for (ip, neighbour) in net.ips(2).into_iter().zip(net.ips(3)) {
            for port in [80, 80, 81] {
                echo(&connect(&far, ip, port));
            }
            assert!(Udp::between(&far, 4000, (ip, 53).into()).is_blocked());
            let flow = Udp::between(&server, 4000, (neighbour, 53).into());
            (0..3).for_each(|_| flow.echo());
            ping(&near, ip).unwrap();
        }
        let expected = [
            "10.1.0.1 10.1.0.2 6/80 allowed allow-1 2",
            "10.1.0.1 10.1.0.2 6/81 audited audit-1 1",
            "10.1.0.1 10.1.0.2 17/53 denied deny-1 1",
            "10.1.0.2 10.1.0.3 17/53 allowed - 1",
            "10.1.0.3 10.1.0.2 1/0 allowed - 1",
            "fd00:1::1 fd00:1::2 6/80 allowed allow-1 2",
            "fd00:1::1 fd00:1::2 6/81 audited audit-1 1",
            "fd00:1::1 fd00:1::2 17/53 denied deny-1 1",
            "fd00:1::2 fd00:1::3 17/53 allowed - 1",
            "fd00:1::3 fd00:1::2 58/0 allowed - 1",
        ];
        assert_eq!(recorded(&two, &net).await, expected);
        assert!(recorded(&one, &net).await.is_empty());

        // Records survive a restart that reloads the rules.
        let two = two.restart_with(net.id(), |it| it.forwarders = [net.mac(3)].into()).await;
        two.settled(net.id()).await;
        assert_eq!(recorded(&two, &net).await, expected);

        two.enforce(&net, NetworkPolicy { record: false, ..policy(&net) }).await;
        echo(&connect(&far, net.ips(2)[0], 81));
        assert!(recorded(&two, &net).await.is_empty());
        assert_eq!(two.plane.denied(net.id()).await.unwrap()[&"audit-1".parse().unwrap()], 3);
    });
}

#[test]
fn full_sets_change_no_verdict() {
    in_lab(async |lab| {
        let Scene { wire: _wire, one: _one, two, net, far, server, near } = scene(lab).await;
        two.enforce(&net, policy(&net)).await;
        let [ip, _] = net.ips(2);
        let flows = async || two.plane.flows(net.id(), false).await.unwrap().recorded;
        let fill = async |from, verdict| {
            let (socket, lost) = (Udp::to(from, ip), flows().await.unrecorded);
            eventually("the set overflows", async || {
                for port in 1000..1100 + Flows::CAPACITY as u16 {
                    socket.0.send_to(&[7], (ip, port)).unwrap();
                }
                let Flows { flows, unrecorded } = flows().await;
                let count = flows.iter().filter(|flow| flow.verdict == verdict).count();
                let is_full = count == Flows::CAPACITY as usize && unrecorded > lost;
                if is_full { Ok(()) } else { Err(format!("{count} flows, {unrecorded} lost")) }
            })
            .await;
        };
        // Allowed flows leave room for denied ones.
        fill(&near, Verdict::Allowed).await;
        fill(&far, Verdict::Denied).await;
        let lost = flows().await.unrecorded;
        echo(&connect(&far, ip, 80));
        echo(&connect(&far, ip, 81));
        assert!(is_blocked(&far, (ip, 82)));
        assert_eq!(flows().await.unrecorded, lost + 3);

        // A protected container still gets replies after a neighbour has filled the UDP flow set.
        let socket = Udp::to(&near, ip);
        for port in 1..=u16::MAX {
            socket.0.send_to(&[7], (ip, port)).unwrap();
        }
        let inside = two.network_namespace(net.id());
        let add = "nft add element bridge weft udp4 '{ 10.1.0.9 . 10.1.0.9 . 1 . 1 }' || echo full";
        assert!(run(&inside, add).contains("full"));
        Udp::to(&server, net.ips(1)[0]).echo();
        assert!(Udp::to(&far, ip).is_blocked());
    });
}
