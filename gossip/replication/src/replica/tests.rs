use proptest::prelude::*;
use weft_model::{HoldRecord, NetworkId, WantRecord};

use super::*;
use crate::table::{encode, encode_certificate, sign, tombstone};
use crate::{
    Unsigned,
    own_records::{OwnRecords, Written},
    sync::Sync,
};

#[test]
fn older_value_never_replaces_newer() {
    let mut replica = Replica::new(node(0), Arc::new(Unsigned));
    assert!(push(&mut replica, node(1), "wants", "no envelope"));
    let (key, new) = (want(1), value(want(1), 9));
    assert!(push(&mut replica, node(1), &key.to_string(), &new));
    assert!(!push(&mut replica, node(1), &key.to_string(), &tombstone(8)));
    assert!(!push(&mut replica, node(1), &key.to_string(), &new));
    assert_eq!(replica.records(node(1)).count(), 1);
    assert!(push(&mut replica, node(1), &key.to_string(), &tombstone(10)));
    assert_eq!(replica.records(node(1)).count(), 0);
    assert!(
        !push(&mut replica, node(1), &key.to_string(), &value(key, 9)),
        "a deleted record must not reappear"
    );
}

#[test]
fn unreadable_values_are_kept_and_counted() {
    let mut replica = Replica::new(node(0), Arc::new(Unsigned));
    push(&mut replica, node(1), "future/thing", "{}");
    push(&mut replica, node(1), &want(1).to_string(), r#"{"v":2,"ver":5,"body":[]}"#);
    push(&mut replica, node(1), &want(2).to_string(), "not json");
    assert_eq!(replica.unreadable(node(1)), (1, 2));

    let later = value(want(1), 6);
    assert!(push(&mut replica, node(1), &want(1).to_string(), &later));
    assert_eq!(replica.unreadable(node(1)), (1, 1));
}

#[test]
fn unsigned_resync_deletes_absent_records() {
    let mut replica = Replica::new(node(0), Arc::new(Unsigned));
    for (key, ver) in [(want(1), 5), (want(2), 6), (want(3), 99)] {
        push(&mut replica, node(1), &key.to_string(), &value(key, ver));
    }
    // Version 0.1 agents number versions independently of write numbers.
    let own = ("node".to_owned(), tombstone(30));
    let (kept, gone) = ((want(2).to_string(), value(want(2), 29)), &want(1).to_string());
    replica.apply(delta(7, 0, &[(1, &kept)]), node(1), Instant::now());
    let is_there = replica.records(node(1)).any(|(key, _)| key.to_string() == *gone);
    assert!(is_there, "old records must stay until the new state is complete");
    assert!(replica.apply(delta(7, 1, &[(2, &own)]), node(1), Instant::now()).changed);
    let left: Vec<_> = replica.records(node(1)).map(|(key, _)| key).collect();
    assert_eq!(
        left,
        [want(2), want(3)],
        "record 3 was pushed after the delta's snapshot and must stay"
    );
}

#[test]
fn missed_tombstone_triggers_refetch() {
    let (now, grace) = (Instant::now(), Duration::from_secs(60));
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
            reader.apply(delta, node(5), now);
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
fn running_totals_count_as_complete_only_with_the_node_record() {
    let mut replica = Replica::new(node(0), Arc::new(Unsigned));
    let mut run = |generation: u64, keys: &[&str]| {
        let (mut total, mut counts) = (crate::table::Total::default(), Vec::new());
        for (ver, key) in ((generation << 32) + 1..).zip(keys) {
            total.add(ver);
            let envelope = match key.parse() {
                Ok(Key::Node) => format!(r#"{{"v":99,"ver":{ver},"body":0}}"#),
                Ok(key) => value(key, ver),
                Err(_) => encode_certificate(&Unsigned.certificate(), ver),
            };
            push(&mut replica, node(1), key, &sign(key, &envelope, total, &Unsigned));
            counts.push(replica.records(node(1)).count());
        }
        counts
    };
    let (first, second) = (want(1).to_string(), want(2).to_string());
    assert_eq!(run(1, &["cert", &first, &second, "node"]), [0, 1, 2, 2]);
    assert_eq!(run(2, &["cert", &first, "node"]), [2, 2, 1]);
}

#[test]
fn forgotten_node_returns_only_after_recall() {
    let mut replica = Replica::new(node(0), Arc::new(Unsigned));
    push(&mut replica, node(1), &want(1).to_string(), &value(want(1), 5));
    replica.forget(node(1), Instant::now());
    assert!(!push(&mut replica, node(1), &want(1).to_string(), &value(want(1), 5)));
    replica.recall(node(1));
    assert!(push(&mut replica, node(1), &want(1).to_string(), &value(want(1), 5)));
}

proptest! {
    #[test]
    fn replica_ignores_reordering_and_duplicates(
        writes in prop::collection::vec((0u8..3, 0u8..4, any::<bool>()), 1..20),
        order in prop::collection::vec(any::<prop::sample::Index>(), 0..60),
    ) {
        let messages: Vec<_> = writes
            .iter()
            .zip(1u64..)
            .map(|(&(writer, key, gone), ver)| {
                let key = if key == 0 { hold(1) } else { want(key) };
                let value = if gone { tombstone(ver) } else { value(key, ver) };
                (node(writer), key.to_string(), value)
            })
            .collect();
        let mut in_order = Replica::new(node(0), Arc::new(Unsigned));
        for (node, key, value) in &messages {
            push(&mut in_order, *node, key, value);
        }
        let mut shuffled = Replica::new(node(0), Arc::new(Unsigned));
        for (node, key, value) in
            order.iter().map(|index| index.get(&messages)).chain(messages.iter().rev())
        {
            push(&mut shuffled, *node, key, value);
        }
        for writer in 0..3 {
            prop_assert!(in_order.records(node(writer)).eq(shuffled.records(node(writer))));
        }
    }

    #[test]
    fn malformed_values_yield_no_records(
        key in "(node|want/[0-9a-f]{32}|.*)", value in r#"(\{"v":1,"ver":[0-9]{1,20}(,"(record|z)":.{0,30})?\}|.*)"#,
    ) {
        let mut replica = Replica::new(node(0), Arc::new(Unsigned));
        push(&mut replica, node(1), &key, &value);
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

fn push(replica: &mut Replica, node: NodeId, key: &str, text: &str) -> bool {
    let value = Value { key: key.into(), text: text.into(), version: 0, tombstone: false };
    replica.take(node, value, Instant::now()).changed
}

#[test]
fn relayed_record_needs_valid_signature() {
    let mut own = OwnRecords::new(1, 0, Arc::new(ChecksumSigner(1)), [].into()).0;
    own.write(vec![(want(1), Some(Record::Want(WantRecord::default().into())))]);
    let all: Vec<_> = own.all().iter().map(|w| (w.key.to_string(), w.value.to_string())).collect();
    let [certificate, record] = &all[..] else { panic!("{all:?}") };
    let applied = |values: &[(u64, &(String, String))]| {
        let mut replica = Replica::new(node(0), Arc::new(ChecksumSigner(0)));
        let applied = replica.apply(delta(1 << 32, 0, values), node(5), Instant::now());
        (applied.forged, replica.records(node(1)).count())
    };
    assert_eq!(applied(&[(1, certificate), (2, record)]), (0, 1));
    assert_eq!(
        applied(&[(2, record)]),
        (0, 0),
        "a record that arrives before the certificate is neither accepted nor forged"
    );
    assert_eq!(applied(&[(2, record), (3, certificate)]), (0, 1));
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
    replica.apply(delta(1 << 32, 0, &[(1, &first)]), node(5), Instant::now());
    let rest = delta(1 << 32, 1, &[(2, &renewed), (3, &later)]);
    assert_eq!(replica.apply(rest, node(5), Instant::now()).forged, 0);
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
    let large = ("future".to_owned(), "x".repeat(crate::MAX_VALUE_BYTES + 1));
    let mut replica = Replica::new(node(0), Arc::new(Unsigned));
    assert!(!replica.apply(delta(7, 0, &[(1, &large)]), node(1), Instant::now()).changed);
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
    let (key, text) = (written.key.clone(), written.value.clone());
    replica.take(node(1), Value { key, text, version: 0, tombstone: false }, Instant::now())
}

fn ip(n: u8) -> std::net::IpAddr {
    [10, 0, 0, n].into()
}

fn incarnation(number: u64) -> Incarnation {
    Incarnation { node: node(1), number, address: ([192, 0, 2, 1], 6790).into() }
}

/// Builds a delta for node 1 that covers the versions after `from`.
fn delta(number: u64, from: u64, values: &[(u64, &(String, String))]) -> NodeDelta {
    let values = values.iter().map(|&(version, (key, text))| Value {
        key: key.as_str().into(),
        text: text.as_str().into(),
        version,
        tombstone: false,
    });
    let values: Vec<_> = values.collect();
    let to = values.last().unwrap().version;
    NodeDelta { incarnation: incarnation(number), dropped_to: 0, from, to, values }
}

const ALL: Groups = Groups::ALL;
