use std::assert_matches;

use proptest::prelude::*;

use super::*;

proptest! {
    #[test]
    fn arbitrary_message_does_not_panic(message in prop::collection::vec(any::<u8>(), 0..300), kind in 0u8..32) {
        let _ = Sync::decode(&message);
        let _ = Sync::decode(&[&header(kind)[..], &message].concat());
    }

    #[test]
    fn arbitrary_delta_does_not_panic(operations in prop::collection::vec(0u8..5, 0..300)) {
        let _ = Sync::decode(&ack(&[&operations]));
    }

    #[test]
    fn sync_message_round_trips(
        versions in prop::collection::btree_set(1u64..1000, 0..40), text in ".*", v6 in any::<bool>(),
        groups in any::<u32>().prop_map(Groups),
    ) {
        let ip = if v6 { "2001:db8::7" } else { "192.0.2.7" }.parse().unwrap();
        let incarnation =
            Incarnation { node: NodeId::from([0xa7; 16]), number: 7, address: SocketAddr::new(ip, 6790) };
        let value = |&version| Value {
            key: "node".into(), text: text.as_str().into(), version, tombstone: version % 2 == 0,
        };
        let delta = || vec![NodeDelta {
            incarnation, dropped_to: 1, from: 2, to: 1000, values: versions.iter().map(value).collect(),
        }];
        let digest = || vec![Summary { incarnation, heartbeat: 3, dropped_to: 2, version: 9 }];
        for message in [
            Sync::Syn { groups, cluster: text.clone(), digest: digest() },
            Sync::SynAck { groups, digest: digest(), delta: delta() },
            Sync::DigestHash(DigestHash::of(&digest(), 7)),
            Sync::Ack { delta: delta() },
            Sync::BadCluster,
        ] {
            prop_assert_eq!(Sync::decode(&message.encode()).unwrap(), message);
        }
    }
}

#[test]
fn non_ascii_key_is_rejected() {
    let operations = [node(), value("é", 1)].concat();
    assert_matches!(Sync::decode(&ack(&[&operations])), Err(SyncError::Key(_)));
}

#[test]
fn huge_or_unordered_version_is_rejected() {
    for operations in [
        [node(), value("a", u64::MAX)].concat(),
        [node(), value("a", 9), value("b", 9)].concat(),
        [node(), value("a", 9), [&[LAST_VERSION][..], &8u64.to_le_bytes()].concat()].concat(),
    ] {
        assert_matches!(Sync::decode(&ack(&[&operations])), Err(SyncError::Version(_)));
    }
}

#[test]
fn delta_decompression_bomb_is_rejected() {
    let zeros = zstd::bulk::compress(&[0; 65_000], 1).unwrap();
    let mut message = header(ACK).to_vec();
    for _ in 0..1000 {
        message.push(COMPRESSED);
        message.extend(u16::try_from(zeros.len()).unwrap().to_le_bytes());
        message.extend(&zeros);
    }
    message.push(END);
    assert!(message.len() < 128 << 10);
    assert_matches!(Sync::decode(&message), Err(SyncError::TooLong));
}

#[test]
fn invalid_node_id_is_skipped() {
    let unknown = [&[NODE, 1, 0, b'x'], &[0; 8][..], &[4, 10, 0, 0, 1, 0, 0], &[0; 16]].concat();
    let operations = [unknown, value("a", 3), node(), value("b", 1)].concat();
    let Ok(Sync::Ack { delta }) = Sync::decode(&ack(&[&operations])) else { panic!() };
    assert_eq!(delta.len(), 1);
    assert_eq!(&*delta[0].values[0].key, "b");
}

fn header(kind: u8) -> [u8; 4] {
    let [low, high] = MAGIC.to_le_bytes();
    [low, high, PROTOCOL, kind]
}

fn ack(blocks: &[&[u8]]) -> Vec<u8> {
    let mut message = header(ACK).to_vec();
    for block in blocks {
        message.push(PLAIN);
        message.extend(u16::try_from(block.len()).unwrap().to_le_bytes());
        message.extend(*block);
    }
    message.push(END);
    message
}

fn node() -> Vec<u8> {
    let mut operation = Writer(vec![NODE]);
    let address = ([10, 0, 0, 1], 6790).into();
    operation.incarnation(&Incarnation { node: NodeId::from([1; 16]), number: 1, address });
    operation.0.extend([0; 16]);
    operation.0
}

fn value(key: &str, version: u64) -> Vec<u8> {
    let mut operation = Writer(vec![VALUE]);
    operation.text(key);
    operation.text("");
    operation.0.extend(version.to_le_bytes());
    operation.0.push(SET);
    operation.0
}
