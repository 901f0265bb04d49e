use std::{
    net::{Ipv4Addr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use weft_model::Suite;
use weft_test_support::wait::eventually;
use weft_tunnel::{DropReason, Forwarding, Offload, OffloadState, OffloadStatus, OffloadSwitches};

use crate::{
    lab::{Host, Lab, Options, Underlay, forwarding, inner_v4, inner_v6, network, node},
    namespace::Namespace,
    stream,
};

/// Datagram sizes near the header, segment and fragment boundaries.
const SIZES: [usize; 12] = [1, 17, 63, 64, 100, 1300, 1370, 1371, 1472, 4000, 20_000, 60_000];

fn assert_traffic_crosses(options: Options) {
    let lab = Lab::new(options);
    let [one, two] = [lab.host(1), lab.host(2)];
    one.reaches(2);
    for address in [inner_v4(2), inner_v6(2)] {
        for bytes in [0, 56, 1300] {
            one.container.assert_pings(&address, bytes);
        }
        stream::tcp(&one.container, &two.container, &address, 4 << 20);
        stream::udp(&one.container, &two.container, &address, &SIZES);
    }
    stream::tcp(&two.container, &one.container, &inner_v4(1), 4 << 20);

    let counters = one.counters();
    assert!(counters.networks[&network()].sealed_bytes > 8 << 20, "{counters:#?}");
    assert!(counters.networks[&network()].opened_bytes > 4 << 20, "{counters:#?}");
    for host in lab.hosts.into_values() {
        host.stop();
    }
}

#[test]
fn traffic_crosses_ipv4_underlay() {
    assert_traffic_crosses(Options::default());
}

#[test]
fn traffic_crosses_ipv6_underlay() {
    assert_traffic_crosses(Options { underlay: Underlay::V6, ..Options::default() });
}

#[test]
fn traffic_crosses_one_and_four_queues() {
    assert_traffic_crosses(Options { queues: 1, ..Options::default() });
    assert_traffic_crosses(Options { queues: 4, ..Options::default() });
}

#[test]
fn traffic_crosses_with_all_offloads_off() {
    assert_traffic_crosses(Options { offloads: OffloadSwitches::ALL_OFF, ..Options::default() });
}

#[test]
fn traffic_crosses_with_each_offload_off() {
    for off in Offload::ALL {
        let mut offloads = OffloadSwitches::ALL_ON;
        match off {
            Offload::TapTso => offloads.tap_tso = false,
            Offload::TapUso => offloads.tap_uso = false,
            Offload::UdpSegment => offloads.udp_segment = false,
            Offload::UdpGro => offloads.udp_gro = false,
        }
        assert_traffic_crosses(Options { offloads, ..Options::default() });
    }
}

#[test]
fn offloads_follow_switches() {
    for switches in [OffloadSwitches::ALL_ON, OffloadSwitches::ALL_OFF] {
        let lab = Lab::new(Options { offloads: switches, ..Options::default() });
        let [one, two] = [lab.host(1), lab.host(2)];
        stream::tcp(&one.container, &two.container, &inner_v4(2), 8 << 20);

        for (host, offload) in [
            (one, Offload::TapTso),
            (one, Offload::UdpSegment),
            (two, Offload::UdpGro),
            (two, Offload::TapTso),
        ] {
            // Wait for this offload's own counter, because the status is published periodically.
            eventually(Duration::from_mins(1), "the offload matches its switch", || {
                let status = offload_status(host, offload);
                let matches_switch = if switches.allows(offload) {
                    status.state.is_on() && status.used > 0
                } else {
                    status.state == OffloadState::Off && status.used == 0
                };
                matches_switch.ok_or(format!("{status:?}"))
            })
            .unwrap();
        }
    }
}

#[test]
fn transfer_survives_a_card_that_loses_batches() {
    let lab = Lab::new(Options::default());
    let [one, two] = [lab.host(1), lab.host(2)];
    one.reaches(2);
    // A batch crosses a veth pair whole, so only a batch exceeds the MTU.
    lab.switch.nft(
        "table netdev card {\n chain out {\n type filter hook ingress device p1 priority 0\n \
         udp length > 1500 drop\n }\n }",
    );

    let state = |host| offload_status(host, Offload::UdpSegment).state;
    eventually(Duration::from_mins(1), "host 1 stops sending batches", || {
        one.reaches(2);
        matches!(state(one), OffloadState::FellBack(_)).ok_or("it still sends them")
    })
    .unwrap();

    stream::tcp(&one.container, &two.container, &inner_v4(2), 4 << 20);
    assert_eq!(state(two), OffloadState::On);
}

fn offload_status(host: &Host, offload: Offload) -> OffloadStatus {
    let offloads = host.tunnel.status().borrow().offloads.clone();
    offloads.into_iter().find(|status| status.offload == offload).unwrap()
}

#[test]
fn recreated_tap_resumes_traffic() {
    let lab = Lab::new(Options::default());
    let [one, two] = [lab.host(1), lab.host(2)];
    one.reaches(2);
    let broken = one.tunnel.broken();
    assert!(broken.borrow().is_empty());

    one.network.ip("link del tap0");
    let reported = eventually(Duration::from_mins(1), "the TAP is broken", || {
        broken.borrow().contains(&network()).ok_or("not reported")
    });
    assert!(reported.is_ok(), "the deleted TAP was not reported as broken");

    one.carry(2);
    assert!(broken.borrow().is_empty());
    one.reaches(2);
    stream::tcp(&two.container, &one.container, &inner_v4(1), 4 << 20);
}

#[test]
fn reopening_tap_keeps_device() {
    let lab = Lab::new(Options::default());
    let first = lab.host(1);
    let before = index(&first.network);
    first.carry(2);
    first.carry(2);
    assert_eq!(index(&first.network), before, "the TAP was recreated");
    first.reaches(2);
}

#[test]
fn dropped_network_stops_traffic() {
    let lab = Lab::new(Options::default());
    let one = lab.host(1);
    one.reaches(2);
    one.tunnel.drop_network(network());
    assert!(!one.container.pings(&inner_v4(2), 56));
    one.carry(2);
    one.reaches(2);
}

#[test]
fn multicast_reaches_only_flood_list() {
    let lab = Lab::new(Options { hosts: 3, ..Options::default() });
    let forwarding = |flood: &[u8]| {
        let flood = flood.iter().map(|number| node(*number)).collect();
        Arc::new(Forwarding { flood, ..forwarding(1, 3) })
    };
    assert!(lab.host(1).tunnel.forward(forwarding(&[2])));
    let receivers = [2, 3].map(|number| {
        lab.host(number).container.run(|| {
            let socket = UdpSocket::bind("239.1.1.1:4242").unwrap();
            let own = inner_v4(number).parse().unwrap();
            socket.join_multicast_v4(&Ipv4Addr::new(239, 1, 1, 1), &own).unwrap();
            socket.set_nonblocking(true).unwrap();
            socket
        })
    });
    let sender = lab.host(1).container.run(|| {
        let socket = UdpSocket::bind((inner_v4(1), 0)).unwrap();
        socket.set_multicast_ttl_v4(2).unwrap();
        socket
    });
    let received = |receiver: &UdpSocket| receiver.recv(&mut [0; 100]).is_ok().then_some(());
    let receives = |receiver: &UdpSocket| {
        let delivered = eventually(Duration::from_mins(1), "the multicast arrives", || {
            lab.host(1)
                .container
                .run(|| sender.send_to(b"all", "239.1.1.1:4242"))
                .or(Err("not sent"))?;
            received(receiver).ok_or("not received")
        });
        delivered.is_ok()
    };
    assert!(receives(&receivers[0]));
    assert!(received(&receivers[1]).is_none());
    assert!(lab.host(1).tunnel.forward(forwarding(&[3])));
    assert!(receives(&receivers[1]));

    assert!(lab.host(1).tunnel.forward(forwarding(&[])));
    let before = lab.host(1).counters().total.dropped(DropReason::Unanswerable);
    sender.send_to(b"all", "239.1.1.1:4242").unwrap();
    lab.host(1).until_counted(|c| c.total.dropped(DropReason::Unanswerable) > before);
}

#[test]
fn unknown_neighbour_request_stays_local() {
    let lab = Lab::new(Options::default());
    let before = lab.host(1).counters().networks[&network()].clone();
    assert!(!lab.host(1).container.pings("10.77.0.99", 56));
    assert!(!lab.host(1).container.pings("fd77::99", 56));
    let after = lab.host(1).counters().networks[&network()].clone();
    assert_eq!(after.sealed_packets, before.sealed_packets);
    assert!(
        after.dropped(DropReason::Unanswerable) >= before.dropped(DropReason::Unanswerable) + 2
    );
}

fn index(network: &Namespace) -> String {
    let shown = network.command("ip", "-o link show tap0");
    let text = String::from_utf8(shown.stdout).unwrap();
    text.split(':').next().unwrap().to_owned()
}

#[test]
fn session_uses_preferred_suite() {
    let lab = Lab::new(Options::default());
    let status = lab.host(1).status(2).unwrap();
    assert_eq!(status.suite, Some(Suite::Aes128Gcm));
    assert_eq!(status.path_mtu, Some(1500));
}
