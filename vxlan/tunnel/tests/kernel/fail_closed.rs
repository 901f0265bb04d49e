use std::{net::UdpSocket, sync::Arc, time::Duration};

use weft_test_support::wait::eventually;
use weft_tunnel::{DropReason, Forwarding, PathStatus};

use crate::{
    capture::Capture,
    lab::{Host, Lab, Options, Underlay, forwarding, inner_v4, inner_v6, mac, network, node},
    namespace::Namespace,
    stream,
};

const MARKER: &[u8] = b"a marker that must not be seen in clear";

fn send_marker(lab: &Lab, times: usize) {
    lab.host(1).container.run(|| {
        for address in [inner_v4(2), inner_v6(2)] {
            let socket = UdpSocket::bind("[::]:0").unwrap();
            let mapped = match address.parse().unwrap() {
                std::net::IpAddr::V4(v4) => v4.to_ipv6_mapped(),
                std::net::IpAddr::V6(v6) => v6,
            };
            for _ in 0..times {
                // The send may fail without a neighbour entry, in which case nothing leaks either.
                let _ = socket.send_to(MARKER, (mapped, 4242));
            }
        }
    });
}

fn contains(frame: &[u8], needle: &[u8]) -> bool {
    frame.windows(needle.len()).any(|window| window == needle)
}

#[test]
fn no_session_leaks_nothing() {
    let lab = Lab::without_sessions(Options::default());
    let capture = Capture::of(&lab.host(1).namespace);
    send_marker(&lab, 100);
    lab.host(1).until_counted(|counters| counters.total.dropped(DropReason::NoKey) > 0);
    assert!(!lab.host(1).container.pings(&inner_v4(2), 56));

    for frame in capture.end() {
        let ours = crate::capture::udp_payload(&frame, crate::lab::PORT).is_some();
        assert!(!ours && !contains(&frame, MARKER), "{frame:02x?}");
    }
}

#[test]
fn peer_without_offer_reports_fault() {
    let mut lab = Lab::without_sessions(Options::default());
    lab.add_sessions();
    let mut members = (**lab.host(1).members.borrow()).clone();
    members.peers.get_mut(&node(2)).unwrap().offer = None;
    lab.host(1).members.send_replace(members.into());

    send_marker(&lab, 10);
    lab.host(1).until_counted(|counters| counters.total.dropped(DropReason::NoOffer) > 0);
    lab.host(1).until(2, |status| {
        let reported = status
            .fault
            .as_deref()
            .is_some_and(|fault| fault.contains("does not support encrypted networks"));
        reported && status.path == PathStatus::Down
    });
}

#[test]
fn underlay_shows_no_plaintext() {
    for underlay in [Underlay::V4, Underlay::V6] {
        let lab = Lab::new(Options { underlay, ..Options::default() });
        let [one, two] = [lab.host(1), lab.host(2)];
        let capture = Capture::of(&one.namespace);
        send_marker(&lab, 100);
        stream::udp(&one.container, &two.container, &inner_v6(2), &[1000; 20]);
        stream::tcp(&one.container, &two.container, &inner_v4(2), 1 << 20);
        one.reaches(2);

        let frames = capture.end();
        let sealed = frames.iter().filter(|frame| frame.len() > 100).count();
        assert!(sealed > 10, "only {sealed} encrypted packets were captured");
        let inner_v6 = "fd77::1".parse::<std::net::Ipv6Addr>().unwrap().octets();
        for needle in [
            MARKER,
            &[2, 0, 0, 0, 0, 1],
            &[2, 0, 0, 0, 0, 2],
            &[10, 77, 0, 1, 10, 77, 0, 2],
            &inner_v6,
        ] {
            for frame in &frames {
                assert!(!contains(frame, needle), "{needle:02x?} in {frame:02x?}");
            }
        }
    }
}

#[test]
fn network_number_collision_disables_both() {
    let lab = Lab::new(Options::default());
    let one = lab.host(1);
    one.reaches(2);
    let mut id = *network().as_bytes();
    id[15] ^= 1;
    let competing = Forwarding { network: id.into(), ..forwarding(1, 2) };
    let elsewhere = Namespace::new();
    let tap = elsewhere.run(|| one.tunnel.open_tap("tap0").unwrap());
    one.tunnel.carry(tap, Arc::new(competing.clone()));

    let status = one.tunnel.status();
    let refused = eventually(Duration::from_mins(1), "both networks have a fault", || {
        let networks = status.borrow().networks.clone();
        let faults = networks.values().filter(|network| network.fault.is_some()).count();
        (faults == 2).ok_or(faults)
    });
    assert!(refused.is_ok(), "{:#?}", status.borrow().networks);
    assert!(!one.container.pings(&inner_v4(2), 56));
    assert!(one.counters().total.dropped(DropReason::UnknownNetwork) > 0);

    one.tunnel.drop_network(competing.network);
    one.reaches(2);
}

#[test]
fn stolen_mac_receives_no_traffic() {
    let lab = Lab::new(Options { hosts: 3, ..Options::default() });
    let [one, two, three] = [lab.host(1), lab.host(2), lab.host(3)];
    one.reaches(2);
    one.reaches(3);
    // Host 3 claims container 2's MAC address, which container 1 still has in its neighbour cache.
    let mut claimed = forwarding(1, 3);
    claimed.remotes.insert(mac(2), claimed.remotes[&mac(3)].clone());
    assert!(one.tunnel.forward(Arc::new(claimed)));
    let opened = |host: &Host| host.counters().networks[&network()].opened_packets;
    let before = [two, three].map(opened);
    assert!(!one.container.pings(&inner_v4(2), 56));
    one.until_counted(|counters| counters.total.dropped(DropReason::UnknownDestination) > 0);
    assert_eq!([two, three].map(opened), before);
    one.reaches(3);
}
