use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use weft_model::Suite;
use weft_tunnel::{
    key::{Content, HEADER, Header, Limits, META, Meta, OVERHEAD, QueueId, Role, Root, TAG},
    path::{Probe, Relayed, Reply},
};

/// Checks that unauthenticated, modified and replayed packets are rejected, and that the control
/// message decoders never panic.
///
/// The first four bytes select the offset and bit mask of a modification, and the cipher suite. The
/// remaining bytes serve both as a raw packet and as the body of a sealed packet.
pub fn packets(data: &[u8]) {
    let Some((&[high, low, mask, suite], body)) = data.split_first_chunk() else { return };
    let suite = Suite::ALL[usize::from(suite) % Suite::ALL.len()];
    let now = Instant::now();
    let root = |role| Arc::new(Root::new(&[7; 32], role, now + Duration::from_hours(1)));
    let queue = QueueId::CONTROL;
    let mut opener =
        root(Role::Acceptor).opener(queue, &Suite::ALL).expect("the opener is not in use");

    let _ = Header::decode(body);
    assert!(
        opener.open(now, &mut body.to_vec()).is_err(),
        "an unauthenticated packet was accepted"
    );

    let mut sealer = root(Role::Dialler)
        .sealer(queue, suite, Limits::default())
        .expect("the sealer is not in use");
    let mut packet = vec![0; OVERHEAD + body.len()];
    let room =
        packet[HEADER..].first_chunk_mut::<META>().expect("the packet has space for its metadata");
    Meta::control(Content::Probe).encode(room);
    let end = packet.len() - TAG;
    packet[HEADER + META..end].copy_from_slice(body);
    sealer.seal(now, &mut packet).expect("a new key can seal a packet");

    if mask != 0 {
        let mut changed = packet.clone();
        let at = usize::from(u16::from_be_bytes([high, low])) % changed.len();
        changed[at] ^= mask;
        assert!(
            opener.open(now, &mut changed).is_err(),
            "packet accepted with byte {at} XORed with {mask:#04x}"
        );
        let mut cut = packet.clone();
        cut.truncate(at);
        assert!(
            opener.open(now, &mut cut).is_err(),
            "packet accepted after truncation to {at} bytes"
        );
    }
    let mut replayed = packet.clone();
    assert!(opener.open(now, &mut packet).is_ok(), "an authentic packet was rejected");
    assert!(opener.open(now, &mut replayed).is_err(), "a replayed packet was accepted");

    let _ = Probe::decode(body);
    let _ = Reply::decode(body);
    if let Ok((meta, rest)) = Meta::decode(body) {
        let _ = Relayed::decode(&meta, rest);
        if let Some(source) = rest.first_chunk::<16>() {
            let _ = Relayed::forward((*source).into(), &mut body.to_vec());
        }
    }
}
