//! The probe traffic of one node with many peers, all of which reply at once.

use std::{
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use weft_model::NodeId;

use super::super::{Action, Config, PathTable, PeerRecord};

fn node(number: u16) -> NodeId {
    let mut bytes = [1; 16];
    bytes[..2].copy_from_slice(&number.to_be_bytes());
    NodeId::from(bytes)
}

/// Returns the destination and size of the probes sent in 300 s, after a warm-up. Frames flow to
/// the peer `active`.
fn probes(peers: u16, active: Option<NodeId>) -> Vec<(NodeId, u16)> {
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
    let (mut table, start, mut sent) = (PathTable::new(config), Instant::now(), Vec::new());
    table.set_peers(start, &(1..=peers).map(record).collect());
    for tenths in 0..3100 {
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
fn idle_probe_traffic_does_not_grow_with_peers() {
    let bytes = |sent: &[(NodeId, u16)]| sent.iter().map(|(_, size)| u64::from(*size)).sum::<u64>();
    let (few, many) = (probes(100, None), probes(1000, None));
    assert!(many.len() < 2 * few.len(), "{} and {} probes", few.len(), many.len());
    assert!(bytes(&many) < 2 * bytes(&few), "{} and {} bytes", bytes(&few), bytes(&many));
    assert!(many.iter().any(|(peer, _)| *peer == node(1000)));
}

#[test]
fn active_peer_keeps_its_interval_among_1000() {
    let count = |peers| {
        probes(peers, Some(node(1))).into_iter().filter(|(peer, _)| *peer == node(1)).count()
    };
    assert_eq!(count(1000), count(1));
}
