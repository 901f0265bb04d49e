//! The probe traffic of one node with many peers, all of which reply at once.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use weft_model::NodeId;

use super::super::{Action, Config, PathTable, PeerRecord, SMALL};

fn node(number: u16) -> NodeId {
    let mut bytes = [1; 16];
    bytes[..2].copy_from_slice(&number.to_be_bytes());
    NodeId::from(bytes)
}

const SECONDS: u64 = 400;

/// Returns a table whose peers all share an encrypted network with it, and its start time.
fn table(peers: u16) -> (PathTable, Instant) {
    let ip = |number: u16| IpAddr::V4((0x0a00_0001 + u32::from(number)).into());
    let config =
        Config { own: node(0), underlay: ip(0), underlay_mtu: 1500, sockets: 2, relay: true };
    let record = |number| {
        let address = SocketAddr::new(ip(number), 6791);
        (
            node(number),
            PeerRecord { address, public: [None; 2], queues: 2, relay: true, busy: true },
        )
    };
    let (mut table, start) = (PathTable::new(config), Instant::now());
    table.set_peers(start, &(1..=peers).map(record).collect());
    (table, start)
}

/// Returns the destination and size of the probes sent in [`SECONDS`], after a warm-up. Frames flow
/// to the peer `active`.
fn probes(peers: u16, active: Option<NodeId>) -> Vec<(NodeId, u16)> {
    let ((mut table, start), mut sent) = (table(peers), Vec::new());
    for tenths in 0..100 + 10 * SECONDS as u32 {
        let now = start + Duration::from_millis(100) * tenths;
        active.into_iter().for_each(|peer| table.used(now, peer));
        table.tick(now);
        for action in table.actions() {
            let Action::Probe { peer, id, size, .. } = action else { continue };
            table.replied(now, peer, id);
            sent.extend((tenths >= 100).then_some((peer, size)));
        }
    }
    sent
}

#[test]
fn idle_probes_stay_within_budget() {
    for (peers, budget) in [(5, 1100), (24, 1100), (99, 2600), (499, 4400)] {
        let sent = probes(peers, None);
        // Each probe has a small reply, and each packet has 42 bytes of underlay headers.
        let bytes = sent.iter().map(|(_, size)| u64::from(size + SMALL + 2 * 42));
        let rate = bytes.sum::<u64>() / SECONDS;
        assert!(rate <= budget, "{peers} peers: {rate} bytes per second");
        let to_last = sent.iter().filter(|(peer, _)| *peer == node(peers)).count() as u64;
        assert!(to_last >= SECONDS / (u64::from(peers) / 10).max(20), "{peers} peers: {to_last}");
    }
}

#[test]
fn first_frame_triggers_both_probes() {
    let (mut table, start) = table(99);
    let answer = |table: &mut PathTable, now| {
        table.tick(now);
        let probes = table.actions().into_iter().filter_map(|action| match action {
            Action::Probe { peer, id, size, .. } => Some((peer, id, size)),
            Action::Route { .. } | Action::ProbeBatch { .. } | Action::StopBatching { .. } => None,
        });
        probes.filter(|&(peer, id, _)| table.replied(now, peer, id)).collect::<Vec<_>>()
    };
    while !answer(&mut table, start).is_empty() {}
    let now = start + Duration::from_secs(10);
    assert_eq!(answer(&mut table, now), []);
    table.used(now, node(7));
    let sent: BTreeSet<_> = answer(&mut table, now).iter().map(|it| (it.0, it.2)).collect();
    assert_eq!(sent, [(node(7), SMALL), (node(7), 1472)].into());
}

#[test]
fn active_peer_keeps_its_interval_among_1000() {
    let count = |peers| {
        probes(peers, Some(node(1))).into_iter().filter(|(peer, _)| *peer == node(1)).count()
    };
    assert_eq!(count(1000), count(1));
}
