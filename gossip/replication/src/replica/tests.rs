use proptest::prelude::*;
use weft_model::{HoldRecord, NetworkId, WantRecord};

use super::*;
use crate::table::{Total, encode, encode_certificate, sign, tombstone};
use crate::{
    Unsigned,
    own_records::{OwnRecords, Written},
    sync::Sync,
};

#[test]
fn older_value_never_replaces_newer() {
    let mut replica = replica_with_certificates();
    let key = want(1).to_string();
    let new = value(want(1), write(9));
    assert!(push(&mut replica, node(1), &key, &new));
    assert!(!push(&mut replica, node(1), &key, &tombstone(write(8))));
    assert!(!push(&mut replica, node(1), &key, &new));
    assert_eq!(replica.records(node(1)).count(), 1);

    assert!(push(&mut replica, node(1), &key, &tombstone(write(10))));
    assert_eq!(replica.records(node(1)).count(), 0);
    assert!(!push(&mut replica, node(1), &key, &new), "a deleted record must not reappear");
}

#[test]
fn unreadable_values_are_kept_and_counted() {
    let mut replica = replica_with_certificates();
    let future_format = |version| format!(r#"{{"v":2,"ver":{},"body":[]}}"#, write(version));
    let wrong_record = format!(r#"{{"v":1,"ver":{},"record":7}}"#, write(4));
    push(&mut replica, node(1), "future/thing", &future_format(2));
    push(&mut replica, node(1), &want(1).to_string(), &future_format(3));
    push(&mut replica, node(1), &want(2).to_string(), &wrong_record);
    assert_eq!(replica.unreadable(node(1)), (1, 2));

    let later = value(want(1), write(5));
    assert!(push(&mut replica, node(1), &want(1).to_string(), &later));
    assert_eq!(replica.unreadable(node(1)), (1, 1));
}

#[test]
fn unsigned_value_is_rejected_even_from_its_writer() {
    let mut replica = replica_with_certificates();
    let unsigned = (want(1).to_string(), value(want(1), write(2)));
    let rejected = ApplyResult { changed: false, forged: 1 };

    assert_eq!(take(&mut replica, node(1), &unsigned.0, &unsigned.1), rejected);
    assert_eq!(replica.apply(delta(1, &[(2, &unsigned)]), Instant::now()), rejected);
    assert_eq!(replica.records(node(1)).count(), 0);
}

#[test]
fn missed_tombstone_triggers_refetch() {
    let (now, grace) = (Instant::now(), Duration::from_mins(1));
    let mut own = OwnRecords::new(1, 0, Arc::new(Unsigned), [].into()).0;
    let mut writer = Replica::new(node(1), Arc::new(Unsigned));
    let mut reader = Replica::new(node(2), Arc::new(Unsigned));
    for written in own.all() {
        keep(&mut writer, &written);
    }
    let mut publish = |writer: &mut Replica, changes| {
        for written in own.write(changes).written {
            keep(writer, &written);
        }
    };
    let sync = |reader: &mut Replica, writer: &Replica| {
        for delta in writer.delta(ALL, &reader.digest(ALL, |_, _| 0), node(0), 1 << 16) {
            reader.apply(delta, now);
        }
        reader.records(node(1)).count()
    };
    let record =
        |n| Some(Record::Want(WantRecord { addresses: [ip(n)].into(), ..<_>::default() }.into()));
    publish(&mut writer, vec![(want(1), record(1)), (want(2), record(1))]);
    assert_eq!(sync(&mut reader, &writer), 2);

    publish(&mut writer, vec![(want(1), None)]);
    publish(&mut writer, vec![(want(2), record(2))]);
    writer.expire(now + 2 * grace, grace);
    assert_eq!(
        sync(&mut reader, &writer),
        2,
        "the tombstone has expired, so the delta cannot carry it"
    );
    for _ in 0..2 {
        reader.expire(now, grace);
    }
    assert_eq!(sync(&mut reader, &writer), 1);
    assert_eq!(writer.delta(ALL, &reader.digest(ALL, |_, _| 0), node(0), 1 << 16), []);
}

#[test]
fn records_stay_while_a_restarted_writer_is_partly_received() {
    let record = || Record::Want(WantRecord::default().into());
    let run = |generation, count| {
        let records = (1..=count).map(|n| (want(n), record())).collect();
        OwnRecords::new(generation, 7, Arc::new(Unsigned), records).0.all()
    };
    let mut replica = Replica::new(node(0), Arc::new(Unsigned));
    let mut count_after = |written: &Written| {
        keep(&mut replica, written);
        replica.records(node(1)).count()
    };
    assert_eq!(run(1, 4).iter().map(&mut count_after).last(), Some(4));
    assert_eq!(run(2, 3).iter().map(&mut count_after).collect::<Vec<_>>(), [4, 4, 4, 4, 3]);
}

#[test]
fn write_that_overtakes_earlier_ones_shows_that_they_are_missing() {
    let record = || Record::Want(WantRecord::default().into());
    let run = |generation| {
        OwnRecords::new(generation, 7, Arc::new(Unsigned), [(want(1), record())].into()).0
    };
    let mut replica = Replica::new(node(0), Arc::new(Unsigned));
    let mut receive = |writes: &[Written]| {
        let results: Vec<_> = writes.iter().map(|written| keep(&mut replica, written)).collect();
        assert!(results.last().unwrap().changed);
        replica.is_missing_writes(node(1))
    };
    assert!(!receive(&run(1).all()));

    // The records of the second run equal those of the first.
    let mut restarted = run(2);
    let first_writes = restarted.all();
    assert!(receive(&restarted.write(vec![(want(2), Some(record()))]).written));
    assert!(!receive(&first_writes));

    let deletion = restarted.write(vec![(want(1), None)]).written;
    assert!(receive(&restarted.write(vec![(want(3), Some(record()))]).written));
    assert!(!receive(&deletion));
}

#[test]
fn forgotten_node_returns_only_after_recall() {
    let mut replica = replica_with_certificates();
    let key = want(1).to_string();
    let record = value(want(1), write(5));
    push(&mut replica, node(1), &key, &record);

    replica.forget(node(1), Instant::now());
    assert!(!push(&mut replica, node(1), &key, &record));

    replica.recall(node(1));
    assert!(push(&mut replica, node(1), &key, &record));
}

proptest! {
    #[test]
    fn replica_ignores_reordering_and_duplicates(
        writes in prop::collection::vec((1u8..=3, 0u8..4, any::<bool>()), 1..20),
        order in prop::collection::vec(any::<prop::sample::Index>(), 0..60),
    ) {
        let messages: Vec<_> = writes
            .iter()
            .zip(write(2)..)
            .map(|(&(writer, key, gone), ver)| {
                let key = if key == 0 { hold(1) } else { want(key) };
                let value = if gone { tombstone(ver) } else { value(key, ver) };
                (node(writer), key.to_string(), value)
            })
            .collect();
        let mut in_order = replica_with_certificates();
        for (node, key, value) in &messages {
            push(&mut in_order, *node, key, value);
        }
        let mut shuffled = replica_with_certificates();
        for (node, key, value) in
            order.iter().map(|index| index.get(&messages)).chain(messages.iter().rev())
        {
            push(&mut shuffled, *node, key, value);
        }
        for writer in 1..=3 {
            prop_assert!(in_order.records(node(writer)).eq(shuffled.records(node(writer))));
        }
    }

    #[test]
    fn malformed_values_yield_no_records(
        key in "(node|want/[0-9a-f]{32}|.*)", value in r#"(\{"v":1,"ver":[0-9]{1,20}(,"(record|z)":.{0,30})?\}|.*)"#,
    ) {
        // A replica does not verify the values of its own node, so they reach the decoder.
        let mut replica = Replica::new(node(1), Arc::new(Unsigned));
        take(&mut replica, node(1), &key, &value);
        prop_assert_eq!(replica.records(node(1)).count(), 0);
    }
}

fn node(n: u8) -> NodeId {
    NodeId::from([n; 16])
}

fn want(n: u8) -> Key {
    Key::Want(NetworkId::from([n; 16]))
}

fn hold(n: u8) -> Key {
    Key::Hold(NetworkId::from([n; 16]))
}

fn value(key: Key, ver: u64) -> String {
    let record = match key {
        Key::Hold(_) => {
            let mut record = HoldRecord::default();
            let unit = weft_model::Unit::Block(weft_model::Family::V4, 1);
            record.released.insert(unit, ver);
            Record::Hold(record.into())
        }
        _ => {
            let ip = std::net::Ipv4Addr::from(ver as u32).into();
            let mut record = WantRecord::default();
            record.addresses.insert(ip);
            Record::Want(record.into())
        }
    };
    encode(key, &record, ver).unwrap()
}

/// Returns the write number of `version` in the first incarnation.
fn write(version: u64) -> u64 {
    1 << 32 | version
}

/// Returns a replica that has the certificates of nodes 1 to 3, and accepts every signature.
fn replica_with_certificates() -> Replica {
    let mut replica = Replica::new(node(0), Arc::new(Unsigned));
    for writer in 1..=3 {
        push(&mut replica, node(writer), "cert", &encode_certificate(&[], write(1)));
    }
    replica
}

/// Signs `envelope` and applies it as a push from `node`. Returns whether the records changed.
fn push(replica: &mut Replica, node: NodeId, key: &str, envelope: &str) -> bool {
    take(replica, node, key, &sign(key, envelope, Total::default(), &Unsigned)).changed
}

fn take(replica: &mut Replica, node: NodeId, key: &str, text: &str) -> ApplyResult {
    let value = Value { key: key.into(), text: text.into(), version: 0, tombstone: false };
    replica.take(node, value, Instant::now())
}

#[test]
fn relayed_record_needs_valid_signature() {
    let mut own = OwnRecords::new(1, 0, Arc::new(ChecksumSigner(1)), [].into()).0;
    own.write(vec![(want(1), Some(Record::Want(WantRecord::default().into())))]);
    let all: Vec<_> = own.all().iter().map(|w| (w.key.to_string(), w.value.to_string())).collect();
    let [certificate, record] = &all[..] else { panic!("{all:?}") };
    let applied = |values: &[(u64, &(String, String))]| {
        let mut replica = Replica::new(node(0), Arc::new(ChecksumSigner(0)));
        let applied = replica.apply(delta(0, values), Instant::now());
        (applied.forged, replica.records(node(1)).count())
    };
    assert_eq!(applied(&[(1, certificate), (2, record)]), (0, 1));
    assert_eq!(
        applied(&[(2, record)]),
        (0, 0),
        "a record that arrives before the certificate is neither accepted nor forged"
    );
    let altered = (record.0.clone(), record.1.replace("[]", "[ ]"));
    assert_ne!(altered, *record);
    assert_eq!(applied(&[(1, certificate), (2, &altered)]), (1, 0));
    let moved = (want(2).to_string(), record.1.clone());
    assert_eq!(applied(&[(1, certificate), (2, &moved)]), (1, 0));
}

#[test]
fn push_before_certificate_is_fetched_again() {
    let mut own = OwnRecords::new(1, 0, Arc::new(ChecksumSigner(1)), [].into()).0;
    own.write(vec![(want(1), Some(Record::Want(WantRecord::default().into())))]);
    let mut replica = Replica::new(node(0), Arc::new(ChecksumSigner(0)));
    for written in own.all().iter().rev() {
        assert_eq!(keep(&mut replica, written).forged, 0);
    }
    assert_eq!(replica.digest(ALL, |_, _| 0)[0].version, 1);
}

#[test]
fn certificate_from_unknown_ca_is_fetched_again() {
    let signer = ChecksumSigner(1);
    let value =
        |key: &str, text: String| (key.to_owned(), sign(key, &text, <_>::default(), &signer));
    let first = value("cert", encode_certificate(&[1], 1 << 32 | 1));
    let renewed = value("cert", encode_certificate(b"unknown CA", 1 << 32 | 2));
    let later = value("later", tombstone(1 << 32 | 3));
    let mut replica = Replica::new(node(0), Arc::new(ChecksumSigner(0)));
    replica.apply(delta(0, &[(1, &first)]), Instant::now());
    let rest = delta(1, &[(2, &renewed), (3, &later)]);
    assert_eq!(replica.apply(rest, Instant::now()).forged, 0);
    assert_eq!(replica.certificates().collect::<Vec<_>>(), [(node(1), vec![1])]);
    assert_eq!(replica.digest(ALL, |_, _| 0)[0].version, 1);
}

#[test]
fn delta_starts_with_renewed_certificate_and_fits_budget() {
    let mut own = OwnRecords::new(1, 0, Arc::new(Unsigned), [].into()).0;
    let mut writer = Replica::new(node(1), Arc::new(Unsigned));
    let record = || Some(Record::Want(WantRecord::default().into()));
    own.write((1..=5).map(|n| (want(n), record())).collect());
    for written in own.all().into_iter().chain([own.write_certificate()]) {
        keep(&mut writer, &written);
    }
    let framing = Sync::Ack { delta: Vec::new() }.encode().len() + 3;
    for limit in 0..1500 {
        let delta = writer.delta(ALL, &[], node(0), limit);
        assert!(limit < 1000 || !delta.is_empty());
        for NodeDelta { values, .. } in &delta {
            assert!(&*values[0].key == "cert" && values.len() > 1, "{values:?}");
        }
        let message = Sync::Ack { delta };
        assert!(message.encode().len() <= framing + limit);
        assert_eq!(Sync::decode(&message.encode()).unwrap(), message);
    }
}

#[test]
fn oversized_relayed_value_is_not_stored() {
    let mut replica = replica_with_certificates();
    let mut is_stored = |version, bytes| {
        let payload = "x".repeat(bytes);
        let envelope = format!(r#"{{"v":1,"ver":{},"record":"{payload}"}}"#, write(version));
        let signed = ("future".to_owned(), sign("future", &envelope, Total::default(), &Unsigned));
        replica.apply(delta(1, &[(version, &signed)]), Instant::now()).changed
    };
    assert!(!is_stored(2, crate::MAX_VALUE_BYTES));
    assert!(is_stored(3, 100));
}

/// An insecure test signer whose signature is a checksum seeded with the node number.
#[derive(Debug)]
struct ChecksumSigner(u8);

impl Signer for ChecksumSigner {
    fn certificate(&self) -> Vec<u8> {
        vec![self.0]
    }

    fn sign(&self, message: &[u8]) -> Vec<u8> {
        let sum = |sum: u64, byte: &u8| sum.wrapping_mul(31).wrapping_add(u64::from(*byte));
        message.iter().fold(self.0.into(), sum).to_be_bytes().to_vec()
    }

    fn key_of(&self, of: NodeId, certificate: &[u8]) -> Option<[u8; 32]> {
        (certificate.len() == 1 && of == node(certificate[0])).then(|| [certificate[0]; 32])
    }

    fn verify(&self, key: &[u8; 32], message: &[u8], signature: &[u8]) -> bool {
        Self(key[0]).sign(message) == signature
    }

    fn trusts(&self, _: NodeId) -> bool {
        false
    }

    fn is_decided(&self, _: &crate::Statement, _: Option<&str>) -> bool {
        false
    }
}

fn keep(replica: &mut Replica, written: &Written) -> ApplyResult {
    take(replica, node(1), &written.key, &written.value)
}

fn ip(n: u8) -> std::net::IpAddr {
    [10, 0, 0, n].into()
}

/// Builds a delta for node 1 that covers the versions after `from`.
fn delta(from: u64, values: &[(u64, &(String, String))]) -> NodeDelta {
    let values = values.iter().map(|&(version, (key, text))| Value {
        key: key.as_str().into(),
        text: text.as_str().into(),
        version,
        tombstone: false,
    });
    let values: Vec<_> = values.collect();
    let to = values.last().unwrap().version;
    let incarnation =
        Incarnation { node: node(1), number: write(0), address: ([192, 0, 2, 1], 6790).into() };
    NodeDelta { incarnation, dropped_to: 0, from, to, values }
}

const ALL: Groups = Groups::ALL;
